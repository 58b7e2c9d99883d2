"""What the framework integrations share."""

import json
import weakref
from collections.abc import Awaitable, Callable, Iterable, MutableMapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from math import ceil, inf
from typing import Any, NamedTuple, Protocol

from ._address import without_port
from ._admission import Admission
from ._admitted import Admitted, AsyncAdmitted, Held
from ._arguments import require_optional_function, require_type
from ._async import AsyncClient, AsyncReservation
from ._errors import SENDER_ERRORS, InvalidRequestError, RateLimitExceededError, UnavailableError
from ._sync import Client, Reservation
from ._types import AtomicDecision, Check, Decision, HeaderStyle, InlineLimit, require_header_style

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
_X_HEADERS = ("x-ratelimit-limit", "x-ratelimit-remaining", "x-ratelimit-reset")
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
    header_style: HeaderStyle = "ietf"
    """Which rate limit headers the middleware's option `headers` has chosen."""

    @property
    def shows_limits(self) -> bool:
        """False if the middleware's option `headers` has turned the rate limit headers off."""
        return self.header_style != "none"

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


class Settings(NamedTuple):
    rules: Sequence[Rule]
    header_style: HeaderStyle
    is_refundable: bool


def validate_setup(
    client: object,
    rules: Sequence[Rule],
    on_rejected: object,
    headers: HeaderStyle | bool,
    refundable: bool,
    *,
    is_async: bool,
) -> Settings:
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
    require_type("refundable", refundable, bool, "True or False")
    if isinstance(headers, bool):
        headers = "ietf" if headers else "none"
    require_header_style(headers)
    return Settings(rules, headers, refundable)


def evaluate(
    client: Limiter,
    settings: Settings,
    request: object,
    address: str | None,
    environ: MutableMapping[str, Any],
) -> tuple[Verdict, Permits | None]:
    """Decides a request, and puts `Admitted` into `environ`. The caller releases any permits."""
    checks = _checks(settings.rules, request, address)
    permits = held = None
    try:
        if not checks or any(check.key == "" for check in checks):
            verdict = _without_asking(checks, settings.header_style)
        elif not isinstance(client, Client):
            verdict = _from_result(checks, client.check_all(checks), settings.header_style)
        else:
            admission = client._admit(checks, settings.is_refundable)
            verdict = _from_result(checks, admission.result, settings.header_style)
            if admission.is_open:
                permits = Permits(client, admission)
                held = Held(admission, client._run)
    except (InvalidRequestError, UnavailableError) as error:
        verdict = _from_error(checks, error, settings.header_style)
    if verdict.allowed:
        Admitted(verdict.result, settings.is_refundable, held)._attach(environ)
    return verdict, permits


async def evaluate_async(
    client: AsyncLimiter,
    settings: Settings,
    request: object,
    address: str | None,
    scope: MutableMapping[str, Any],
) -> tuple[Verdict, AsyncReservation | None]:
    """Like `evaluate`. The caller must enter the reservation, if it gets one."""
    checks = _checks(settings.rules, request, address)
    reservation = None
    held: Held[Awaitable[None]] | None = None
    try:
        if not checks or any(check.key == "" for check in checks):
            verdict = _without_asking(checks, settings.header_style)
        elif not isinstance(client, AsyncClient):
            verdict = _from_result(checks, await client.check_all(checks), settings.header_style)
        else:
            admission = await client._admit(checks, settings.is_refundable)
            verdict = _from_result(checks, admission.result, settings.header_style)
            if admission.is_open:
                reservation = AsyncReservation(client, admission)
                held = Held(admission, client._close_reservation)
    except (InvalidRequestError, UnavailableError) as error:
        verdict = _from_error(checks, error, settings.header_style)
    if verdict.allowed:
        AsyncAdmitted(verdict.result, settings.is_refundable, held)._attach(scope)
    return verdict, reservation


def add_verdict_for(error: BaseException, verdicts: list[Verdict]) -> Verdict | None:
    """If a handler has raised a denial or an outage, adds a verdict to those of its request."""
    shows_limits = all(earlier.shows_limits for earlier in verdicts)
    verdict = _from_raised(error, _style_of(verdicts) if shows_limits else "none")
    if verdict:
        verdicts.append(verdict)
    return verdict


def _from_raised(error: BaseException, style: HeaderStyle) -> Verdict | None:
    match error:
        case RateLimitExceededError():
            return _from_result([], error.result, style)
        case InvalidRequestError() | UnavailableError() if _is_temporary(error):
            return _from_error([], error, style)
        case ExceptionGroup():  # A denial in one task must not hide a bug in another.
            verdicts = [_from_raised(member, style) for member in error.exceptions]
            return verdicts[0] if all(verdicts) else None
    return None


def response_headers(
    verdicts: Sequence[Verdict], present: Iterable[tuple[str, str]]
) -> list[tuple[str, str]]:
    """Returns all headers of a response to which the application has given the headers `present`.

    The `RateLimit` headers are lists, so ours may follow the application's own. The others may
    appear only once: its `Retry-After` stays, and so do its `X-RateLimit` headers if it is served.
    """
    headers = _combined_headers(verdicts)
    kept = list(present)
    if not all(verdict.allowed for verdict in verdicts):
        replaced = _CACHING_HEADERS + (_X_HEADERS if "X-RateLimit-Limit" in headers else ())
        kept = [pair for pair in kept if not pair[0].lower().endswith(replaced)]
        headers["Cache-Control"] = "no-store"
    existing = {(name.lower(), value) for name, value in kept}
    if any(name == "retry-after" for name, _ in existing):
        headers.pop("Retry-After", None)
    if any(name in _X_HEADERS for name, _ in existing):
        headers = {name: value for name, value in headers.items() if name.lower() not in _X_HEADERS}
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
        if verdict.result is not None and verdict.shows_limits:
            shown += verdict.result.decisions
    return headers | AtomicDecision(True, 0, tuple(shown)).headers(_style_of(verdicts))


def _style_of(verdicts: Sequence[Verdict]) -> HeaderStyle:
    """Returns the style that has the headers of all layers."""
    styles = {verdict.header_style for verdict in verdicts} - {"none"}
    return "both" if len(styles) > 1 else next(iter(styles), "ietf")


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


def _without_asking(checks: list[Check], style: HeaderStyle) -> Verdict:
    """Decides a request that is exempt from all rules, or that lacks a key."""
    status = HTTPStatus.BAD_REQUEST if checks else HTTPStatus.OK
    return Verdict(status, {}, tuple(checks), None, style)


def _from_result(checks: list[Check], result: AtomicDecision, style: HeaderStyle) -> Verdict:
    if result.allowed:
        status = HTTPStatus.OK
    elif any(map(_is_denial, result.decisions)):
        status = HTTPStatus.TOO_MANY_REQUESTS
    else:
        status = HTTPStatus.SERVICE_UNAVAILABLE
    return Verdict(status, result.headers(style), tuple(checks), result, style)


def _from_error(
    checks: list[Check], error: InvalidRequestError | UnavailableError, style: HeaderStyle
) -> Verdict:
    if _is_temporary(error):
        headers = {"Retry-After": str(max(1, ceil(error.retry_after)))}
        return Verdict(HTTPStatus.SERVICE_UNAVAILABLE, headers, tuple(checks), None, style)
    if error.code in SENDER_ERRORS:
        return Verdict(HTTPStatus.BAD_REQUEST, {}, tuple(checks), None, style)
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
