"""Throttles for Django REST framework.

To apply policies from the policy file, subclass `RateLimitThrottle`:

```python
from distributed_rate_limiter import Client, Rule
from distributed_rate_limiter.rest_framework import RateLimitThrottle


class ApiThrottle(RateLimitThrottle):
    client = Client()
    rules = (
        Rule(
            "api",
            key=lambda request: request.user.username,
            skip=lambda request: request.user.is_anonymous,
        ),
        Rule("per-address"),
    )
```

The other classes replace those of the same names in `rest_framework.throttling`. They keep the
rates and keys that you have configured, but count in the cluster.
"""

import functools
import logging
from collections.abc import Callable, Sequence
from http import HTTPStatus
from typing import Any, ClassVar, NoReturn

from django.conf import settings
from django.core.cache import cache as default_cache
from django.core.exceptions import ImproperlyConfigured
from rest_framework import throttling
from rest_framework.exceptions import APIException, Throttled
from rest_framework.settings import api_settings

from ._address import grouped, without_port
from ._errors import UnavailableError
from ._hosts import node_key, sliding_window
from ._middleware import Limiter, Rule, Verdict, evaluate, validate_setup
from ._sync import Client
from ._types import HeaderStyle

__all__ = [  # noqa: RUF022 (the API reference has this order)
    "RateLimitThrottle",
    "SimpleRateThrottle",
    "AnonRateThrottle",
    "UserRateThrottle",
    "ScopedRateThrottle",
]

_POLICY = "rest-framework"
_MIDDLEWARE = "distributed_rate_limiter.django.ResponseMiddleware"


class RateLimitThrottle(throttling.BaseThrottle):  # type: ignore[misc]  # The base class is untyped.
    """A throttle that applies the cluster's policies. Subclass it, and set `client` and `rules`.

    A rejected request gets one of the statuses that `distributed_rate_limiter.Verdict.status`
    lists. If a policy has a concurrency limit, the request holds a permit until just before the
    last byte of its response.

    The setting `MIDDLEWARE` must contain `distributed_rate_limiter.django.ResponseMiddleware`.
    Without it, each request raises `ImproperlyConfigured`.
    """

    client: ClassVar[Limiter]
    """The `distributed_rate_limiter.Client` that makes the checks."""
    rules: ClassVar[Sequence[Rule]]
    """The rules to apply. A request is counted under all of them or under none.

    The functions of a rule receive the framework's `Request`. A rule without a `key` counts the
    caller's address, which it takes from `X-Forwarded-For` only if `NUM_PROXIES` is set.
    """
    headers: ClassVar[HeaderStyle | bool] = "ietf"
    """Which rate limit headers to add to every response."""
    refundable: ClassVar[bool] = False
    """Whether a view may call `distributed_rate_limiter.Admitted.refund`.

    Each request then takes a second round trip, when it ends.
    """

    def on_rejected(self, request: Any, verdict: Verdict) -> Exception | None:
        """Is called for each rejected request. Override it to log or to change the response.

        Args:
            request: The framework's `Request`.
            verdict: Why the request was rejected.

        Returns:
            `None` for the default response, or an exception to raise instead, such as an
            `APIException`.
        """
        return None

    def allow_request(self, request: Any, view: Any) -> bool:
        """Counts the request for the framework, and raises an exception if it is rejected."""
        has_middleware = hasattr(request, "rate_limit_permits")
        if not has_middleware and _MIDDLEWARE not in settings.MIDDLEWARE:
            raise ImproperlyConfigured(
                f"{type(self).__name__} cannot see this application's responses; "
                f"add {_MIDDLEWARE!r} to the setting MIDDLEWARE"
            )

        setup = validate_setup(
            self.client, self.rules, self.on_rejected, self.headers, self.refundable, is_async=False
        )
        address = _client_address(request, self.get_ident)
        verdict, permits = evaluate(self.client, setup, request, address, request.META)
        if has_middleware:
            request.rate_limit_verdicts.append(verdict)
            if permits:
                request.rate_limit_permits.append(permits)
        elif permits:  # A test has called the view directly, so no response will be sent.
            permits.release()

        if verdict.allowed:
            return True
        # If this returned False, the framework would word the error itself.
        custom = self.on_rejected(request, verdict)
        raise _rejection(verdict) if custom is None else custom


class SimpleRateThrottle(throttling.SimpleRateThrottle):  # type: ignore[misc]
    """Replaces the framework's class of the same name, and counts in the cluster.

    The policy file must have `allow_inline_limits = true`. During an outage, requests get 503,
    unless the client has `on_unavailable="allow"`.

    A subclass that sets or reads `cache`, `history` or `timer` raises `ImproperlyConfigured`,
    because the cluster keeps the counts and the time.
    """

    client: ClassVar[Client | None] = None
    """The client that makes the checks.

    By default, this is the Django setting `RATELIMIT_CLIENT`. Without that setting, the throttle
    creates a client for the environment variable `RATELIMIT_ENDPOINTS`.
    """
    _retry_after: float | None = None

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        for name in ("cache", "history", "timer"):
            if getattr(cls, name) is not getattr(SimpleRateThrottle, name):
                _refuse(cls, name)

    cache = property(lambda self: _refuse(type(self), "cache"))
    """Not supported. Set `client` instead."""
    history = property(lambda self: _refuse(type(self), "history"))
    """Not supported, because the cluster keeps the counts."""
    timer = property(lambda self: _refuse(type(self), "timer"))
    """Not supported, because the cluster keeps the time."""

    def allow_request(self, request: Any, view: Any) -> bool:
        """Counts the request, and returns whether it is allowed. The framework calls this."""
        self.key = None if self.rate is None else self.get_cache_key(request, view)
        if self.key is None:
            return True
        allowed: bool = self.throttle_success() if self._count() else self.throttle_failure()
        return allowed

    def get_ident(self, request: Any) -> str:
        """Returns the caller's address, from `X-Forwarded-For` only if `NUM_PROXIES` is set.

        For an IPv6 address, it returns the /64 network.
        """
        if api_settings.NUM_PROXIES is None and "HTTP_X_FORWARDED_FOR" in request.META:
            _warn_of_ignored_header()
        return grouped(without_port(_client_address(request, super().get_ident)))

    def throttle_success(self) -> bool:
        """Is called for each request that is within the limit, and returns true to allow it."""
        return True

    def wait(self) -> float | None:
        """Returns how many seconds a denied caller should wait before it tries again."""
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
    """Limits anonymous callers by their address, at the rate of the scope `anon`."""


class UserRateThrottle(throttling.UserRateThrottle, SimpleRateThrottle):  # type: ignore[misc]
    """Limits each user at the rate of the scope `user`. Anonymous callers count by address."""


class ScopedRateThrottle(throttling.ScopedRateThrottle, SimpleRateThrottle):  # type: ignore[misc]
    """Limits each user at the rate of the view's `throttle_scope`.

    Anonymous callers are counted by their address.
    """


def _client_address(request: Any, get_ident: Callable[[Any], str | None]) -> str:
    """Without `NUM_PROXIES`, the framework's `get_ident` believes whatever the caller sends."""
    if api_settings.NUM_PROXIES is None:
        return request.META.get("REMOTE_ADDR") or ""
    return get_ident(request) or ""


@functools.cache
def _warn_of_ignored_header() -> None:
    logging.getLogger("distributed_rate_limiter").warning(
        "rate limiter ignores X-Forwarded-For, so callers behind a proxy share its address; set "
        "NUM_PROXIES in REST_FRAMEWORK to the number of your proxies, or to 0 if you have none"
    )


@functools.cache
def _default_client() -> Client:
    return Client()


def _rejection(verdict: Verdict) -> APIException:
    if verdict.status != HTTPStatus.TOO_MANY_REQUESTS:
        return _api_error(verdict.status, verdict.message)
    error = Throttled(detail=verdict.message)
    # Given to the constructor, the wait would be appended to the message.
    error.wait = int(verdict.headers["Retry-After"])
    return error


def _api_error(status: HTTPStatus, detail: str | None = None) -> APIException:
    error = APIException(detail or status.phrase, status.name.lower())
    error.status_code = status.value
    return error


def _refuse(throttle: type, name: str) -> NoReturn:
    raise ImproperlyConfigured(
        f"{throttle.__name__} cannot use `{name}`, because the cluster keeps the counts and the "
        "time; remove it"
    )
