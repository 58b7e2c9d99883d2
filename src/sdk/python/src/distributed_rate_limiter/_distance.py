"""Finds the endpoints that respond clearly faster, which are those of the client's own zone."""

import threading
from collections.abc import Mapping, Sequence
from contextlib import closing
from math import inf
from time import monotonic, perf_counter

from ._batch import Attempt
from ._http import READINESS_PATH, Endpoint, Request, Response
from ._sync_transport import SyncTransport

FIRST_MEASUREMENT_DELAY = 1.0
"""A process is busiest as it starts, and a short-lived client would gain nothing from measuring."""
DISTANCE_SAMPLES = 5
"""The fastest of these counts, which leaves out most queueing."""
SAMPLE_TIMEOUT = 1.0
NEAR_FACTOR = 1.5
"""An endpoint is near if its distance is at most the shortest times this factor, plus the margin.

Round trips take about 0.2 ms within a zone, and often 1 ms or more between zones.
"""
NEAR_MARGIN = 0.00025


def measure_distances(
    endpoints: Sequence[Endpoint], stop: threading.Event
) -> dict[Endpoint, float]:
    """Returns the round-trip times of health requests, which are infinite if they fail.

    The latency of checks would mislead, since it depends on the key's owner and on the decision.
    This measures one endpoint at a time, so that they do not delay each other's responses.
    """
    return {endpoint: _measure_distance(endpoint, stop) for endpoint in endpoints}


def _measure_distance(endpoint: Endpoint, stop: threading.Event) -> float:
    """A node that is not ready gets no distance, since /healthz succeeds even if it cannot serve.

    Asking also opens the connection.
    """
    shortest = inf
    with closing(SyncTransport()) as transport:
        if stop.is_set() or not _responds_ok(transport, endpoint, READINESS_PATH):
            return inf
        for _ in range(DISTANCE_SAMPLES):
            sent_at = perf_counter()  # On Windows, `monotonic` may tick only every 16 ms.
            if stop.is_set() or not _responds_ok(transport, endpoint, "/healthz"):
                return inf
            shortest = min(shortest, perf_counter() - sent_at)
    return shortest


def _responds_ok(transport: SyncTransport, endpoint: Endpoint, path: str) -> bool:
    reply = transport.send(Attempt(endpoint, Request("GET", path), monotonic() + SAMPLE_TIMEOUT))
    return isinstance(reply, Response) and reply.status == 200


def nearest(endpoints: Sequence[Endpoint], distances: Mapping[Endpoint, float]) -> list[Endpoint]:
    """Returns the near ones of `endpoints`, in order, or all of them if none has a distance."""
    # Reading each distance once keeps the result from being empty if another thread changes one.
    snapshot = {endpoint: distances.get(endpoint, inf) for endpoint in endpoints}
    limit = min(snapshot.values()) * NEAR_FACTOR + NEAR_MARGIN
    return [endpoint for endpoint, distance in snapshot.items() if distance <= limit]
