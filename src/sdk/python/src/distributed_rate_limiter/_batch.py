"""Decides which concurrent checks or settlements share a request, without I/O."""

from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic
from typing import Any

from ._http import JSON, Endpoint, Request, Response

MAX_BATCH_CHECKS = 1024
MAX_BATCH_BYTES = 1_000_000
MAX_CALLS_IN_FLIGHT = 32
"""Twice what 2,000 checks a second need at a round trip of 8 ms.

This counts calls rather than requests, or a saturated client would keep nearly this many lone
requests in flight beside one batch, at several times the CPU.
"""
QUEUE_TIME_PER_REQUEST = 0.00025
"""Bounds a call's time in the queue, for each request in flight.

With the six batches of a busy client that is 1.5 ms. The slower a node is, the larger its batches
get.
"""
WATCH_INTERVAL = 1.0


@dataclass(slots=True, eq=False)
class Attempt:
    """One try to get a response from one endpoint."""

    endpoint: Endpoint
    request: Request
    deadline: float
    """A waiter must be connected by then. For its response, the time to wait comes on top."""
    should_hang_up: Callable[[], bool] | None = None
    """A waiter's transport asks this every `WATCH_INTERVAL`. If so, the attempt times out."""
    connects_early: bool = False
    """Whether connecting may take only half of the time, so that another endpoint can be tried."""

    def connect_deadline(self) -> float:
        return halfway_to(self.deadline) if self.connects_early else self.deadline


def halfway_to(deadline: float) -> float:
    return (monotonic() + deadline) / 2


class Batcher[M]:
    """Queues attempts, each with a mailbox `M`, so that they can share a request.

    While there is room, a transport only lets the callers that are ready to run join the queue.
    Once `MAX_CALLS_IN_FLIGHT` are in flight, the queue is sent when there is room or its time is
    up, so no backlog can form. Not thread-safe.
    """

    def __init__(self) -> None:
        self.queue: dict[Attempt, M] = {}
        self._in_flight: set[Attempt] = set()
        self._leaders: set[Attempt] = set()  # One for each request in flight.

    def is_idle(self) -> bool:
        """If so, nothing suggests that there are other callers, and yielding only costs time."""
        return not self._in_flight and not self.queue

    def has_room(self) -> bool:
        return len(self._in_flight) < MAX_CALLS_IN_FLIGHT

    def queue_time(self, attempt: Attempt) -> float:
        """Returns how long `attempt` may wait, if it is the next to be queued."""
        if self.queue:
            return _slack(attempt)  # The first in the queue normally takes it along much sooner.
        return min(len(self._leaders) * QUEUE_TIME_PER_REQUEST, _slack(attempt))

    def start(self, leader: Attempt) -> dict[Attempt, M]:
        """Marks `leader` as in flight, and dequeues the attempts that can travel with it."""
        self.queue.pop(leader, None)

        # The batch has the leader's deadline. A follower may have to wait slightly beyond its own
        # deadline, or give up as much as half of its time.
        earliest = leader.deadline - _slack(leader)
        latest = leader.deadline + (leader.deadline - monotonic())

        checks = leader.request.batch_size
        size = len(_batch_entry(leader))
        followers = []
        for attempt in self.queue:
            if _share_target(attempt, leader) and earliest <= attempt.deadline <= latest:
                checks += attempt.request.batch_size
                size += len(_batch_entry(attempt)) + 1
                if checks > MAX_BATCH_CHECKS or size > MAX_BATCH_BYTES:
                    break
                followers.append(attempt)

        self._leaders.add(leader)
        self._in_flight.update([leader], followers)
        return {attempt: self.queue.pop(attempt) for attempt in followers}

    def finish(self, attempt: Attempt) -> None:
        """Forgets `attempt`, whether it is queued or in flight.

        Each caller does so for itself, so that the first caller of a batch to call again sees that
        others are about to.
        """
        self.queue.pop(attempt, None)
        self._in_flight.discard(attempt)
        self._leaders.discard(attempt)


def _slack(attempt: Attempt) -> float:
    """Returns how much of its time `attempt` may lose by waiting."""
    return max(0, attempt.deadline - monotonic()) / 20


def _share_target(first: Attempt, second: Attempt) -> bool:
    is_same_kind = bool(first.request.settlement) == bool(second.request.settlement)
    return is_same_kind and first.endpoint is second.endpoint


def _batch_entry(attempt: Attempt) -> bytes:
    return attempt.request.settlement or attempt.request.body


def merge(attempts: list[Attempt]) -> Attempt:
    leader = attempts[0]
    if len(attempts) == 1:
        return leader
    body = b'{"requests":[%b]}' % b",".join(map(_batch_entry, attempts))
    path = "/v1/settlements" if leader.request.settlement else "/v1/batch"
    request = Request("POST", path, body, JSON, urgent=leader.request.urgent)
    return Attempt(leader.endpoint, request, leader.deadline)


def split(attempts: list[Attempt], response: Response) -> list[Response]:
    """Returns the response that each of the merged attempts would have had alone."""
    response.raise_for_gateway_error()
    if len(attempts) == 1 or response.status != 200:
        return [response] * len(attempts)
    try:
        results = zip(attempts, response.json["results"], strict=True)
        return [Response(_status_of(result), result) for _, result in results]
    except AttributeError, KeyError, TypeError, ValueError:
        raise attempts[0].endpoint.protocol_error("expected one result per request") from None


def _status_of(result: Any) -> int:
    """A settlement that has succeeded has no content, and a decision has no status."""
    return 204 if result is None else int(result.get("status", 200))
