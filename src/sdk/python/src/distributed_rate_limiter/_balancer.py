"""Chooses the endpoint of each attempt, with a circuit breaker for each endpoint."""

import random
import threading
import weakref
from collections.abc import Container, Sequence
from math import inf
from time import monotonic

from ._batch import Attempt
from ._http import AttemptFailed, Endpoint, Request
from ._operation import Reply
from ._sync_transport import SyncTransport

FAILURES_TO_OPEN = 3
PROBE_PAUSE = 1.0
PROBE_TIMEOUT = 3.0


def is_transport_failure(reply: Reply) -> bool:
    """Whether `reply` counts towards opening a circuit breaker.

    A TLS misconfiguration does not: an open breaker reports an outage, which may fail open.
    """
    return isinstance(reply, AttemptFailed) and not (reply.tls_rejected or reply.not_tls)


class Balancer:
    """Sends all calls to one preferred endpoint, so that they can share batches. Thread-safe.

    An endpoint's breaker is open exactly while a thread probes it. The asyncio client uses threads
    too, since an event loop may stop running between two calls.
    """

    def __init__(self, endpoints: Sequence[Endpoint], rebalance_interval: float) -> None:
        self._endpoints = endpoints
        self._rebalance_interval = rebalance_interval
        self._lock = threading.Lock()
        self._preferred = endpoints[0]
        self._rebalance_at = monotonic()
        self._failures: dict[Endpoint, int] = {}
        self._responded_at = dict.fromkeys(endpoints, -inf)
        self._open: dict[Endpoint, threading.Event] = {}  # The event stops the probes.

    def all_open(self) -> bool:
        return len(self._open) == len(self._endpoints)

    def first(self) -> Endpoint:
        """Returns the endpoint for the first attempt of a call."""
        now = monotonic()
        if now >= self._rebalance_at or self._preferred in self._open:
            candidates = self._usable(self._endpoints)
            self._preferred = candidates[random.randrange(len(candidates))]
            self._rebalance_at = now + self._rebalance_interval * random.uniform(0.75, 1.25)
        return self._preferred

    def after(self, endpoint: Endpoint, avoid: Container[Endpoint] = ()) -> Endpoint:
        """Returns the next endpoint in turn. It is one to `avoid` only if there is no other."""
        start = self._endpoints.index(endpoint) + 1
        candidates = self._usable([*self._endpoints[start:], *self._endpoints[:start]])
        return next((each for each in candidates if each not in avoid), candidates[0])

    def leave(self, endpoint: Endpoint) -> None:
        """Makes later calls start elsewhere, unless another call has already moved on."""
        if self._preferred is endpoint:
            self._preferred = self.after(endpoint)

    def record_response(self, endpoint: Endpoint) -> None:
        self._responded_at[endpoint] = monotonic()
        if endpoint not in self._failures:
            return
        with self._lock:
            self._failures.pop(endpoint, None)
            if stop_probing := self._open.pop(endpoint, None):
                stop_probing.set()

    def record_failure(self, endpoint: Endpoint, failure: AttemptFailed, sent_at: float) -> None:
        """Counts a failed attempt, unless the endpoint has responded to another one since."""
        with self._lock:
            if failure.recorded or sent_at < self._responded_at[endpoint]:
                return
            failure.recorded = True
            self._failures[endpoint] = self._failures.get(endpoint, 0) + 1
            if self._failures[endpoint] >= FAILURES_TO_OPEN and endpoint not in self._open:
                self._start_probing(endpoint)

    def reset(self) -> None:
        """Closes all breakers, which stops their probes."""
        for endpoint in self._endpoints:
            self.record_response(endpoint)

    def _usable(self, endpoints: Sequence[Endpoint]) -> Sequence[Endpoint]:
        """If all breakers are open, the calls that go ahead regardless may use any endpoint."""
        return [endpoint for endpoint in endpoints if endpoint not in self._open] or endpoints

    def _start_probing(self, endpoint: Endpoint) -> None:
        stop = threading.Event()
        arguments = (weakref.ref(self), endpoint, stop)
        thread = threading.Thread(
            target=_probe, args=arguments, name="ratelimit-probe", daemon=True
        )
        try:
            thread.start()
        except RuntimeError:
            return  # Without a thread, nothing would ever close the breaker.
        self._open[endpoint] = stop


def _probe(owner: weakref.ref[Balancer], endpoint: Endpoint, stop: threading.Event) -> None:
    """Probes until the endpoint responds, or until the client is closed or garbage-collected."""
    transport = SyncTransport()
    while not stop.wait(PROBE_PAUSE) and owner():
        deadline = monotonic() + PROBE_TIMEOUT
        reply = transport.send(Attempt(endpoint, Request("GET", "/healthz"), deadline))
        if not is_transport_failure(reply) and (balancer := owner()):
            balancer.record_response(endpoint)
    transport.close()
