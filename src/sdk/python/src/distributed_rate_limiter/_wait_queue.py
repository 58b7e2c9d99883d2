"""Sends a few of each key's waiters to the nodes, and holds the others back in order.

Only a node decides. A waiter that cannot stay at a node *polls*: it asks with no time to wait,
which is answered at once and overtakes no older waiter.
"""

import sys
import threading
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from math import isnan
from time import monotonic
from typing import TypeAlias

from ._errors import AbandonedError, RateLimiterError, UnavailableError, closed_error, may_fail_open
from ._http import MAX_WAIT, Request
from ._operation import Operation, Turn
from ._types import AtomicDecision, Check

MAX_IN_FLIGHT = 4
"""How many of a queue's waiters are at the nodes at once. Each needs a connection."""
MAX_POLLS = 64
"""How many polls are in flight at once. The time of thousands of waiters may be up together."""
MIN_POLL_INTERVAL = 0.05
MAX_POLL_INTERVAL = 5.0

Send: TypeAlias = Callable[[Request], Operation[AtomicDecision]]
_QueueId: TypeAlias = frozenset[tuple[str, str, str]]
"""The policy, the key and any inline limits of each check.

Waiters share a queue only if they share all keys. Otherwise a crawler's waiters for one slow site
would fill the queue of its overall limit, and hold up every other site.
"""


def end_of_wait(max_wait: float) -> float:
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
        self._queues = defaultdict[_QueueId, _WaitQueue](lambda: _WaitQueue(MAX_IN_FLIGHT))
        # A waiter whose turn has come for its key joins this queue too.
        self._connections = _WaitQueue(_max_connections())
        self._polls = _WaitQueue(MAX_POLLS)

    def close(self) -> None:
        """Makes the waiters in flight hang up. The others then fail as their turns come."""
        self._closed.set()

    def is_empty(self) -> bool:
        return not self._queues

    def wait_until_empty(self, timeout: float) -> None:
        with self._lock:
            self._lock.wait_for(self.is_empty, timeout)

    def in_turn(
        self, checks: Sequence[Check], request: Request, send: Send
    ) -> Operation[AtomicDecision]:
        """Sends `request` in its turn, or polls once if its time is up before."""
        assert request.wait_until is not None
        request.client_closed = self._closed
        queue_id = frozenset(map(_key_id, checks))
        turn = Turn(request.wait_until)
        with self._lock:
            queue = self._queues[queue_id]
            queue.join(turn)

        try:
            if (yield from self._wait_for(turn)):
                return (yield from self._send_or_poll(request, send))
            return (yield from self._poll(request, send))
        finally:
            with self._lock:
                queue.leave(turn)
                if queue.is_empty():
                    self._queues.pop(queue_id, None)
                    self._lock.notify_all()

    def _send_or_poll(self, request: Request, send: Send) -> Operation[AtomicDecision]:
        """Polls for as long as other waiters have all connections, since the keys may have room."""
        turn = Turn(monotonic())
        backoff = MIN_POLL_INTERVAL
        may_have_counted = False
        fail_closed: UnavailableError | None = None
        with self._lock:
            self._connections.join(turn)

        try:
            while not (yield from self._wait_for(turn)):
                if not request.wait_left():
                    return (yield from self._poll(request, send))
                try:
                    result = yield from self._poll(request, send)
                except UnavailableError as error:
                    retry_after = error.retry_after
                    may_have_counted |= error.may_have_counted
                    if not may_fail_open(error):
                        fail_closed = error
                else:
                    # A policy's on_failure applies only when the waiter's time is up.
                    is_degraded = any(each.source == "degraded" for each in result.decisions)
                    if result.allowed and not is_degraded:
                        return result
                    retry_after = result.retry_after
                    may_have_counted |= result.allowed
                interval = min(max(retry_after, backoff), MAX_POLL_INTERVAL)
                turn.deadline = monotonic() + min(interval, request.wait_left())
                backoff = min(2 * backoff, MAX_POLL_INTERVAL)
            return (yield from send(request))
        except RateLimiterError as error:
            final = fail_closed if fail_closed and may_fail_open(error) else error
            final.may_have_counted = may_have_counted or error.may_have_counted
            raise final from None
        finally:
            with self._lock:
                self._connections.leave(turn)

    def _poll(self, request: Request, send: Send) -> Operation[AtomicDecision]:
        turn = Turn(monotonic() + request.wait_left() + self._timeout)
        with self._lock:
            self._polls.join(turn)
        try:
            # If even this turn does not come, the caller is still owed a node's answer.
            yield from self._wait_for(turn)
            return (yield from send(replace(request, wait_until=monotonic())))
        finally:
            with self._lock:
                self._polls.leave(turn)

    def _wait_for(self, turn: Turn) -> Operation[bool]:
        """Returns whether `turn` has come in time."""
        if not turn.ready.done():
            try:
                yield turn
            except AbandonedError as error:
                error.may_have_counted = False
                raise
        if self._closed.is_set():
            raise closed_error(may_have_counted=False)
        return turn.ready.done()


class _WaitQueue:
    """Waiters in order of arrival. The first `max_in_flight` may be sent."""

    def __init__(self, max_in_flight: int) -> None:
        self._max_in_flight = max_in_flight
        self._in_flight = set[Turn]()
        self._held = OrderedDict[Turn, None]()

    def is_empty(self) -> bool:
        return not self._in_flight

    def join(self, turn: Turn) -> None:
        self._held[turn] = None
        self._wake_front()

    def leave(self, turn: Turn) -> None:
        self._held.pop(turn, None)
        self._in_flight.discard(turn)
        self._wake_front()

    def _wake_front(self) -> None:
        while self._held and len(self._in_flight) < self._max_in_flight:
            turn, _ = self._held.popitem(last=False)
            self._in_flight.add(turn)
            if not turn.ready.done():
                turn.ready.set_result(None)


def _max_connections() -> int:
    """How many waiters of all keys are at the nodes at once: half the limit of open files.

    That limit is often 1,024, which a crawler that waits for a few hundred sites would use up.
    """
    if sys.platform == "win32":
        return sys.maxsize
    import resource

    max_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if max_files == resource.RLIM_INFINITY else max_files // 2


def _key_id(check: Check) -> tuple[str, str, str]:
    limits = check.limit if isinstance(check.limit, str) else ",".join(check.limit or ())
    return check.policy, check.key, limits
