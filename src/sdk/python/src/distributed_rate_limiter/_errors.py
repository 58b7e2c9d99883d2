from ._types import AtomicDecision


class RateLimiterError(Exception):
    """The base class of this package's errors.

    `code` is the HTTP API's name for the problem, such as "unknown-policy". If `may_have_counted`
    is false, repeating the call cannot count twice.
    """

    def __init__(self, message: str, code: str = "", may_have_counted: bool = False) -> None:
        super().__init__(message)
        self.code = code
        self.may_have_counted = may_have_counted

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

    The code is "reservation-expired" if the client gave it up because no renewal succeeded in time.
    """


class PoliciesChangedError(RateLimiterError):
    """Somebody else changed the policies since they were read."""


class ProtocolError(RateLimiterError):
    """The endpoint's response was not that of a rate limiter node."""


class RateLimitExceededError(RateLimiterError):
    """A reservation was denied. `result` has the decisions and the retry time."""

    def __init__(self, result: AtomicDecision) -> None:
        policies = ", ".join(d.policy for d in result.decisions if not d.allowed)
        super().__init__(f"denied by {policies}; retry in {result.retry_after:g} s", "denied")
        self.result = result

    def __reduce__(self) -> tuple[type["RateLimitExceededError"], tuple[AtomicDecision]]:
        return type(self), (self.result,)
