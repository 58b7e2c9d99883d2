"""The logic that both clients share, without I/O.

An operation is a generator. It yields an `Attempt` and is resumed with the response or the
failure, or it yields a number of seconds to sleep. The clients do the sending and the sleeping, one
with blocking calls and the other with asyncio. So read `yield` and `yield from` as `await`.
"""

import json
import logging
import random
import secrets
import ssl
from collections.abc import Callable, Generator, Iterable, Sequence
from math import ceil
from time import monotonic
from typing import Any, Literal, TypeAlias, TypedDict, TypeVar
from urllib.parse import quote, urlencode

from ._batch import Attempt
from ._cache import DenialCache
from ._errors import (
    InvalidRequestError,
    PoliciesChangedError,
    ProtocolError,
    RateLimiterError,
    RateLimitExceededError,
    UnauthorizedError,
    UnavailableError,
    UnknownReservationError,
)
from ._http import JSON, AttemptFailed, Endpoint, Request, Response
from ._types import (
    AtomicDecision,
    Check,
    CheckLike,
    Decision,
    InlineLimit,
    NamedLimit,
    Override,
    Policies,
    Usage,
)

T = TypeVar("T")
Outcome: TypeAlias = Response | AttemptFailed | ProtocolError
Operation: TypeAlias = Generator[Attempt | float, Outcome | None, T]
OnUnavailable: TypeAlias = Literal["raise", "allow", "deny"]
RenewalErrorHandler: TypeAlias = Callable[[RateLimiterError], object]

DEFAULT_TTL = 60.0
TTL_SHARE = 0.9
"""The part of a time to live that a holder relies on. The rest allows for a late timer."""
DEGRADED_RETRY_AFTER = 1.0
RETRY_PAUSE = 0.1
MAX_KEY_SIZE = 256
MAX_BODY_SIZE = 64 * 1024

logger = logging.getLogger("distributed_rate_limiter")
_encode_json = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode


class Options(TypedDict, total=False):
    """The keyword arguments of `Client` and `AsyncClient`."""

    token: str | None
    """The bearer token."""
    tls: ssl.SSLContext | None
    """The CA and client certificate for https endpoints. The default trusts the system's CAs."""
    timeout: float
    """The seconds that a call may take, including failover. The default is 3."""
    on_unavailable: OnUnavailable
    """What checks and reservations do in an outage: "raise" (the default), "allow" or "deny"."""
    denial_cache_size: int
    """How many denials to remember, each for a second at most. The default is 10,000."""


class Core:
    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        token: str | None = None,
        tls: ssl.SSLContext | None = None,
        timeout: float = 3.0,
        on_unavailable: OnUnavailable = "raise",
        denial_cache_size: int = 10_000,
    ) -> None:
        urls = [endpoints] if isinstance(endpoints, str) else endpoints
        self._endpoints = [Endpoint(url, token, tls) for url in urls]
        if not self._endpoints:
            raise ValueError("at least one endpoint is required")
        if timeout <= 0:
            raise ValueError(f"timeout must be a positive number of seconds, not {timeout}")
        if on_unavailable not in ("raise", "allow", "deny"):
            raise ValueError(f"on_unavailable must be raise, allow or deny, not {on_unavailable!r}")
        self._timeout = timeout
        self._on_unavailable = on_unavailable
        self._preferred = random.randrange(len(self._endpoints))
        self.denials = DenialCache(denial_cache_size)

    def check(self, checks: Sequence[Check]) -> Operation[AtomicDecision]:
        body = _encode_body({"checks": _encode_checks(checks)})
        if (cached := self.denials.get(body)) is not None:
            return cached
        sent_at = monotonic()
        request = Request("POST", "/v1/check", body, JSON, batch_size=len(checks))
        try:
            result = yield from self.call(request, lambda r: _parse_result(r, len(checks)))
        except UnavailableError as error:
            return self._degrade(checks, error)
        self.denials.put(body, result, sent_at)
        return result

    def wait(self, check: Check, timeout: float) -> Operation[Decision]:
        deadline = monotonic() + timeout
        while True:
            decision = (yield from self.check([check])).decisions[0]
            spare = deadline - monotonic() - decision.retry_after
            if decision.allowed or decision.source == "blocked" or spare <= 0:
                return decision
            jitter = random.uniform(0, 0.01 + min(decision.retry_after / 10, 1))
            yield decision.retry_after + min(jitter, spare)

    def reserve(
        self, checks: Iterable[CheckLike], ttl: float, id: str | None
    ) -> Operation["ReservationState"]:
        estimates = [Check(*check) for check in checks]
        fields = {
            "checks": _encode_checks(estimates),
            "ttl_ms": ceil(ttl * 1000),
            "id": secrets.token_hex(16) if id is None else id,  # Makes resending safe.
        }
        request = Request("POST", "/v1/reservations", _encode_body(fields), JSON)
        sent_at = monotonic()
        try:
            result, token = yield from self.call(
                request, lambda r: (_parse_result(r, len(estimates)), r.json.get("reservation"))
            )
        except UnavailableError as error:
            result = self._degrade(estimates, error)
            token = None
        if not result.allowed:
            raise RateLimitExceededError(result)
        costs = [check.cost for check in estimates]
        return ReservationState(self, token, result, costs, ttl, sent_at)

    def usage(self, policy: str, key: str, limit: InlineLimit) -> Operation[list[Usage]]:
        return self.call(Request("GET", _key_target(policy, key, limit)), _parse_usage)

    def reset(self, policy: str, key: str, limit: InlineLimit) -> Operation[None]:
        return self._change("DELETE", _key_target(policy, key, limit))

    def set_usage(self, policy: str, key: str, used: Sequence[int | None]) -> Operation[None]:
        return self._change("PUT", _key_target(policy, key, None), {"used": list(used)})

    def set_override(
        self,
        policy: str,
        key: str,
        limits: str | Sequence[str] | None,
        tier: str | None,
        expires_in: float | None,
        reset_day: int | None,
    ) -> Operation[None]:
        fields = {
            "limits": limits,
            "tier": tier,
            "expires_in_ms": None if expires_in is None else ceil(expires_in * 1000),
            "reset_day": reset_day,
        }
        present = {name: value for name, value in fields.items() if value is not None}
        return self._change("PUT", _override_target(policy, key), present)

    def get_override(self, policy: str, key: str) -> Operation[Override | None]:
        request = Request("GET", _override_target(policy, key))
        try:
            return (yield from self.call(request, lambda r: _parse_override(r.json)))
        except InvalidRequestError as error:
            if error.code != "no-override":
                raise
            return None

    def delete_override(self, policy: str, key: str) -> Operation[None]:
        return self._change("DELETE", _override_target(policy, key))

    def list_overrides(
        self, policy: str | None, cursor: str | None
    ) -> Operation[tuple[list[Override], str | None]]:
        """Returns one page, which may be empty, and the cursor of the next if there is one."""
        fields = {"policy": policy, "cursor": cursor}
        query = urlencode({name: value for name, value in fields.items() if value is not None})
        return self.call(
            Request("GET", f"/v1/overrides?{query}" if query else "/v1/overrides"),
            lambda r: ([*map(_parse_override, r.json["overrides"])], r.json["next_cursor"]),
        )

    def get_policies(self) -> Operation[Policies]:
        request = Request("GET", "/v1/policies")
        return self.call(request, lambda r: Policies(r.body.decode(), r.headers["etag"]))

    def put_policies(self, text: str, etag: str) -> Operation[str]:
        if not etag.isprintable():
            raise ValueError(f"invalid etag {etag!r}: pass the one from get_policies()")
        headers = f"Content-Type: application/toml\r\nIf-Match: {etag}\r\n"
        request = Request("PUT", "/v1/policies", text.encode(), headers, resendable=False)
        try:
            return (yield from self.call(request, lambda r: r.headers["etag"]))
        finally:
            self.denials.clear()

    def call(self, request: Request, parse: Callable[[Response], T]) -> Operation[T]:
        """Sends `request` to one endpoint after another, until one answers or time runs out."""
        count = len(self._endpoints)
        now = monotonic()
        deadline = now + self._timeout
        # A silent endpoint must leave time to try another.
        max_wait = self._timeout / 2 if count > 1 and request.resendable else self._timeout
        index = self._preferred
        refused: set[int] = set()
        failures = 0
        may_have_counted = False

        while True:
            endpoint = self._endpoints[index]
            outcome = yield Attempt(endpoint, request, min(deadline, now + max_wait))
            assert outcome is not None
            try:
                return _interpret(endpoint, outcome, parse)
            except RateLimiterError as error:
                may_have_counted |= error.may_have_counted and request.method != "GET"
                error.may_have_counted = may_have_counted

                # After a TLS failure, another node's certificate may be in order.
                try_another = isinstance(error, UnavailableError) or error.code == "tls-failed"
                if not (try_another or isinstance(error, ProtocolError)):
                    raise
                if isinstance(outcome, AttemptFailed) and not (outcome.sent or outcome.timed_out):
                    refused.add(index)

                # Later calls start at the next endpoint too, unless another call has moved on.
                following = (index + 1) % count
                if self._preferred == index:
                    self._preferred = following
                index = following
                failures += 1

                # The first round has no pause after it: its connections may just have been stale.
                pause = RETRY_PAUSE if failures > count and failures % count == 0 else 0
                all_refused = len(refused) == count
                must_not_resend = may_have_counted and not request.resendable
                out_of_time = deadline - monotonic() <= pause + self._timeout / 20
                if (
                    isinstance(error, ProtocolError)
                    or all_refused
                    or must_not_resend
                    or out_of_time
                ):
                    raise
            if pause:
                yield pause
            now = monotonic()

    def _change(self, method: str, target: str, fields: object = None) -> Operation[None]:
        """Changes a key. Resending the request could undo somebody else's later change."""
        body = b"" if fields is None else _encode_body(fields)
        headers = "" if fields is None else JSON
        request = Request(method, target, body, headers, resendable=False)
        try:
            yield from self.call(request, _expect_no_content)
        finally:
            self.denials.clear()

    def _degrade(self, checks: Sequence[Check], error: UnavailableError) -> AtomicDecision:
        if self._on_unavailable == "raise":
            raise error
        logger.debug("falling back to %s: %s", self._on_unavailable, error)
        allowed = self._on_unavailable == "allow"
        retry = 0 if allowed else DEGRADED_RETRY_AFTER
        decisions = (Decision(c.policy, allowed, "degraded", retry_after=retry) for c in checks)
        return AtomicDecision(allowed, retry, tuple(decisions))


class ReservationState:
    """An allowed reservation. It has no token if a fallback allowed it.

    Its time to live counts from before the request that the node last confirmed was sent, so the
    holder gives it up before the node does.
    """

    def __init__(
        self,
        core: Core,
        token: str | None,
        result: AtomicDecision,
        estimates: list[int],
        ttl: float,
        sent_at: float,
    ) -> None:
        self.result = result
        self._core = core
        self._path = token and f"/v1/reservations/{quote(str(token), safe='')}"
        self._estimates = estimates
        self._ttl = ttl
        self._confirmed_at = sent_at
        self._attempted_at = sent_at
        self._closed = False
        self._failure: RateLimiterError | None = None
        self._loss: UnknownReservationError | None = None

    @property
    def renewal_error(self) -> RateLimiterError | None:
        return self._loss or self._failure

    def settle(self, costs: Sequence[int]) -> Operation[None]:
        if len(costs) != len(self._estimates):
            raise ValueError(f"expected {len(self._estimates)} costs, one for each check")
        body = _encode_json({"costs": costs}).encode()
        return self._close(Request("POST", f"{self._path}/settle", body, JSON))

    def cancel(self) -> Operation[None]:
        return self._close(Request("DELETE", f"{self._path}"))

    def renew(self) -> Operation[None]:
        if self._path:
            sent_at = monotonic()
            yield from self._core.call(Request("POST", f"{self._path}/renew"), _expect_no_content)
            self._confirmed_at = max(self._confirmed_at, sent_at)

    def time_to_tick(self) -> float:
        """Returns the time until the next renewal or the deadline, whichever is first."""
        return max(0, min(self._attempted_at + self._ttl / 3, self._deadline()) - monotonic())

    def tick(self, on_error: RenewalErrorHandler | None) -> bool:
        """Reports a missed deadline, and returns whether to start `keep_alive` and tick again.

        The caller must not wait for `keep_alive`, which could hang beyond the deadline.
        """
        if not self._path:
            return False
        self._attempted_at = monotonic()
        if self._attempted_at >= self._deadline():
            message = "the reservation was not renewed within its time to live; stop its work"
            self._report(UnknownReservationError(message, "reservation-expired"), on_error)
        return not (self._closed or self._loss)

    def keep_alive(self, on_error: RenewalErrorHandler | None) -> Operation[None]:
        """Renews once, and reports any failure."""
        sent_at = monotonic()
        try:
            yield from self.renew()
        except RateLimiterError as error:
            if sent_at >= self._confirmed_at:  # Otherwise a later renewal has succeeded.
                self._report(error, on_error)
        else:
            self._failure = None

    def leave_scope(self) -> Operation[None]:
        if self._closed:
            return
        try:
            yield from self.settle(self._estimates)
        except RateLimiterError as error:
            # Raising would discard the result, or hide the exception, of the scope's body.
            logger.warning("could not settle a reservation at its estimate: %s", error)

    def _deadline(self) -> float:
        return self._confirmed_at + self._ttl * TTL_SHARE

    def _report(self, error: RateLimiterError, on_error: RenewalErrorHandler | None) -> None:
        if self._closed or self._loss:
            return
        if isinstance(error, UnknownReservationError):
            self._loss = error
        else:
            self._failure = error
        logger.warning("could not renew a reservation: %s", error)
        if on_error:
            on_error(error)

    def _close(self, request: Request) -> Operation[None]:
        self._closed = True
        try:
            if self._path:
                yield from self._core.call(request, _expect_no_content)
        except UnknownReservationError as error:
            # An earlier attempt whose response was lost may have closed the reservation.
            if not error.may_have_counted:
                raise
        finally:
            self._core.denials.clear()


def _encode_body(fields: object) -> bytes:
    body = _encode_json(fields).encode()
    # A node may close the connection on an oversized request, which would look like an outage and
    # pass under on_unavailable="allow".
    if len(body) > MAX_BODY_SIZE:
        message = f"the request has {len(body)} bytes, but at most {MAX_BODY_SIZE} are allowed"
        raise InvalidRequestError(message, "body-too-large")
    return body


def _encode_checks(checks: Sequence[Check]) -> list[dict[str, object]]:
    encoded: list[dict[str, object]] = []
    for policy, key, cost, limit in checks:
        # A null key would make the node fall back on the address of this client.
        if not isinstance(key, str):
            raise TypeError(f"the key for {policy!r} must be a str, not {type(key).__name__}")
        if len(key.encode(errors="surrogatepass")) > MAX_KEY_SIZE:
            message = f"the key for {policy!r} has more than {MAX_KEY_SIZE} bytes; hash it"
            raise InvalidRequestError(message, "key-too-long")
        if isinstance(cost, bool) or not isinstance(cost, int) or cost < 0:
            message = f"the cost for {policy!r} must be a non-negative int, not {cost!r}"
            raise InvalidRequestError(message, "bad-request")
        encoded.append({"policy": policy, "key": key, "cost": cost})
        if limit is not None:
            encoded[-1]["limit"] = limit
    return encoded


def _key_target(policy: str, key: str, limit: InlineLimit) -> str:
    query = urlencode({"key": key, "limit": limit or ()}, doseq=True)
    return f"/v1/keys/{quote(policy, safe='')}?{query}"


def _override_target(policy: str, key: str) -> str:
    return f"/v1/overrides/{quote(policy, safe='')}?{urlencode({'key': key})}"


def _interpret(endpoint: Endpoint, outcome: Outcome, parse: Callable[[Response], T]) -> T:
    # Errors are created anew, because the calls of a batch share the outcome.
    if isinstance(outcome, ProtocolError):
        raise ProtocolError(outcome.args[0], outcome.code, outcome.may_have_counted)
    if isinstance(outcome, AttemptFailed):
        # A TLS misconfiguration is no outage: if outages are allowed, it would disable all limits.
        if outcome.tls_rejected:
            advice = "check the CA and the client certificate"
            message = f"TLS with {endpoint.url} failed: {outcome}; {advice}"
            raise UnauthorizedError(message, "tls-failed")
        if outcome.not_tls:
            raise endpoint.protocol_error("expected TLS")
        code = "deadline-exceeded" if outcome.timed_out else "unavailable"
        message = f"no node answered; the last one tried was {endpoint.url}: {outcome}"
        raise UnavailableError(message, code, outcome.sent)

    status = outcome.status
    try:
        if 200 <= status < 300 or (status == 429 and outcome.json["code"] == "denied"):
            return parse(outcome)
        if status in (502, 503, 504) and "code" not in _as_dict(outcome.json):  # From a proxy.
            raise UnavailableError(f"{endpoint.url} answered {status}", "unavailable", True)
        raise _parse_problem(status, outcome.json)
    except (AttributeError, KeyError, TypeError, ValueError):
        body = outcome.body or outcome.json
        raise endpoint.protocol_error(f"status {status} with {body!r:.80}") from None


def _as_dict(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _parse_problem(status: int, problem: Any) -> RateLimiterError:
    code = problem["code"]
    message = problem["detail"]
    for error in problem.get("errors", ()):
        message += f"\nline {error['line']}: {error['message']}"
    kind: type[RateLimiterError] = InvalidRequestError
    if status >= 500 or status == 408:
        kind = UnavailableError
    elif status in (401, 403):
        kind = UnauthorizedError
    elif code == "unknown-reservation":
        kind = UnknownReservationError
    elif code == "policies-changed":
        kind = PoliciesChangedError
    return kind(message, code, bool(problem["may_have_counted"]))


def _parse_result(response: Response, count: int) -> AtomicDecision:
    body = response.json
    decisions = tuple(map(_parse_decision, body["decisions"]))
    if len(decisions) != count or not isinstance(body["allowed"], bool):
        raise ValueError
    return AtomicDecision(body["allowed"], body["retry_after_ms"] / 1000, decisions)


def _parse_decision(body: Any) -> Decision:
    decision = Decision(
        body["policy"],
        body["allowed"] is True,
        body["source"],
        body["limit"],
        body["window_ms"] / 1000,
        body["remaining"],
        body["reset_after_ms"] / 1000,
        body["retry_after_ms"] / 1000,
        body["shadow_denied"],
    )
    if "limits" in body:
        decision.limits = tuple(
            NamedLimit(item["name"], item["limit"], item["window_ms"] / 1000)
            for item in body["limits"]
        )
    return decision


def _parse_usage(response: Response) -> list[Usage]:
    return [
        Usage(
            item["type"],
            item["limit"],
            item["window_ms"] / 1000,
            item["used"],
            item["remaining"],
            item["reset_after_ms"] / 1000,
        )
        for item in response.json["limits"]
    ]


def _parse_override(body: Any) -> Override:
    return Override(
        body["policy"],
        body["key"],
        tuple(body["limits"]) if "limits" in body else None,
        body.get("tier"),
        body["expires_in_ms"] / 1000 if "expires_in_ms" in body else None,
        body.get("reset_day"),
    )


def _expect_no_content(response: Response) -> None:
    if response.status != 204:
        raise ValueError
