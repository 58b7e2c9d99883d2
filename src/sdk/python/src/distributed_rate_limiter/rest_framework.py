"""Django REST framework throttles.

`RateLimitThrottle` applies the cluster's policies. The others replace the classes of the same names
in `rest_framework.throttling`, and keep their rates and keys.
"""

import functools
from collections.abc import Sequence
from http import HTTPStatus
from typing import Any, ClassVar, NoReturn

from django.conf import settings
from django.core.cache import cache as default_cache
from django.core.exceptions import ImproperlyConfigured
from rest_framework import throttling
from rest_framework.exceptions import APIException, Throttled
from rest_framework.settings import api_settings

from ._django import release_when_finished, send_headers
from ._errors import UnavailableError
from ._hosts import node_key, sliding_window
from ._middleware import Limiter, Rule, Verdict, evaluate
from ._sync import Client

__all__ = [
    "AnonRateThrottle",
    "RateLimitThrottle",
    "ScopedRateThrottle",
    "SimpleRateThrottle",
    "UserRateThrottle",
]

_POLICY = "rest-framework"


class RateLimitThrottle(throttling.BaseThrottle):  # type: ignore[misc]  # The base class is untyped.
    """Counts each request against all `rules` or none. Subclass it to set `client` and `rules`.

    The rules' functions receive the `Request`. The default key trusts `X-Forwarded-For` only if
    the `NUM_PROXIES` setting is defined. A concurrency permit is held until the request finishes.
    """

    client: ClassVar[Limiter]
    rules: ClassVar[Sequence[Rule]]
    headers: ClassVar[bool] = True
    """Whether to send the `RateLimit` headers."""

    def on_rejected(self, request: Any, verdict: Verdict) -> Exception | None:
        """Is called for each rejected request. Returns what to raise, or None for the default."""
        return None

    def allow_request(self, request: Any, view: Any) -> bool:
        address = request.META.get("REMOTE_ADDR")
        if api_settings.NUM_PROXIES is not None:
            address = self.get_ident(request)
        verdict, permits = evaluate(self.client, self.rules, request, address, self.headers)
        if permits:
            release_when_finished(request._request, permits)
        send_headers(request._request, view, verdict)
        if verdict.allowed:
            return True
        # If this returned False, the framework would word the error itself.
        custom = self.on_rejected(request, verdict)
        raise _rejection(verdict) if custom is None else custom


class SimpleRateThrottle(throttling.SimpleRateThrottle):  # type: ignore[misc]
    """Replaces the framework's class of this name, and counts in the cluster, not in a cache.

    The cluster needs `allow_inline_limits`. An outage is answered with 503, unless the client's
    `on_unavailable` is "allow". Using `cache`, `history` or `timer` raises `ImproperlyConfigured`.
    """

    client: ClassVar[Client | None] = None
    """By default the setting `RATELIMIT_CLIENT`, or else a client for `$RATELIMIT_ENDPOINTS`."""
    _retry_after: float | None = None

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        for name in ("cache", "history", "timer"):
            if getattr(cls, name) is not getattr(SimpleRateThrottle, name):
                _refuse(cls, name)

    cache = property(lambda self: _refuse(type(self), "cache"))
    history = property(lambda self: _refuse(type(self), "history"))
    timer = property(lambda self: _refuse(type(self), "timer"))

    def allow_request(self, request: Any, view: Any) -> bool:
        self.key = None if self.rate is None else self.get_cache_key(request, view)
        if self.key is None:
            return True
        allowed: bool = self.throttle_success() if self._count() else self.throttle_failure()
        return allowed

    def throttle_success(self) -> bool:
        """Is called for a request that has been counted."""
        return True

    def wait(self) -> float | None:
        return self._retry_after

    def _count(self) -> bool:
        if self.num_requests <= 0:
            self._retry_after = self.duration
            return False

        client = self.client or getattr(settings, "RATELIMIT_CLIENT", None) or _default_client()
        # The default cache adds its KEY_PREFIX and VERSION, which keep applications apart.
        key = node_key(default_cache.make_key(self.key))
        limit = sliding_window(self.num_requests, self.duration)
        try:
            decision = client.check(_POLICY, key, limit=limit)
        except UnavailableError as error:
            raise _api_error(HTTPStatus.SERVICE_UNAVAILABLE) from error
        if not decision.allowed and decision.source == "degraded":
            raise _api_error(HTTPStatus.SERVICE_UNAVAILABLE)
        self._retry_after = min(decision.retry_after or decision.replenish_after, self.duration)
        return decision.allowed


class AnonRateThrottle(throttling.AnonRateThrottle, SimpleRateThrottle):  # type: ignore[misc]
    """Limits anonymous callers by address, at the rate of the scope "anon"."""


class UserRateThrottle(throttling.UserRateThrottle, SimpleRateThrottle):  # type: ignore[misc]
    """Limits each user, or else each address, at the rate of the scope "user"."""


class ScopedRateThrottle(throttling.ScopedRateThrottle, SimpleRateThrottle):  # type: ignore[misc]
    """Limits each user, or else each address, at the rate of the view's `throttle_scope`."""


@functools.cache
def _default_client() -> Client:
    return Client()


def _rejection(verdict: Verdict) -> APIException:
    if verdict.status != HTTPStatus.TOO_MANY_REQUESTS:
        return _api_error(verdict.status)
    error = Throttled(detail=verdict.message)
    # Given to the constructor, the wait would be appended to the message.
    error.wait = int(verdict.headers["Retry-After"])
    return error


def _api_error(status: HTTPStatus) -> APIException:
    error = APIException(status.phrase, status.name.lower())
    error.status_code = status.value
    return error


def _refuse(throttle: type, name: str) -> NoReturn:
    raise ImproperlyConfigured(
        f"{throttle.__name__} cannot use `{name}`, because the cluster keeps the counts and the "
        "time; remove it"
    )
