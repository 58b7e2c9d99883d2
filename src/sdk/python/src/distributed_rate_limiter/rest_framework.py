"""A Django REST framework throttle."""

from collections.abc import Sequence
from http import HTTPStatus
from typing import Any, ClassVar

from rest_framework.exceptions import APIException
from rest_framework.settings import api_settings
from rest_framework.throttling import BaseThrottle

from ._middleware import Rule, Verdict, evaluate
from ._sync import Client

__all__ = ["RateLimitThrottle"]


class RateLimitThrottle(BaseThrottle):  # type: ignore[misc]  # The base class is untyped.
    """Counts each request against all `rules` or none. Subclass it to set `client` and `rules`.

    The rules' functions receive the `Request`. The default key trusts `X-Forwarded-For` only if
    the `NUM_PROXIES` setting is defined.
    """

    client: ClassVar[Client]
    rules: ClassVar[Sequence[Rule]]
    verdict: Verdict

    def allow_request(self, request: Any, view: Any) -> bool:
        address = request.META.get("REMOTE_ADDR")
        if api_settings.NUM_PROXIES is not None:
            address = self.get_ident(request)
        self.verdict = evaluate(self.client, self.rules, request, address)
        view.headers.update(self.verdict.headers)
        if self.verdict.status not in (HTTPStatus.OK, HTTPStatus.TOO_MANY_REQUESTS):
            error = APIException(self.verdict.status.phrase, self.verdict.status.name.lower())
            error.status_code = self.verdict.status.value
            raise error
        return self.verdict.allowed

    def wait(self) -> float | None:
        return None if self.verdict.result is None else self.verdict.result.retry_after
