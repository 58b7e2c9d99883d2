"""Decides which concurrent checks share a request, without I/O."""

from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic
from typing import Generic, TypeVar

from ._http import JSON, Endpoint, Request, Response

MAX_BATCH_CHECKS = 1024
MAX_BATCH_BYTES = 1_000_000
MAX_QUEUE_TIME = 0.025
"""How long a request in flight holds back later checks. After that, they overtake it."""
WATCH_INTERVAL = 1.0

M = TypeVar("M")


@dataclass(slots=True, eq=False)
class Attempt:
    """One try to get a response from one endpoint."""

    endpoint: Endpoint
    request: Request
    deadline: float
    """A waiter must be connected by then. For its response, the time to wait comes on top."""
    should_hang_up: Callable[[], bool] | None = None
    """A waiter's transport asks this every `WATCH_INTERVAL`. If so, the attempt times out."""


class Batcher(Generic[M]):
    """Queues attempts, each with a mailbox `M`, while a request is in flight. Not thread-safe."""

    def __init__(self) -> None:
        self.queue: dict[Attempt, M] = {}
        self._latest: Attempt | None = None
        self._busy_until = 0.0

    def queue_time(self, attempt: Attempt) -> float:
        """Returns how long `attempt` may wait for the request in flight, or 0 to send it now."""
        now = monotonic()
        return max(0, min(self._busy_until - now, (attempt.deadline - now) / 2))

    def start(self, leader: Attempt) -> dict[Attempt, M]:
        """Marks `leader` as in flight, and dequeues the attempts that can travel with it."""
        now = monotonic()
        self._latest = leader
        self._busy_until = now + MAX_QUEUE_TIME
        self.queue.pop(leader, None)

        # The batch has the leader's deadline. A follower may have to wait slightly beyond its own
        # deadline, or give up as much as half of its time.
        earliest = leader.deadline - MAX_QUEUE_TIME
        latest = leader.deadline + (leader.deadline - now)

        checks = leader.request.batch_size
        size = len(leader.request.body)
        followers = []
        for attempt in self.queue:
            if attempt.endpoint is leader.endpoint and earliest <= attempt.deadline <= latest:
                checks += attempt.request.batch_size
                size += len(attempt.request.body) + 1
                if checks > MAX_BATCH_CHECKS or size > MAX_BATCH_BYTES:
                    break
                followers.append(attempt)
        return {attempt: self.queue.pop(attempt) for attempt in followers}

    def finish(self, leader: Attempt) -> bool:
        """Returns whether the queued attempts were waiting for `leader`."""
        if self._latest is not leader:
            return False
        self._latest = None
        self._busy_until = 0
        return True


def merge(attempts: list[Attempt]) -> Attempt:
    leader = attempts[0]
    if len(attempts) == 1:
        return leader
    body = b'{"requests":[%b]}' % b",".join(attempt.request.body for attempt in attempts)
    return Attempt(leader.endpoint, Request("POST", "/v1/batch", body, JSON), leader.deadline)


def split(attempts: list[Attempt], response: Response) -> list[Response]:
    """Returns the response that each of the merged attempts would have had alone."""
    response.raise_for_gateway_error()
    if len(attempts) == 1 or response.status != 200:
        return [response] * len(attempts)
    try:
        results = zip(attempts, response.json["results"], strict=True)
        return [Response(int(result.get("status", 200)), result) for _, result in results]
    except (AttributeError, KeyError, TypeError, ValueError):
        raise attempts[0].endpoint.protocol_error("expected one result per request") from None
