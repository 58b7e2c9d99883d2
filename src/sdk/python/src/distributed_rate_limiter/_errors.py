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
    """The base class of the errors that a call to the limiter can raise."""

    def __init__(
        self, message: str, code: str = "", may_have_counted: bool = False, retry_after: float = 0
    ) -> None:
        super().__init__(message)
        self.code = code
        """A short name for the problem, such as `unknown-policy`.

        Most codes come from a node, and the manual lists them with the errors of the HTTP API. The
        client adds codes of its own, which the subclasses describe. Closing a client ends its
        waiters and renewals with the code `closed`.
        """
        self.may_have_counted = may_have_counted
        """Whether the call may have taken effect although it failed.

        If this is false, you can repeat the call without the risk of counting it twice.
        """
        self.retry_after = retry_after
        """How many seconds to wait before you repeat the call, or 0 if the node did not say."""

    def __str__(self) -> str:
        note = " (the request may have been counted)" if self.may_have_counted else ""
        return super().__str__() + note


class UnavailableError(RateLimiterError):
    """There is an outage: no node answered in time, or a node could not decide.

    These are the most common codes:

    - `unreachable` or `unavailable` means that no node could be reached or was in service.
    - `deadline-exceeded` means that the call has timed out.
    - `overloaded` means that the nodes were still too busy after the client's retries.
    - `counts-unavailable` means that a node answered, but could not get the key's counts.
    - `client-overloaded` means that the call found no free connection, although the node was
      deciding other calls. It never fails open.
    - `too-many-open-files` means that your process has no file descriptor left for a connection.

    `Options.on_unavailable` can turn this error into a decision.
    """

    is_lasting = False
    """Whether a node has said that it expects no failover to end the outage."""


class InvalidRequestError(RateLimiterError):
    """The request was refused, for a reason other than a rate limit or an outage.

    These are the most common codes:

    - `unknown-policy` means that no policy has this name.
    - `key-empty`, `key-too-long` and `key-not-utf8` mean that the key is not 1 to 256 bytes of
      UTF-8.
    - `cost-negative` and `cost-above-limit` mean that the cost could never be allowed.
    - `reservation-required` means that the key has a concurrency limit, so you must reserve.
    - `inline-limits-disabled` means that the policy file does not have `allow_inline_limits`.
    - `invalid-limit` means that an inline limit or the limit of an override is invalid.
    - `invalid-argument` means that an override, a usage or a `ttl` does not suit the policy.
    - `key-overloaded` means that the nodes are overloaded, and that this key has a large share of
      their load.
    - `new-key-refused` means that the cluster accepts no new keys, because the policy has reached
      its `max_keys` or a disk is nearly full.
    """


class UnauthorizedError(RateLimiterError):
    """The token is missing or wrong, or it does not permit the request.

    This error is also raised, with the code `tls-failed`, if the client or the node rejects the
    other's certificate. That does not count as an outage, so `Options.on_unavailable` does not
    apply.
    """


class UnknownReservationError(RateLimiterError):
    """The reservation is no longer open, and so it holds no concurrency permits.

    With the code `unknown-reservation`, a node reports that the reservation has been settled or
    cancelled, or that it has expired.

    With the code `reservation-expired`, the client reports that it has stopped renewing the
    reservation. This happens if no renewal succeeds in time, if the reservation reaches its
    `max_hold`, or if its task is cancelled without leaving the `async with` block.
    """


class PoliciesChangedError(RateLimiterError):
    """`Client.put_policies` failed, because the policies have changed since you read them.

    Read the policies again, and repeat your edit.
    """


class ProtocolError(RateLimiterError):
    """The endpoint did not answer like a node. Check the scheme, host and port of its URL."""


class AbandonedError(RateLimiterError):
    """The caller was cancelled or interrupted. It gets its own exception, never this one."""


class ClosedError(RateLimiterError):
    """Closing the client has ended a call. Applications know it by its code."""


class RateLimitExceededError(RateLimiterError):
    """A reservation or a call that waits for permits was denied.

    Its code is `denied`. A plain check returns its denial instead of raising this error.
    """

    def __init__(self, result: AtomicDecision) -> None:
        policies = ", ".join(d.policy for d in result.decisions if not d.allowed)
        advice = f"retry in {_human_duration(result.retry_after)}"
        if any(decision.permanent_block for decision in result.decisions):
            advice = "the key is blocked"
        super().__init__(f"denied by {policies}; {advice}", "denied")
        self.result = result
        """The denial, with the decision on each check."""
        self.retry_after = result.retry_after
        """The number of seconds until the same call can be allowed."""

    def __reduce__(self) -> tuple[type[RateLimitExceededError], tuple[AtomicDecision]]:
        return type(self), (self.result,)


def closed_error(*, may_have_counted: bool) -> ClosedError:
    message = "the client was closed while it was in use; close it after its work has ended"
    return ClosedError(message, "closed", may_have_counted)


def may_fail_open(error: RateLimiterError) -> bool:
    """Whether on_unavailable="allow" covers `error`. It never overrides a node's fail-closed."""
    return isinstance(error, UnavailableError) and error.code in _FAIL_OPEN_CODES
