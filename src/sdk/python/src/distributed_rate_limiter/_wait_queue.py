"""Sends a few of each key's waiters to the nodes, and holds the others back in order."""

import sys
import threading
from collections import OrderedDict, defaultdict
from dataclasses import replace
from math import isnan
from time import monotonic
from typing import TypeAlias

from ._errors import AbandonedError, closed_error
from ._http import Request
from ._operation import Operation, Turn
from ._types import AtomicDecision, Check, Decision

MAX_IN_FLIGHT = 4
"""How many of a key's waiters are at the nodes at once. Each needs a connection."""
MAX_WAIT = 86_400.0
DEFAULT_RETRY_AFTER = 1.0

_QueueId: TypeAlias = tuple[str, str, str]
"""The policy, the key and any inline limits."""


def end_of_wait(max_wait: float) -> float:
    if isnan(max_wait):
        raise ValueError("max_wait must be a number of seconds, not nan")
    return monotonic() + min(max_wait, MAX_WAIT)


class WaitQueues:
    """A queue for each key that has waiters in this client. Thread-safe."""

    def __init__(self) -> None:
        # Reentrant, because the garbage collector may end a waiter whose event loop was closed.
        self._lock = threading.Condition(threading.RLock())
        self._closed = threading.Event()
        self._queues = defaultdict[_QueueId, _WaitQueue](lambda: _WaitQueue(MAX_IN_FLIGHT))
        # A waiter whose turn has come for its key joins this queue too.
        self._connections = _WaitQueue(_max_connections())

    def close(self) -> None:
        """Makes the waiters in flight hang up. The others then fail as their turns come."""
        self._closed.set()

    def is_empty(self) -> bool:
        return not self._queues

    def wait_until_empty(self, timeout: float) -> None:
        with self._lock:
            self._lock.wait_for(self.is_empty, timeout)

    def in_turn(
        self, check: Check, request: Request, ask: Operation[AtomicDecision]
    ) -> Operation[AtomicDecision]:
        """Runs `ask`, which sends `request`, in its turn. Returns a denial if time is up before."""
        wait_until = request.wait_until
        assert wait_until is not None
        request.client_closed = self._closed
        limits = check.limit if isinstance(check.limit, str) else ",".join(check.limit or ())
        queue_id = (check.policy, check.key, limits)
        turn = Turn(wait_until)
        turn_to_connect = Turn(wait_until)
        with self._lock:
            queue = self._queues[queue_id]
            queue.join(turn)

        try:
            has_turn = yield from _wait_for(turn)
            if has_turn:
                with self._lock:
                    self._connections.join(turn_to_connect)
                has_turn = yield from _wait_for(turn_to_connect)
            if request.is_closed():
                raise closed_error(may_have_counted=False)
            if not has_turn:
                return queue.denial(check.policy)
            result = yield from ask
            queue.latest = result.decisions[0]
            return result
        finally:
            with self._lock:
                self._connections.leave(turn_to_connect)
                queue.leave(turn)
                if queue.is_empty():
                    self._queues.pop(queue_id, None)
                    self._lock.notify_all()


class _WaitQueue:
    """Waiters in order of arrival. The first `max_in_flight` may be sent."""

    def __init__(self, max_in_flight: int) -> None:
        self.latest: Decision | None = None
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

    def denial(self, policy: str) -> AtomicDecision:
        """Answers a waiter whose time ran out before it was sent."""
        decision = Decision(policy, False, "cached")
        if self.latest is not None:
            decision = replace(
                self.latest, allowed=False, source="cached", remaining=0, shadow_denied=False
            )
        decision.retry_after = decision.retry_after or DEFAULT_RETRY_AFTER
        return AtomicDecision(False, decision.retry_after, (decision,))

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


def _wait_for(turn: Turn) -> Operation[bool]:
    """Returns whether `turn` has come in time."""
    if not turn.ready.done():
        try:
            yield turn
        except AbandonedError as error:
            error.may_have_counted = False
            raise
    return turn.ready.done()
