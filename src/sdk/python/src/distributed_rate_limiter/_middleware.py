"""What the framework integrations share."""

import json
import weakref
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from math import ceil
from typing import Any, Protocol

from ._admission import Admission
from ._async import AsyncClient, AsyncReservation
from ._errors import SENDER_ERRORS, InvalidRequestError, UnavailableError
from ._sync import Client, Reservation
from ._types import AtomicDecision, Check, Decision, InlineLimit

VERDICTS = "distributed_rate_limiter.verdicts"
"""The key in a request's ASGI scope or WSGI environ under which its verdicts are collected.

A request may pass several limits, such as one for the site and one for its route. The outermost
layer sends the headers of all of them.
"""

_TIME_UNITS = (("day", 86_400), ("hour", 3600), ("minute", 60))


class Limiter(Protocol):
    """A `Client`, or a test's stub. Only a real client can hold a concurrency permit."""

    def check_all(self, checks: list[Check], /) -> AtomicDecision: ...


class AsyncLimiter(Protocol):
    """An `AsyncClient`, or a test's stub. Only a real client can hold a concurrency permit."""

    async def check_all(self, checks: list[Check], /) -> AtomicDecision: ...


@dataclass(frozen=True)
class Rule:
    """Applies a policy to incoming requests. Its functions receive the framework's request."""

    policy: str
    key: Callable[[Any], str | None] | None = None
    """Returns the key, or None to skip this rule. The default is the client's address."""
    cost: int | Callable[[Any], int] = 1
    limit: InlineLimit | Callable[[Any], InlineLimit] = None
    """An inline limit such as "100/min". With None, `policy` must be in the policy file."""


@dataclass(frozen=True)
class Verdict:
    """How to answer an incoming request."""

    status: HTTPStatus
    """200 to serve it, 429 if denied, 503 in an outage, 400 if its key or cost is invalid."""
    headers: dict[str, str]
    """The middleware adds these to the response, even to one from `on_rejected`."""
    checks: tuple[Check, ...] = ()
    """The policy, key and cost of each rule that applied."""
    result: AtomicDecision | None = None
    """Has a decision for each of the `checks`. It is None if the call failed or was not needed."""

    @property
    def allowed(self) -> bool:
        return self.status == HTTPStatus.OK

    @property
    def denials(self) -> list[tuple[Check, Decision]]:
        """The checks that a limit, a block or a pause has denied. Only a 429 has any."""
        if self.result is None:
            return []
        pairs = zip(self.checks, self.result.decisions, strict=True)
        return [(check, decision) for check, decision in pairs if _is_denial(decision)]

    @property
    def message(self) -> str:
        """What to tell the caller, such as "Rate limit exceeded: 100/min. Retry in 30 seconds."."""
        denials = [decision for _, decision in self.denials]
        if not denials:
            return self.status.phrase
        longest = max(denials, key=lambda decision: decision.retry_after)
        return f"{_reason(longest)}. Retry in {_rounded_up(longest.retry_after)}."

    def problem(self) -> bytes:
        """Returns the default body of a rejection (RFC 9457)."""
        fields = {"title": self.status.phrase, "status": self.status, "detail": self.message}
        return json.dumps(fields).encode()


class Permits:
    """A request's concurrency permits, which a thread renews until they are released."""

    def __init__(self, client: Client, admission: Admission) -> None:
        self._admission = admission
        self._reservation = Reservation(client, admission).__enter__()
        self.release_when_collected(self)

    def release(self) -> None:
        """Settles at the estimate, so that the request stays counted by the rate limits."""
        self._reservation.__exit__()

    def release_when_collected(self, owner: object) -> None:
        """Without this, permits that a server fails to release would be renewed forever."""
        weakref.finalize(owner, self._admission.leave_scope_in_background).atexit = False


def evaluate(
    client: Limiter, rules: Iterable[Rule], request: object, address: str | None, headers: bool
) -> tuple[Verdict, Permits | None]:
    """Decides a request. The caller must release its permits, if it gets any."""
    if not (checks := _checks(rules, request, address)):
        return Verdict(HTTPStatus.OK, {}), None
    try:
        if not isinstance(client, Client):
            return _from_result(checks, client.check_all(checks), headers), None
        admission = client._admit(checks)
    except (InvalidRequestError, UnavailableError) as error:
        return _from_error(checks, error), None
    permits = Permits(client, admission) if admission.holds_permits else None
    return _from_result(checks, admission.result, headers), permits


async def evaluate_async(
    client: AsyncLimiter, rules: Iterable[Rule], request: object, address: str | None, headers: bool
) -> tuple[Verdict, AsyncReservation | None]:
    """Decides a request. The caller must enter its reservation, if it gets one."""
    if not (checks := _checks(rules, request, address)):
        return Verdict(HTTPStatus.OK, {}), None
    try:
        if not isinstance(client, AsyncClient):
            return _from_result(checks, await client.check_all(checks), headers), None
        admission = await client._admit(checks)
    except (InvalidRequestError, UnavailableError) as error:
        return _from_error(checks, error), None
    reservation = AsyncReservation(client, admission) if admission.holds_permits else None
    return _from_result(checks, admission.result, headers), reservation


def missing_headers(
    verdicts: Sequence[Verdict], present: Iterable[tuple[str, str]]
) -> list[tuple[str, str]]:
    """Returns the headers to add to a response that has the headers `present`.

    The `RateLimit` headers are lists, so ours may follow the application's own. `Retry-After`
    may appear only once.
    """
    headers = _combined_headers(verdicts)
    existing = {(name.lower(), value) for name, value in present}
    if any(name == "retry-after" for name, _ in existing):
        headers.pop("Retry-After", None)
    return [
        (name, value) for name, value in headers.items() if (name.lower(), value) not in existing
    ]


def _combined_headers(verdicts: Sequence[Verdict]) -> dict[str, str]:
    """Renders all decisions together, so that one layer's block hides the others' permits too."""
    if len(verdicts) == 1:
        return dict(verdicts[0].headers)
    headers: dict[str, str] = {}
    shown: list[Decision] = []
    for verdict in verdicts:
        headers |= verdict.headers
        if verdict.result is not None and "RateLimit-Policy" in verdict.headers:
            shown += verdict.result.decisions
    return headers | AtomicDecision(True, 0, tuple(shown)).headers()


def _checks(rules: Iterable[Rule], request: object, address: str | None) -> list[Check]:
    checks = []
    for rule in rules:
        # Clients without an address, as on a Unix socket, share a key rather than go unlimited.
        key = rule.key(request) if rule.key else address or "unknown"
        if key is not None:
            cost = rule.cost(request) if callable(rule.cost) else rule.cost
            limit = rule.limit(request) if callable(rule.limit) else rule.limit
            checks.append(Check(rule.policy, key, cost, limit))
    return checks


def _from_result(checks: list[Check], result: AtomicDecision, with_headers: bool) -> Verdict:
    if result.allowed:
        status = HTTPStatus.OK
    elif any(map(_is_denial, result.decisions)):
        status = HTTPStatus.TOO_MANY_REQUESTS
    else:
        status = HTTPStatus.SERVICE_UNAVAILABLE
    headers = result.headers()
    if not with_headers:
        headers = {name: value for name, value in headers.items() if name == "Retry-After"}
    return Verdict(status, headers, tuple(checks), result)


def _from_error(checks: list[Check], error: InvalidRequestError | UnavailableError) -> Verdict:
    is_out_of_room = error.code in ("new-key-refused", "too-many-reservations")
    if isinstance(error, UnavailableError) or is_out_of_room:
        headers = {"Retry-After": str(max(1, ceil(error.retry_after)))}
        return Verdict(HTTPStatus.SERVICE_UNAVAILABLE, headers, tuple(checks))
    if error.code in SENDER_ERRORS:
        return Verdict(HTTPStatus.BAD_REQUEST, {}, tuple(checks))
    raise error


def _is_denial(decision: Decision) -> bool:
    """A degraded decision says nothing about the key: it reports an outage."""
    return not decision.allowed and decision.source != "degraded"


def _reason(denial: Decision) -> str:
    if denial.cause is None:  # A stub need not give one.
        return "Rate limit exceeded"
    match denial.cause.type:
        case "limit":
            return f"Rate limit exceeded: {denial.cause.limit}"
        case "pause":
            return "Access is paused"
        case _:
            return "Access is blocked"


def _rounded_up(wait: float) -> str:
    """Uses the largest unit that fits twice: 90 s is "90 seconds", and 121 s is "3 minutes"."""
    seconds = max(1, ceil(wait))
    for unit, length in _TIME_UNITS:
        if seconds >= 2 * length:
            return f"{ceil(seconds / length)} {unit}s"
    return "1 second" if seconds == 1 else f"{seconds} seconds"
