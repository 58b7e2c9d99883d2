"""Turns one call into attempts.

| failure               | next attempt, at the next endpoint        | bound                  |
|-----------------------|-------------------------------------------|------------------------|
| not sent              | at once; backs off when all were tried    | the deadline           |
| may have been counted | likewise, if the request is repeatable    | `MAX_RESENDS`          |
| 503 `unavailable`     | likewise, since it is about one node      | `MAX_REQUESTS`         |
| any other 503         | after the backoff and the retry time      | `MAX_REQUESTS`         |
| TLS rejected          | at once: another certificate may be valid | once for each endpoint |

A waiter may outlast many connections, for example behind a proxy that ends each request after a
minute. So its bounds and its timeout start afresh whenever it has waited for a while, unless all
endpoints are down.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic

from ._balancer import Balancer, is_transport_failure
from ._batch import Attempt
from ._codec import interpret, validate_target
from ._errors import (
    AbandonedError,
    ProtocolError,
    RateLimiterError,
    UnavailableError,
    closed_error,
    may_fail_open,
)
from ._fork import PerProcess
from ._http import AttemptFailed, Endpoint, Request, Response
from ._operation import Operation, Reply, T

MAX_REQUESTS = 5
MAX_RESENDS = 2
INITIAL_BACKOFF = 0.05
MAX_BACKOFF = 1.0
MIN_ATTEMPT_SHARE = 0.05
"""An attempt is not worth starting with less than this part of the timeout left."""
MIN_QUEUED_TIME = 1.0
"""A waiter that fails after this long, or after half its timeout, has been in a queue."""
MIN_BACKGROUND_TIMEOUT = 10.0
"""A short timeout protects callers. It need not apply when nobody is waiting."""


class Channel:
    """Makes calls to a cluster."""

    def __init__(
        self, endpoints: Sequence[Endpoint], timeout: float, rebalance_interval: float
    ) -> None:
        self.background_timeout = max(timeout, MIN_BACKGROUND_TIMEOUT)
        self._timeout = timeout
        self._has_alternative = len(endpoints) > 1
        self._balancer = PerProcess(partial(Balancer, endpoints, rebalance_interval))
        self._is_closed = False

    def is_down(self) -> bool:
        """Whether the circuit breakers of all endpoints are open."""
        return self._balancer.get().all_open()

    def close(self) -> None:
        self._is_closed = True
        self._balancer.get().reset()

    def require_open(self) -> None:
        if self._is_closed:
            raise closed_error(may_have_counted=False)

    def call(
        self, request: Request, parse: Callable[[Response], T], *, background: bool = False
    ) -> Operation[T]:
        """Sends `request` until it is answered. In the `background`, even if down or closed."""
        if not background:
            self.require_open()
        validate_target(request.target)
        balancer = self._balancer.get()
        if balancer.all_open() and not background:
            message = "no endpoint is responding; calls fail at once until a probe reaches one"
            raise UnavailableError(message, "unavailable")

        timeout = self.background_timeout if background else self._timeout
        deadline = monotonic() + timeout
        # A silent endpoint must leave time to try another: of 3 s, three get 1.5, 0.75 and 0.75.
        max_attempt = timeout / 2 if self._has_alternative and request.repeatable else timeout
        endpoint = balancer.first()
        retries = None

        while True:
            sent_at = monotonic()
            time_left = deadline - sent_at
            if retries and request.repeatable and retries.has_untried_besides(endpoint):
                time_left /= 2
            attempt = Attempt(endpoint, request, sent_at + min(time_left, max_attempt))
            if request.wait_until is not None:
                attempt.should_hang_up = partial(_should_hang_up, balancer, endpoint, request)
            try:
                reply = yield attempt
            except AbandonedError:
                if request.wait_until is None:
                    balancer.suspect(endpoint)
                raise
            assert reply is not None
            if not is_transport_failure(reply):
                balancer.record_response(endpoint)
            try:
                return interpret(endpoint, reply, parse)
            except RateLimiterError as error:
                if request.is_closed():
                    raise closed_error(may_have_counted=True) from None
                retries = retries or _Retries(balancer, request)
                waited = _time_waited(request, reply, sent_at)
                if waited >= min(MIN_QUEUED_TIME, timeout / 2) and not balancer.all_down():
                    deadline = sent_at + waited + timeout
                    retries.renew_budget()
                last_start = deadline - timeout * MIN_ATTEMPT_SHARE
                endpoint, delay = retries.plan(endpoint, sent_at, reply, error, last_start)
            if delay:
                yield delay


class _Retries:
    """What one call has tried so far."""

    def __init__(self, balancer: Balancer, request: Request) -> None:
        self._balancer = balancer
        self._request = request
        self._may_have_counted = False
        self._unreachable: set[Endpoint] = set()
        self._fail_closed: RateLimiterError | None = None
        self.renew_budget()

    def renew_budget(self) -> None:
        """Allows as many retries as a new call has."""
        self._backoff = INITIAL_BACKOFF
        self._requests = 0
        self._maybe_counted = 0
        self._tried: set[Endpoint] = set()
        self._round: set[Endpoint] = set()  # Tried since the last delay.

    def plan(
        self,
        endpoint: Endpoint,
        sent_at: float,
        reply: Reply,
        error: RateLimiterError,
        last_start: float,
    ) -> tuple[Endpoint, float]:
        """Returns the next endpoint and the delay before it, or raises the call's error."""
        self._record(endpoint, sent_at, reply, error)
        following = self._balancer.after(endpoint, avoid=self._round)
        if self._may_retry(error, following):
            delay = self._delay(reply, error, following)
            if monotonic() + delay < last_start:
                return following, delay

        # Suppose that a node says that the policy fails closed, and the retry then times out.
        # Reporting the timeout would let on_unavailable="allow" override the policy.
        final = self._fail_closed or error
        final.may_have_counted = self._may_have_counted and self._request.method != "GET"
        raise final

    def _record(
        self, endpoint: Endpoint, sent_at: float, reply: Reply, error: RateLimiterError
    ) -> None:
        self._tried.add(endpoint)
        self._round.add(endpoint)
        if _was_sent(reply):
            self._requests += 1
        if error.may_have_counted:
            self._maybe_counted += 1
            self._may_have_counted = True
        if not may_fail_open(error):
            self._fail_closed = error

        # A call counts once for each endpoint, so that it cannot open a breaker on its own.
        if is_transport_failure(reply) and endpoint not in self._unreachable:
            assert isinstance(reply, AttemptFailed)
            self._unreachable.add(endpoint)
            if reply.sent and self._request.wait_until is not None:
                # A proxy may have ended the wait, so only a probe can tell if the node is down.
                self._balancer.suspect(endpoint)
            else:
                self._balancer.record_failure(endpoint, reply, sent_at)
        if _is_about_endpoint(reply, error) or error.code == "overloaded":
            self._balancer.leave(endpoint)

    def has_untried_besides(self, endpoint: Endpoint) -> bool:
        tried = self._tried | {endpoint}
        return self._balancer.after(endpoint, avoid=tried) not in tried

    def _may_retry(self, error: RateLimiterError, following: Endpoint) -> bool:
        if error.code == "tls-failed":
            return following not in self._tried
        max_resends = MAX_RESENDS if self._request.repeatable else 0
        within_bounds = self._requests < MAX_REQUESTS and self._maybe_counted <= max_resends
        return isinstance(error, UnavailableError) and within_bounds

    def _delay(self, reply: Reply, error: RateLimiterError, following: Endpoint) -> float:
        tried = self._tried if _was_sent(reply) else self._round
        if _is_about_endpoint(reply, error) and following not in tried:
            return 0
        backoff = self._backoff * random.uniform(1, 1.5)
        self._backoff = min(2 * self._backoff, MAX_BACKOFF)
        self._round.clear()
        return max(backoff, error.retry_after)


def _should_hang_up(balancer: Balancer, endpoint: Endpoint, request: Request) -> bool:
    """To a waiter, a frozen node looks like a long queue. Probes tell them apart."""
    balancer.suspect_if_silent(endpoint)
    return balancer.is_down(endpoint) or request.is_closed()


def _time_waited(request: Request, reply: Reply, sent_at: float) -> float:
    """How much of its time to wait a request has spent in the attempt that has just ended."""
    if request.wait_until is None or not _was_sent(reply):
        return 0
    waited_until = min(monotonic(), request.wait_until)
    return max(0, waited_until - sent_at)


def _was_sent(reply: Reply) -> bool:
    return not isinstance(reply, AttemptFailed) or reply.sent


def _is_about_endpoint(reply: Reply, error: RateLimiterError) -> bool:
    """Whether another endpoint may well succeed right now."""
    no_node_answered = isinstance(reply, AttemptFailed) or isinstance(error, ProtocolError)
    return no_node_answered or error.code == "unavailable"
