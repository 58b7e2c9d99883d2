"""Checks, and the state that all operations of a client share."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from time import monotonic
from urllib.parse import quote

from ._arguments import require_optional_function, require_type
from ._cache import DenialCache
from ._cleanup import Cleanup
from ._codec import encode_body, encode_checks, parse_charges, parse_peek, parse_result
from ._errors import RateLimiterError, RateLimitExceededError, UnavailableError, may_fail_open
from ._fork import PerProcess
from ._http import JSON, Request, Response, Tls
from ._operation import Operation
from ._options import OnUnavailable, Urls, require_duration, resolve_endpoints
from ._report import OperationName, Outcome, Reporter, result_of
from ._retry import Channel
from ._types import AtomicDecision, Charge, Check, Decision
from ._wait_queue import Discard, Send, WaitQueues, end_of_wait

DEGRADED_RETRY_AFTER = 1.0
MAX_IDLE_TIME_FOR_CHARGE = 1.0
"""Charges are too frequent for a new connection each, and one that was just used is not stale."""


class Core:
    def __init__(
        self,
        endpoints: Urls,
        *,
        token: str | None = None,
        tls: Tls = None,
        timeout: float = 3.0,
        on_unavailable: OnUnavailable = "raise",
        on_outcome: Callable[[Outcome], object] | None = None,
        rebalance_interval: float = 60.0,
        denial_cache_size: int = 0,
    ) -> None:
        require_duration("timeout", timeout)
        require_duration("rebalance_interval", rebalance_interval)
        if on_unavailable not in ("raise", "allow", "deny"):
            raise ValueError(f"on_unavailable must be raise, allow or deny, not {on_unavailable!r}")
        require_optional_function("on_outcome", on_outcome)
        require_type("denial_cache_size", denial_cache_size, int, "an int")

        self._on_unavailable = on_unavailable
        self.channel = Channel(
            resolve_endpoints(endpoints, token, tls), timeout, rebalance_interval
        )
        self.denials = DenialCache(denial_cache_size)
        self.wait_queues = PerProcess(lambda: WaitQueues(timeout))
        reporter = PerProcess(lambda: Reporter(on_outcome))
        self.reporter = reporter
        self.cleanup = PerProcess(lambda: Cleanup(reporter.get()))

    def check(self, check: Check) -> Operation[Decision]:
        result = yield from self.decide("check", [check], self.ask([check]))
        return result.decisions[0]

    def check_all(self, checks: Sequence[Check]) -> Operation[AtomicDecision]:
        return self.decide("check_all", checks, self.ask(checks))

    def peek(self, check: Check) -> Operation[Decision]:
        result = yield from self.decide("peek", [check], self._send_peek(check))
        return result.decisions[0]

    def wait(self, check: Check, max_wait: float) -> Operation[Decision]:
        result = yield from self.wait_all([check], max_wait)
        return result.decisions[0]

    def wait_all(self, checks: Sequence[Check], max_wait: float) -> Operation[AtomicDecision]:
        result = yield from self.decide("wait", checks, self._ask_in_turn(checks, max_wait))
        if not result.allowed:
            raise RateLimitExceededError(result)
        return result

    def charge_all(self, checks: Sequence[Check]) -> Operation[list[Charge]]:
        reporter = self.reporter.get()
        started_at = monotonic()
        try:
            charges = yield from self._send_charges(checks)
        except RateLimiterError as error:
            reporter.report("charge", checks, started_at, "error", error)
            raise
        reporter.node_decided(checks, started_at)
        reporter.report("charge", checks, started_at, "allowed", None)
        return charges

    def send_waiter(
        self,
        checks: Sequence[Check],
        request: Request,
        max_wait: float,
        send: Send,
        discard: Discard | None = None,
    ) -> Operation[AtomicDecision]:
        """Makes a waiter of `request`, and passes it to `send` in its turn."""
        waiter = replace(
            request,
            waiting_since=monotonic(),
            wait_until=end_of_wait(max_wait),
            on_outage=partial(self.reporter.get().log_failure, checks),
        )
        return self.wait_queues.get().in_turn(checks, waiter, send, discard)

    def end_waiters(self) -> WaitQueues:
        """Returns the queues that the waiters are about to leave. Later waiters get new ones."""
        queues = self.wait_queues.take()
        queues.close()
        return queues

    def decide(
        self, name: OperationName, checks: Sequence[Check], ask: Operation[AtomicDecision]
    ) -> Operation[AtomicDecision]:
        """Runs `ask`, applies `on_unavailable` if it fails, and reports the outcome."""
        reporter = self.reporter.get()
        started_at = monotonic()
        try:
            result = yield from ask
        except RateLimiterError as error:
            fallback = self._fallback(checks, error)
            reporter.report(name, checks, started_at, result_of(fallback), error)
            if fallback is None:
                raise
            return fallback

        sources = [decision.source for decision in result.decisions]
        cause = None
        if "degraded" in sources:
            message = "the counts are unavailable, so the policy's on_failure decided"
            cause = UnavailableError(message, "counts-unavailable")
        elif "cached" not in sources:
            reporter.node_decided(checks, started_at)
        reporter.report(name, checks, started_at, result_of(result), cause)
        return result

    def ask(
        self,
        checks: Sequence[Check],
        reservation_id: str | None = None,
        parse: Callable[[Response], AtomicDecision] | None = None,
    ) -> Operation[AtomicDecision]:
        """Makes an atomic check. It is meant to be run by `decide`."""
        body = encode_body({"checks": encode_checks(checks)})
        if (cached := self.denials.get(body, checks)) is not None:
            return cached
        sent_at = monotonic()
        request = Request("POST", "/v1/check", body, JSON, batch_size=len(checks))
        if reservation_id:  # It is not part of the cache's key.
            request.body = b'%b,"reservation_id":"%b"}' % (body[:-1], reservation_id.encode())
        parse = parse or partial(parse_result, count=len(checks))
        result = yield from self.channel.call(request, parse)
        self.denials.put(body, result, sent_at)
        return result

    def _ask_in_turn(self, checks: Sequence[Check], max_wait: float) -> Operation[AtomicDecision]:
        def send(waiter: Request) -> Operation[AtomicDecision]:
            return self.channel.call(waiter, lambda r: parse_result(r, len(checks)))

        body = encode_body({"checks": encode_checks(checks)})
        request = Request("POST", "/v1/check", body, JSON)
        return (yield from self.send_waiter(checks, request, max_wait, send))

    def _send_peek(self, check: Check) -> Operation[AtomicDecision]:
        """Uses POST, because the key may be a secret and proxies log URLs."""
        [fields] = encode_checks([check])
        del fields["policy"]
        target = f"/v1/peek/{quote(check.policy, safe='')}"
        request = Request("POST", target, encode_body(fields), JSON, read_only=True)
        return (yield from self.channel.call(request, parse_peek))

    def _send_charges(self, checks: Sequence[Check]) -> Operation[list[Charge]]:
        body = encode_body({"checks": encode_checks(checks)})
        request = Request("POST", "/v1/charge", body, JSON, repeatable=False, urgent=True)
        request.max_idle_time = MAX_IDLE_TIME_FOR_CHARGE
        try:
            return (yield from self.channel.call(request, lambda r: parse_charges(r, len(checks))))
        finally:
            self.denials.invalidate(checks)  # Their retry times are now too short.

    def _fallback(self, checks: Sequence[Check], error: RateLimiterError) -> AtomicDecision | None:
        allowed = self._on_unavailable == "allow" and may_fail_open(error)
        denied = self._on_unavailable == "deny" and isinstance(error, UnavailableError)
        if not (allowed or denied):
            return None
        retry = 0 if allowed else max(error.retry_after, DEGRADED_RETRY_AFTER)
        decisions = (Decision(c.policy, allowed, "degraded", retry_after=retry) for c in checks)
        return AtomicDecision(allowed, retry, tuple(decisions))
