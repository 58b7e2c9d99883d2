"""What the framework integrations share."""

import json
import weakref
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from math import ceil, inf
from typing import Any, Protocol

from ._address import without_port
from ._admission import Admission
from ._arguments import require_optional_function, require_type
from ._async import AsyncClient, AsyncReservation
from ._errors import SENDER_ERRORS, InvalidRequestError, RateLimitExceededError, UnavailableError
from ._sync import Client, Reservation
from ._types import AtomicDecision, Check, Decision, InlineLimit

VERDICTS = "distributed_rate_limiter.verdicts"
"""The key in a request's ASGI scope or WSGI environ under which its verdicts are collected.

A request may pass several limits, such as one for the site and one for its route. The outermost
layer sends the headers of all of them.
"""

_INVALID_INPUT_MESSAGE = (
    "The rate limit key or cost is missing or invalid. "
    "Send the API key or other identifier that this service expects, or a smaller request."
)
_CACHING_HEADERS = ("cache-control", "surrogate-control", "expires")
"""How the names of these headers end. CDNs prefer their own, such as `CDN-Cache-Control`."""
_TIME_UNITS = (("day", 86_400), ("hour", 3600), ("minute", 60))


class Limiter(Protocol):
    """What the blocking middleware needs from its client.

    `Client` implements this protocol, and so can a stub in your tests. With a stub, the middleware
    does not hold concurrency permits.
    """

    def check_all(self, checks: list[Check], /) -> AtomicDecision:
        """Decides an incoming request, given one check for each rule that applies to it."""
        ...


class AsyncLimiter(Protocol):
    """What the asyncio middleware needs from its client.

    `AsyncClient` implements this protocol, and so can a stub in your tests. With a stub, the
    middleware does not hold concurrency permits.
    """

    async def check_all(self, checks: list[Check], /) -> AtomicDecision:
        """Decides an incoming request, given one check for each rule that applies to it."""
        ...


@dataclass(frozen=True)
class Rule:
    """Tells the middleware how to count an incoming request under one policy.

    `key`, `cost`, `limit` and `skip` can be plain functions that receive the request. What they
    receive depends on the integration:

    - With FastAPI, it is the `Request` or the `WebSocket`.
    - With the ASGI middleware, it is the scope.
    - With the WSGI middleware, it is the environ.
    - With Django REST framework, it is the `Request`.
    """

    policy: str
    """The name of the policy."""
    key: Callable[[Any], str | None] | None = None
    """A function that returns the request's key. If that is `None` or empty, the answer is 400.

    By default, the key is the caller's IP address. If the server reports none, as on a Unix socket,
    the middleware raises `RuntimeError`. The caller's address counts without its port, and any
    other key as it is written.
    """
    cost: int | Callable[[Any], int] = 1
    """The number of permits that a request takes, or a function that returns this number."""
    limit: InlineLimit | Callable[[Any], InlineLimit] = None
    """An `InlineLimit`, such as `"100/min"`, or a function that returns one.

    By default, the limits are those that the policy file defines for `policy`.
    """
    skip: Callable[[Any], bool] | None = None
    """A function that returns `True` to exempt a request from this rule. Others still apply."""

    def __post_init__(self) -> None:
        require_type("policy", self.policy, str, "a str")
        if not callable(self.cost):
            require_type("cost", self.cost, int, "an int or a function")
        if not callable(self.limit):
            require_type("limit", self.limit, str | list | tuple | None, 'like "100/min"')
        require_optional_function("key", self.key)
        require_optional_function("skip", self.skip)


@dataclass(frozen=True)
class Verdict:
    """What the middleware has decided about an incoming request.

    The hook `on_rejected` receives a verdict for each request that the middleware turns away.
    """

    status: HTTPStatus
    """The status of the default response.

    - 200 means that the request is allowed.
    - 429 means that a limit, a block or a pause has denied the request.
    - 400 means that the key is missing, empty, too long or not valid Unicode, or that the cost is
      negative or above the limit.
    - 503 means that there is an outage, or that the cluster cannot store another key or
      reservation.
    """
    headers: dict[str, str]
    """The headers that the middleware adds to the response, even if `on_rejected` replaces it."""
    checks: tuple[Check, ...] = ()
    """The policy, key and cost of each rule that applied to the request."""
    result: AtomicDecision | None = None
    """The decisions on the `checks`. It is `None` if the call failed, or if no rule applied."""
    shows_limits: bool = True
    """False if the middleware's option `headers` has turned the `RateLimit` headers off."""

    @property
    def allowed(self) -> bool:
        """Whether the request may be served."""
        return self.status == HTTPStatus.OK

    @property
    def denials(self) -> list[tuple[Check, Decision]]:
        """Each check that a limit, a block or a pause has denied, together with its decision.

        The list is empty unless `status` is 429.
        """
        if self.result is None:
            return []
        pairs = zip(self.checks, self.result.decisions, strict=True)
        return [(check, decision) for check, decision in pairs if _is_denial(decision)]

    @property
    def message(self) -> str:
        """The explanation in the default response, which never contains the key.

        For a 429, it is a text such as `Rate limit exceeded: 100/min. Retry in 30 seconds.`
        For a 400, it says what to send. Otherwise it is the name of the status, such as
        `Service Unavailable`.
        """
        if self.status == HTTPStatus.BAD_REQUEST:
            return _INVALID_INPUT_MESSAGE
        decisions = () if self.result is None else self.result.decisions
        denials = [decision for decision in decisions if _is_denial(decision)]
        if not denials:
            return self.status.phrase
        if any(decision.permanent_block for decision in denials):
            return "Access is blocked."
        longest = max(denials, key=lambda decision: decision.retry_after)
        return f"{_reason(longest)}. Retry in {_describe_wait(longest.retry_after)}."

    def problem(self) -> bytes:
        """Builds the body with which the ASGI and WSGI middleware reject a request.

        Returns:
            A JSON object with the fields `title`, `status` and `detail`, as defined in RFC 9457.
        """
        fields = {"title": self.status.phrase, "status": self.status, "detail": self.message}
        return json.dumps(fields).encode()


class Permits:
    """A request's concurrency permits, which a thread renews until they are released."""

    def __init__(self, client: Client, admission: Admission) -> None:
        self._admission = admission
        self._reservation = Reservation(client, admission)
        # Without this, permits that a server fails to release would be renewed forever.
        weakref.finalize(self, admission.leave_scope_in_background).atexit = False

    def release(self) -> None:
        """Settles at the estimate, so that the request stays counted by the rate limits."""
        self._reservation.__exit__()

    def set_renewed(self, is_renewed: bool) -> None:
        self._admission.is_renewed = is_renewed


class BodyLength:
    """Finds a body's last chunk, after which the caller may send its next request at once."""

    def __init__(self) -> None:
        self._left = inf

    def expect(self, status: int, headers: Iterable[tuple[str, str]]) -> None:
        for name, value in headers:
            if name.lower() == "content-length" and value.isdecimal():
                self._left = int(value)
        if status in (HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED):
            self._left = 0

    def ends_with(self, chunk: bytes) -> bool:
        self._left -= len(chunk)
        return self._left <= 0


def validate_setup(
    client: object, rules: Sequence[Rule], on_rejected: object, headers: bool, *, is_async: bool
) -> None:
    """Refuses the arguments of a middleware that could not limit as it was meant to."""
    if not hasattr(client, "check_all") or isinstance(client, Client if is_async else AsyncClient):
        expected = "an AsyncClient" if is_async else "a Client"
        raise TypeError(f"client must be {expected}, not {type(client).__name__}")
    require_type("rules", rules, Sequence, "a list or a tuple")
    if not rules:
        raise TypeError("there are no rules, so nothing would be limited; pass at least one Rule")
    for rule in rules:
        require_type("each rule", rule, Rule, "a Rule")
    require_optional_function("on_rejected", on_rejected)
    require_type("headers", headers, bool, "True or False")


def evaluate(
    client: Limiter, rules: Iterable[Rule], request: object, address: str | None, headers: bool
) -> tuple[Verdict, Permits | None]:
    """Decides a request. The caller must release its permits, if it gets any."""
    if not (checks := _checks(rules, request, address)):
        return Verdict(HTTPStatus.OK, {}, shows_limits=headers), None
    if any(check.key == "" for check in checks):
        return Verdict(HTTPStatus.BAD_REQUEST, {}, tuple(checks)), None
    try:
        if not isinstance(client, Client):
            return _from_result(checks, client.check_all(checks), headers), None
        admission = client._admit(checks)
    except (InvalidRequestError, UnavailableError) as error:
        return _from_error(checks, error), None
    permits = Permits(client, admission) if admission.is_open else None
    return _from_result(checks, admission.result, headers), permits


async def evaluate_async(
    client: AsyncLimiter, rules: Iterable[Rule], request: object, address: str | None, headers: bool
) -> tuple[Verdict, AsyncReservation | None]:
    """Decides a request. The caller must enter its reservation, if it gets one."""
    if not (checks := _checks(rules, request, address)):
        return Verdict(HTTPStatus.OK, {}, shows_limits=headers), None
    if any(check.key == "" for check in checks):
        return Verdict(HTTPStatus.BAD_REQUEST, {}, tuple(checks)), None
    try:
        if not isinstance(client, AsyncClient):
            return _from_result(checks, await client.check_all(checks), headers), None
        admission = await client._admit(checks)
    except (InvalidRequestError, UnavailableError) as error:
        return _from_error(checks, error), None
    reservation = AsyncReservation(client, admission) if admission.is_open else None
    return _from_result(checks, admission.result, headers), reservation


def add_verdict_for(error: BaseException, verdicts: list[Verdict]) -> Verdict | None:
    """If a handler has raised a denial or an outage, adds a verdict to those of its request."""
    verdict = _from_raised(error, all(earlier.shows_limits for earlier in verdicts))
    if verdict:
        verdicts.append(verdict)
    return verdict


def _from_raised(error: BaseException, with_headers: bool) -> Verdict | None:
    match error:
        case RateLimitExceededError():
            return _from_result([], error.result, with_headers)
        case InvalidRequestError() | UnavailableError() if _is_temporary(error):
            return _from_error([], error)
        case ExceptionGroup():  # A denial in one task must not hide a bug in another.
            verdicts = [_from_raised(member, with_headers) for member in error.exceptions]
            return verdicts[0] if all(verdicts) else None
    return None


def response_headers(
    verdicts: Sequence[Verdict], present: Iterable[tuple[str, str]]
) -> list[tuple[str, str]]:
    """Returns all headers of a response to which the application has given the headers `present`.

    The `RateLimit` headers are lists, so ours may follow the application's own. `Retry-After`
    may appear only once.
    """
    headers = _combined_headers(verdicts)
    kept = list(present)
    if not all(verdict.allowed for verdict in verdicts):
        kept = [pair for pair in kept if not pair[0].lower().endswith(_CACHING_HEADERS)]
        headers["Cache-Control"] = "no-store"
    existing = {(name.lower(), value) for name, value in kept}
    if any(name == "retry-after" for name, _ in existing):
        headers.pop("Retry-After", None)
    return kept + [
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
        if _is_exempt(rule, request):
            continue
        key = rule.key(request) if rule.key else _require_address(rule, address)
        if key is None or key == "":  # `cost` and `limit` may rely on what the request lacks.
            checks.append(Check(rule.policy, ""))
            continue
        if key == address:
            key = without_port(key)
        cost = rule.cost(request) if callable(rule.cost) else rule.cost
        limit = rule.limit(request) if callable(rule.limit) else rule.limit
        checks.append(Check(rule.policy, key, cost, limit))
    return checks


def _is_exempt(rule: Rule, request: object) -> bool:
    is_exempt = rule.skip(request) if rule.skip else False
    if is_exempt:  # A coroutine, or a method that was not called, would exempt every request.
        require_type("the result of skip", is_exempt, bool, "True or False")
    return is_exempt


def _require_address(rule: Rule, address: str | None) -> str:
    # On a Unix socket, Werkzeug reports "<local>" for every caller, and Waitress "localhost".
    if address and address not in ("<local>", "localhost"):
        return address
    raise RuntimeError(
        f"the rule for policy {rule.policy!r} limits by address, but the server has reported none "
        "for this request, as happens on a Unix socket; make the server listen on a TCP port and "
        "trust your proxy's X-Forwarded-For, or give the rule a `key` function"
    )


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
    return Verdict(status, headers, tuple(checks), result, with_headers)


def _from_error(checks: list[Check], error: InvalidRequestError | UnavailableError) -> Verdict:
    if _is_temporary(error):
        headers = {"Retry-After": str(max(1, ceil(error.retry_after)))}
        return Verdict(HTTPStatus.SERVICE_UNAVAILABLE, headers, tuple(checks))
    if error.code in SENDER_ERRORS:
        return Verdict(HTTPStatus.BAD_REQUEST, {}, tuple(checks))
    raise error


def _is_temporary(error: InvalidRequestError | UnavailableError) -> bool:
    no_room = ("new-key-refused", "queue-full", "too-many-reservations", "key-overloaded")
    return isinstance(error, UnavailableError) or error.code in no_room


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


def _describe_wait(wait: float) -> str:
    """Rounds up to the largest unit that fits twice: 90 s is "90 seconds", 130 s is "3 minutes".

    A sliding window can hold a permit for 1/120 longer than its length, and `1000/day` should not
    say "25 hours". So a wait that is up to 1 % above the nearest whole number is "about 24 hours".
    """
    seconds = max(1, ceil(wait))
    for unit, length in _TIME_UNITS:
        if seconds >= 2 * length:
            if 0 < seconds % length <= min(seconds / 100, length / 2):
                return f"about {seconds // length} {unit}s"
            return f"{ceil(seconds / length)} {unit}s"
    return "1 second" if seconds == 1 else f"{seconds} seconds"
