"""Sends as many waiters to the nodes as there is room for, and holds the others back in order.

Only a node decides. A waiter that cannot stay at a node *polls*: it asks with no time to wait,
which is answered at once and overtakes no older waiter. There are three reasons to be held back:

| no room                              | meanwhile                                             |
|--------------------------------------|-------------------------------------------------------|
| among the waiters with the same keys | it sends nothing, since those ahead of it are asking  |
| among this client's connections      | it polls, since its keys may have room                |
| at the node, which says `queue-full` | it is resent with backoff, and keeps its connection   |
"""

import random
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from math import isnan
from time import monotonic

from ._arguments import require_seconds
from ._errors import AbandonedError, RateLimiterError, UnavailableError, closed_error, may_fail_open
from ._http import MAX_WAIT, Request
from ._operation import Operation, Turn
from ._retry import INITIAL_BACKOFF, MAX_BACKOFF
from ._turn_queue import Sleeper, TurnQueue
from ._types import AtomicDecision, Check

MAX_IN_FLIGHT = 4
"""How many of a queue's waiters are at the nodes at once. Each needs a connection."""
MAX_CONNECTIONS = 1000
"""How many waiters of all keys are at the nodes at once: half of what a node allows by default."""
MAX_POLLS = 64
"""How many first and last polls are in flight at once. Thousands may be due together."""
MAX_REPEATED_POLLS = 8
"""The other polls have a bound of their own, so that they hold up no new waiter."""
MAX_POLL_INTERVAL = 5.0
RETRY_SPACING = 0.003
"""The average time between two retries, however many waiters are retrying."""
NO_ROOM = ("queue-full", "key-overloaded")
"""The codes with which a node refuses a waiter for now, without counting it."""

type Send = Callable[[Request], Operation[AtomicDecision]]
type Discard = Callable[[], Operation[None]]
"""Cancels the reservation that the latest request has opened."""
type _QueueId = frozenset[tuple[str, str, str]]
"""The policy, the key and any inline limits of each check.

Waiters share a queue only if they share all keys. Otherwise a crawler's waiters for one slow site
would fill the queue of its overall limit, and hold up every other site.
"""


def end_of_wait(max_wait: float) -> float:
    require_seconds("max_wait", max_wait)
    if isnan(max_wait):
        raise ValueError("max_wait must be a number of seconds, not nan")
    return monotonic() + min(max(max_wait, 0), MAX_WAIT)


class WaitQueues:
    """A queue for each set of keys that has waiters in this client. Thread-safe."""

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        # Reentrant, because the garbage collector may end a waiter whose event loop was closed.
        self._lock = threading.Condition(threading.RLock())
        self._closed = threading.Event()
        self._queues = defaultdict[_QueueId, TurnQueue](lambda: TurnQueue(MAX_IN_FLIGHT))
        # A waiter whose turn has come for its key joins this queue too.
        self._connections = TurnQueue(_max_connections())
        self._polls = TurnQueue(MAX_POLLS)
        self._repeated_polls = TurnQueue(MAX_REPEATED_POLLS)

    def close(self) -> None:
        """Makes the waiters in flight hang up. The others then fail as their turns come."""
        with self._lock:
            self._closed.set()
            self._connections.wake_all()

    def is_empty(self) -> bool:
        return not self._queues

    def wait_until_empty(self, timeout: float) -> None:
        with self._lock:
            self._lock.wait_for(self.is_empty, timeout)

    def in_turn(
        self, checks: Sequence[Check], request: Request, send: Send, discard: Discard | None
    ) -> Operation[AtomicDecision]:
        """Sends `request` in its turn, or polls once if its time is up before."""
        assert request.wait_until is not None
        request.client_closed = self._closed
        queue_id = frozenset(map(_key_id, checks))
        waiter = _Waiter(request, send, discard)
        with self._lock:
            queue = self._queues[queue_id]
            queue.join(waiter)

        try:
            yield from self._sleep(waiter, request.wait_left(), queue)
            if queue.has_turn(waiter):
                return (yield from self._ask_until_decided(waiter))
            return (yield from self._poll_last(waiter))
        except RateLimiterError as error:
            raise waiter.final_error(error) from None
        finally:
            with self._lock:
                self._connections.leave(waiter)
                queue.leave(waiter)
                if queue.is_empty():
                    self._queues.pop(queue_id, None)
                    self._lock.notify_all()

    def _ask_until_decided(self, waiter: _Waiter) -> Operation[AtomicDecision]:
        with self._lock:
            self._connections.join(waiter)

        grant = yield from self._poll_until_connected(waiter)
        if grant is not None:
            return grant
        if self._connections.has_turn(waiter):
            return (yield from self._stay_at_node(waiter))
        return (yield from self._poll_last(waiter))

    def _poll_until_connected(self, waiter: _Waiter) -> Operation[AtomicDecision | None]:
        """Returns a grant, or None as soon as the waiter has a connection or its time is up."""
        request = waiter.request
        backoff = INITIAL_BACKOFF
        polls = self._polls
        while request.wait_left() and not self._connections.has_turn(waiter):
            with self._lock:
                polls.join(waiter)
            try:
                yield from self._sleep(waiter, request.wait_left(), polls, self._connections)
                if not polls.has_turn(waiter):
                    break
                result = yield from waiter.poll()
            except RateLimiterError as error:
                is_outage = isinstance(error, UnavailableError) and error.code != "internal"
                if not is_outage and error.code not in NO_ROOM:
                    raise
                waiter.record(error)
                retry_after = error.retry_after
            else:
                # A policy's on_failure applies only when the waiter's time is up.
                is_degraded = any(each.source == "degraded" for each in result.decisions)
                if result.allowed and not is_degraded:
                    return result
                if result.allowed:
                    yield from waiter.discard_grant()
                    break
                retry_after = result.retry_after
            finally:
                with self._lock:
                    polls.leave(waiter)

            delay = _retry_delay(backoff, self._connections.held_count())
            interval = min(max(retry_after, delay), MAX_POLL_INTERVAL)
            yield from self._sleep(waiter, min(interval, request.wait_left()), self._connections)
            # A poll before the retry time was bound to fail, and must not delay the one after it.
            if retry_after <= interval:
                backoff = min(2 * backoff, MAX_POLL_INTERVAL)
            polls = self._repeated_polls

        # A degraded grant has counted the healthy keys, and so would each further poll.
        yield from self._sleep(waiter, request.wait_left(), self._connections)
        return None

    def _stay_at_node(self, waiter: _Waiter) -> Operation[AtomicDecision]:
        """Resends a waiter that the node has no room for. Other processes may have taken it all.

        Even then the node grants a key that has room, and it refuses no waiter whose time is up.
        """
        request = waiter.request
        backoff = INITIAL_BACKOFF
        while True:
            time_left = request.wait_left()
            try:
                return (yield from waiter.send(request))
            except RateLimiterError as error:
                if error.code not in NO_ROOM or not time_left:
                    raise
                waiter.record(error)
            delay = _retry_delay(backoff, self._connections.in_flight_count())
            yield from self._sleep(waiter, min(delay, request.wait_left()))
            backoff = min(2 * backoff, MAX_BACKOFF)

    def _poll_last(self, waiter: _Waiter) -> Operation[AtomicDecision]:
        """Gets a node's decision for a waiter whose time is up before its turn."""
        with self._lock:
            self._polls.join(waiter)
        try:
            # If even this turn does not come, the caller is still owed a node's answer.
            yield from self._sleep(waiter, self._timeout, self._polls)
            return (yield from waiter.poll())
        finally:
            with self._lock:
                self._polls.leave(waiter)

    def _sleep(self, waiter: _Waiter, duration: float, *queues: TurnQueue) -> Operation[None]:
        """Ends early if the waiter has its turn in one of `queues`. Fails if the client closes."""
        with self._lock:
            is_due = self._closed.is_set() or any(queue.has_turn(waiter) for queue in queues)
            waiter.turn = None if is_due else Turn(monotonic() + duration)
        if waiter.turn:
            try:
                yield waiter.turn
            except AbandonedError as error:
                error.may_have_counted = False
                raise
        if self._closed.is_set():
            raise closed_error(may_have_counted=False)


class _Waiter(Sleeper):
    """One call, and what it has learned from the requests that did not end it."""

    def __init__(self, request: Request, send: Send, discard: Discard | None) -> None:
        self.request = request
        self.send = send
        self._discard = discard
        self.may_have_counted = False
        self._fail_closed: RateLimiterError | None = None

    def poll(self) -> Operation[AtomicDecision]:
        return self.send(replace(self.request, wait_until=monotonic()))

    def discard_grant(self) -> Operation[None]:
        self.may_have_counted = True
        if self._discard:
            yield from self._discard()

    def record(self, error: RateLimiterError) -> None:
        self.may_have_counted |= error.may_have_counted
        fails_closed = isinstance(error, UnavailableError) and not may_fail_open(error)
        if fails_closed or error.code == "key-overloaded":
            self._fail_closed = error

    def final_error(self, error: RateLimiterError) -> RateLimiterError:
        """If the policy fails closed or the key was hot, a later outage must not fail open."""
        final = self._fail_closed if self._fail_closed and may_fail_open(error) else error
        final.may_have_counted = self.may_have_counted or error.may_have_counted
        return final


def _retry_delay(backoff: float, retrying_waiters: int) -> float:
    """A thousand waiters that retried after 50 ms would leave the process time for nothing else."""
    return max(backoff, retrying_waiters * RETRY_SPACING) * random.uniform(1, 1.5)


def _max_connections() -> int:
    """Waiters take at most half the limit of open files, which is often only 1,024."""
    if sys.platform == "win32":
        return MAX_CONNECTIONS
    import resource

    max_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if max_files == resource.RLIM_INFINITY:
        return MAX_CONNECTIONS
    return min(max_files // 2, MAX_CONNECTIONS)


def _key_id(check: Check) -> tuple[str, str, str]:
    limits = check.limit if isinstance(check.limit, str) else ",".join(check.limit or ())
    return check.policy, check.key, limits
