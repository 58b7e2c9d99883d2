from ._types import AtomicDecision

SENDER_ERRORS = ("key-empty", "key-too-long", "key-not-utf8", "cost-negative", "cost-above-limit")
"""Keys and costs come from the application's incoming requests, so any end user can cause these."""

_FAIL_OPEN_CODES = ("unreachable", "unavailable", "deadline-exceeded", "body-timeout", "overloaded")

_UNITS = ((86_400, "d", 3600, "h"), (3600, "h", 60, "min"), (60, "min", 1, "s"))


def _human_duration(seconds: float) -> str:
    """Formats a duration as the nodes' messages do: "250 ms", "12.5 s", "3 d 17 h"."""
    for major, major_unit, minor, minor_unit in _UNITS:
        if seconds >= major:
            first = f"{seconds // major:.0f} {major_unit}"
            rest = seconds % major // minor
            return f"{first} {rest:.0f} {minor_unit}" if rest > 0 else first
    return f"{seconds * 1000:.0f} ms" if seconds < 1 else f"{seconds:g} s"


class RateLimiterError(Exception):
    """The base class of this package's errors.

    `code` is the HTTP API's name for the problem, such as "unknown-policy", or one of the client's
    own, such as "unreachable" or "closed". If `may_have_counted` is false, repeating the call
    cannot count twice. `retry_after` is the seconds that the node asked to wait before that, or 0.
    """

    def __init__(
        self, message: str, code: str = "", may_have_counted: bool = False, retry_after: float = 0
    ) -> None:
        super().__init__(message)
        self.code = code
        self.may_have_counted = may_have_counted
        self.retry_after = retry_after

    def __str__(self) -> str:
        note = " (the request may have been counted)" if self.may_have_counted else ""
        return super().__str__() + note


class UnavailableError(RateLimiterError):
    """No node answered in time, or the key's counts are unavailable."""


class InvalidRequestError(RateLimiterError):
    """The request cannot succeed: an unknown policy, an oversized key, too high a cost.

    The code "reservation-required" means that the key has a concurrency limit, and
    "invalid-argument" that an override, a usage or a time to live does not suit the policy.
    """


class UnauthorizedError(RateLimiterError):
    """The token is missing, wrong or insufficient, or either side rejected the TLS handshake."""


class UnknownReservationError(RateLimiterError):
    """The reservation was already settled or cancelled, or has expired.

    The code is "reservation-expired" if the client gave it up: no renewal succeeded in time, it
    has reached `max_hold`, or its task was cancelled without leaving the `async with` block.
    """


class PoliciesChangedError(RateLimiterError):
    """Somebody else changed the policies since they were read."""


class ProtocolError(RateLimiterError):
    """The endpoint's response was not that of a rate limiter node."""


class AbandonedError(RateLimiterError):
    """The caller was cancelled or interrupted. It gets its own exception, never this one."""


class ClosedError(RateLimiterError):
    """The client has been closed. Applications know it by its code."""


class RateLimitExceededError(RateLimiterError):
    """A waiter or a reservation was denied. `result` has the decisions and the retry time."""

    def __init__(self, result: AtomicDecision) -> None:
        policies = ", ".join(d.policy for d in result.decisions if not d.allowed)
        retry_after = _human_duration(result.retry_after)
        super().__init__(f"denied by {policies}; retry in {retry_after}", "denied")
        self.result = result
        self.retry_after = result.retry_after

    def __reduce__(self) -> tuple[type["RateLimitExceededError"], tuple[AtomicDecision]]:
        return type(self), (self.result,)


def closed_error(*, may_have_counted: bool) -> ClosedError:
    return ClosedError("the client is closed; create a new one", "closed", may_have_counted)


def may_fail_open(error: RateLimiterError) -> bool:
    """Whether on_unavailable="allow" covers `error`. It never overrides a node's fail-closed."""
    return isinstance(error, UnavailableError) and error.code in _FAIL_OPEN_CODES
