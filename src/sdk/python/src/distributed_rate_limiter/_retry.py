"""Turns one call into attempts.

| failure               | next attempt, at the next endpoint        | bound                  |
|-----------------------|-------------------------------------------|------------------------|
| not sent              | at once; backs off when all were tried    | the deadline           |
| may have been counted | likewise, if the request is repeatable    | `MAX_RESENDS`          |
| 503 `unavailable`     | likewise, since it is about one node      | `MAX_REQUESTS`         |
| a lasting outage      | at once: the node may be cut off          | once for each endpoint |
| any other 503         | after the backoff and the retry time      | `MAX_REQUESTS`         |
| TLS rejected          | at once: another certificate may be valid | once for each endpoint |

A lone endpoint may be a load balancer, so a lasting outage there is bounded by `MAX_REQUESTS`.
A waiter outlasts an outage: these bounds and its timeout count only from the end of its wait.
A bug in a node (`internal`) is no outage, so `MAX_RESENDS` of those bounds the whole call.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic

from ._balancer import Balancer, is_transport_failure
from ._batch import WATCH_INTERVAL, Attempt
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
from ._operation import Operation, Reply

MAX_REQUESTS = 5
MAX_RESENDS = 2
INITIAL_BACKOFF = 0.05
MAX_BACKOFF = 1.0
MIN_ATTEMPT_SHARE = 0.05
"""An attempt is not worth starting with less than this part of the timeout left."""
MIN_QUEUED_TIME = 1.0
"""A waiter that fails after this long has been in a queue, so its backoff starts afresh."""
MIN_BACKGROUND_TIMEOUT = 10.0
"""A short timeout protects callers. It need not apply when nobody is waiting."""


class Channel:
    """Makes calls to a cluster."""

    def __init__(
        self, endpoints: Sequence[Endpoint], timeout: float, rebalance_interval: float
    ) -> None:
        self.background_timeout = max(timeout, MIN_BACKGROUND_TIMEOUT)
        self._timeout = timeout
        self._endpoints = endpoints
        self._balancer = PerProcess(partial(Balancer, endpoints, rebalance_interval))
        self.times_closed = 0

    def is_down(self) -> bool:
        """Whether the circuit breakers of all endpoints are open."""
        return self._balancer.get().all_open()

    def close(self) -> None:
        """Stops the threads that watch the endpoints, until the next call."""
        self.times_closed += 1
        self._balancer.get().close()

    def call[T](
        self, request: Request, parse: Callable[[Response], T], *, background: bool = False
    ) -> Operation[T]:
        """Sends `request`, and retries it until it is answered or its time is up.

        A `background` call is sent even if the circuit breakers of all endpoints are open, and
        does not restart the threads that `close` has stopped.
        """
        validate_target(request.target)
        balancer = self._balancer.get()
        if not background:
            balancer.resume()
        yield from _sleep_while_down(balancer, request, may_have_counted=False)
        if balancer.all_open() and not background and not request.wait_left():
            message = "no endpoint is responding; calls fail at once until a probe reaches one"
            raise UnavailableError(message, "unavailable")

        timeout = self.background_timeout if background else self._timeout
        deadline = monotonic() + timeout
        has_alternative = len(self._endpoints) > 1 or self._endpoints[0].address_order.has_several
        # A silent endpoint must leave time to try another: of 3 s, three get 1.5, 0.75 and 0.75.
        max_attempt = timeout / 2 if has_alternative and request.repeatable else timeout
        endpoint = balancer.first()
        retries = None

        while True:
            sent_at = monotonic()
            time_left = deadline - sent_at
            if retries and request.repeatable and retries.has_untried_besides(endpoint):
                time_left /= 2
            attempt = Attempt(endpoint, request, sent_at + min(time_left, max_attempt))
            # A request that cannot be resent has all of the time, but only once it is connected.
            attempt.connects_early = has_alternative and not request.repeatable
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
                retries.record(endpoint, sent_at, reply, error)
                if retries.internal_errors > MAX_RESENDS:
                    raise retries.final_error(error) from None
                wait_until = request.wait_until
                if wait_until and sent_at < wait_until and isinstance(error, UnavailableError):
                    endpoint = yield from retries.sit_out(endpoint, sent_at, reply, error)
                    deadline = min(monotonic(), wait_until) + timeout
                    if deadline - monotonic() < timeout * MIN_ATTEMPT_SHARE:
                        raise retries.final_error(error) from None
                    continue
                last_start = deadline - timeout * MIN_ATTEMPT_SHARE
                endpoint, delay = retries.plan(endpoint, reply, error, last_start)
            if delay:
                yield delay


class _Retries:
    """What one call has tried so far."""

    def __init__(self, balancer: Balancer, request: Request) -> None:
        self._balancer = balancer
        self._request = request
        self.internal_errors = 0
        self._may_have_counted = False
        self._has_met_lasting_outage = False
        self._unreachable: set[Endpoint] = set()
        self._fail_closed: RateLimiterError | None = None
        self._backoff = INITIAL_BACKOFF
        self._requests = 0
        self._maybe_counted = 0
        self._tried: set[Endpoint] = set()
        self._round: set[Endpoint] = set()  # Tried since the last delay.

    def sit_out(
        self, endpoint: Endpoint, sent_at: float, reply: Reply, error: UnavailableError
    ) -> Operation[Endpoint]:
        """Backs off after the failure of a waiter that had time left. Returns the next endpoint."""
        request = self._request
        self._requests = 0
        self._maybe_counted = 0
        if _was_sent(reply) and monotonic() - sent_at >= MIN_QUEUED_TIME:
            self._backoff = INITIAL_BACKOFF
        # One lost connection is no outage: a proxy may end each request after a minute.
        if request.on_outage and (self._backoff == MAX_BACKOFF or self._balancer.all_open()):
            request.on_outage(error)

        following = self._balancer.after(endpoint, avoid=self._round)
        yield from _sleep(request, self._delay(reply, error, following), self._may_have_counted)
        yield from _sleep_while_down(self._balancer, request, self._may_have_counted)
        if not request.wait_left() and self._balancer.all_down():
            raise self.final_error(error)
        return self._balancer.first() if self._balancer.is_down(following) else following

    def plan(
        self, endpoint: Endpoint, reply: Reply, error: RateLimiterError, last_start: float
    ) -> tuple[Endpoint, float]:
        """Returns the next endpoint and the delay before it, or raises the call's error."""
        following = self._balancer.after(endpoint, avoid=self._round)
        if self._may_retry(error, following):
            delay = 0 if _is_lasting(error) else self._delay(reply, error, following)
            if monotonic() + delay < last_start:
                return following, delay
        raise self.final_error(error)

    def final_error(self, error: RateLimiterError) -> RateLimiterError:
        """Returns the error of a call that gives up after `error`."""
        # Suppose that a node says that the policy fails closed, and the retry then times out.
        # Reporting the timeout would let on_unavailable="allow" override the policy.
        final = self._fail_closed or error
        is_read_only = self._request.read_only or self._request.method == "GET"
        final.may_have_counted = self._may_have_counted and not is_read_only
        return final

    def record(
        self, endpoint: Endpoint, sent_at: float, reply: Reply, error: RateLimiterError
    ) -> None:
        self._tried.add(endpoint)
        self._round.add(endpoint)
        if _was_sent(reply):
            self._requests += 1
        if error.may_have_counted:
            self._maybe_counted += 1
            self._may_have_counted = True
        if error.code == "internal":
            self.internal_errors += 1
        if not may_fail_open(error):
            self._fail_closed = error
        if _is_lasting(error):
            self._has_met_lasting_outage = True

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
        if self._has_met_lasting_outage and following in self._tried:
            may_reach_another_node = self._balancer.has_one_endpoint() and _is_lasting(error)
            if not may_reach_another_node:
                return False
        max_resends = MAX_RESENDS if self._request.repeatable else 0
        within_bounds = self._requests < MAX_REQUESTS and self._maybe_counted <= max_resends
        return isinstance(error, UnavailableError) and within_bounds

    def _delay(self, reply: Reply, error: RateLimiterError, following: Endpoint) -> float:
        tried = self._tried if _was_sent(reply) else self._round
        if (_is_about_endpoint(reply, error) or _is_lasting(error)) and following not in tried:
            return 0
        backoff = self._backoff * random.uniform(1, 1.5)
        self._backoff = min(2 * self._backoff, MAX_BACKOFF)
        self._round.clear()
        return max(backoff, error.retry_after)


def _should_hang_up(balancer: Balancer, endpoint: Endpoint, request: Request) -> bool:
    """To a waiter, a frozen node looks like a long queue. Probes tell them apart."""
    balancer.suspect_if_silent(endpoint)
    return balancer.is_down(endpoint) or request.is_closed()


def _sleep_while_down(
    balancer: Balancer, request: Request, may_have_counted: bool
) -> Operation[None]:
    """Holds a waiter until a probe is answered. A frozen node could count each resend later."""
    while request.wait_left() and balancer.all_down():
        yield from _sleep(request, WATCH_INTERVAL, may_have_counted)


def _sleep(waiter: Request, duration: float, may_have_counted: bool) -> Operation[None]:
    """Ends early if the waiter's time is up, and fails if its client is closed."""
    left = min(duration, waiter.wait_left())
    while left > 0:
        yield min(left, WATCH_INTERVAL)
        left -= WATCH_INTERVAL
        if waiter.is_closed():
            raise closed_error(may_have_counted=may_have_counted)


def _was_sent(reply: Reply) -> bool:
    return not isinstance(reply, AttemptFailed) or reply.sent


def _is_lasting(error: RateLimiterError) -> bool:
    return isinstance(error, UnavailableError) and error.is_lasting


def _is_about_endpoint(reply: Reply, error: RateLimiterError) -> bool:
    """Whether another endpoint may well succeed right now."""
    no_node_answered = isinstance(reply, AttemptFailed) or isinstance(error, ProtocolError)
    return no_node_answered or error.code == "unavailable"
