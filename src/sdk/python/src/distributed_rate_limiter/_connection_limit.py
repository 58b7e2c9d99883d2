"""Bounds a transport's connections to each endpoint, without I/O."""

import threading
from collections.abc import Sequence
from math import inf
from time import monotonic

from ._batch import MAX_CALLS_IN_FLIGHT, Attempt
from ._http import AttemptFailed, Blame, Endpoint, Response
from ._operation import Operation, Turn
from ._turn_queue import Sleeper, TurnQueue

MAX_CONNECTIONS = 2 * MAX_CALLS_IN_FLIGHT
"""The most that calls other than waiters may use at once, and the most that are kept idle."""
MAX_CONNECTING_WAITERS = 16
"""Opening a thousand connections at once would stall an event loop."""
QUEUE_SHARE = 0.5
"""The share of its timeout for which an attempt waits for a connection."""
MIN_RESPONSE_SHARE = 0.25
"""The share that must be left to send it. With less, a flood would look like an outage."""


class _Limit:
    """The queue for an endpoint's connections, and when an attempt from it last succeeded."""

    def __init__(self, size: int) -> None:
        # Reentrant, because the garbage collector may end a call whose event loop was closed.
        self.lock = threading.RLock()
        self.queue = TurnQueue(size)
        self.succeeded_at = -inf

    def has_served_since(self, time: float) -> bool:
        return self.succeeded_at >= time


class ConnectionLimits:
    """A waiter holds a slot while it connects, and any other attempt until its response."""

    def __init__(self) -> None:
        self._limits: dict[tuple[Endpoint, bool], _Limit] = {}

    def slot_for(self, attempt: Attempt) -> Slot:
        is_waiter = attempt.request.wait_until is not None
        key = (attempt.endpoint, is_waiter)
        if key not in self._limits:
            size = MAX_CONNECTING_WAITERS if is_waiter else MAX_CONNECTIONS
            self._limits.setdefault(key, _Limit(size))  # Another thread may have been faster.
        return Slot(self._limits[key], attempt)


class Slot(Sleeper):
    """One attempt's right to a connection. It must be released even if `acquire` fails."""

    def __init__(self, limit: _Limit, attempt: Attempt) -> None:
        self._limit = limit
        self._attempt = attempt
        self._queued_at: float | None = None
        self._is_waiter = attempt.request.wait_until is not None
        self._is_sheddable = not (attempt.request.urgent or self._is_waiter)

    def acquire(self) -> Operation[None]:
        """Waits until the attempt may use a connection, or raises `AttemptFailed`."""
        limit = self._limit
        request = self._attempt.request
        is_wait_over = self._is_waiter and not request.wait_left()
        with limit.lock:
            limit.queue.join(self, urgent=request.urgent or is_wait_over)
            if limit.queue.has_turn(self):
                return
            self.turn = Turn(self._attempt.deadline)
        yield from self._wait_for(self.turn)

    def _wait_for(self, turn: Turn) -> Operation[None]:
        """With a timeout of 4 s, an attempt waits for up to 2 s, and is sent if over 1 s is left.

        If it cannot be sent, what happens depends on how the attempts ahead of it have fared:

            Ahead of it       Sheddable attempt           Urgent request or waiter
            some succeeded    fails as client overload    starts its 4 s again
            none succeeded    fails as an outage          fails as an outage
        """
        attempt = self._attempt
        self._queued_at = monotonic()
        timeout = attempt.deadline - self._queued_at
        while True:
            waiting_since = monotonic()
            turn.deadline = waiting_since + timeout * QUEUE_SHARE
            yield turn

            is_serving = self._limit.has_served_since(waiting_since)
            has_turn = self._limit.queue.has_turn(self)
            # A busy process may resume the attempt long after its turn has come.
            has_time = attempt.deadline - monotonic() > timeout * MIN_RESPONSE_SHARE
            if is_serving and not self._is_sheddable:
                attempt.deadline = monotonic() + timeout
                if has_turn:
                    return
            elif has_turn and has_time:
                return
            else:
                failure = AttemptFailed(TimeoutError("all connections are busy"), sent=False)
                # Blame nobody for an outage: the breaker counts the attempts that were sent.
                failure.blame = Blame.CLIENT_OVERLOAD if is_serving else Blame.NOBODY
                raise failure

    def record_connection(self) -> None:
        if self._is_waiter:
            self._limit.succeeded_at = monotonic()
            self.release()

    def record_responses(self, responses: Sequence[Response]) -> None:
        if any(response.status < 500 for response in responses):
            self._limit.succeeded_at = monotonic()

    def record_failure(self, failure: Exception) -> None:
        """A timeout is no outage if the queue took part of the time, while the node was serving."""
        if not isinstance(failure, AttemptFailed) or not failure.timed_out:
            return
        if self._queued_at is None or not self._is_sheddable:
            return
        if self._limit.has_served_since(self._queued_at):
            failure.blame = Blame.CLIENT_OVERLOAD

    def release(self) -> None:
        with self._limit.lock:
            self._limit.queue.leave(self)
