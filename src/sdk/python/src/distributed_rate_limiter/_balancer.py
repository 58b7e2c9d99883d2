"""Chooses the endpoint of each attempt, with a circuit breaker for each endpoint."""

import random
import threading
import weakref
from collections.abc import Callable, Container, Sequence
from functools import partial
from math import inf
from time import monotonic

from ._batch import Attempt
from ._distance import FIRST_MEASUREMENT_DELAY, measure_distances, nearest
from ._http import AttemptFailed, Blame, Endpoint, Request
from ._operation import Reply
from ._sync_transport import SyncTransport

FAILURES_TO_OPEN = 3
SAME_FAILURE_WINDOW = 0.1
"""Requests that were in flight together and fail within this time count as one failure.

Otherwise a load balancer that loses one of its nodes would be skipped as a whole.
"""
PROBE_PAUSE = 1.0
PROBE_TIMEOUT = 3.0
MAX_FAILURE_AGE = PROBE_PAUSE + PROBE_TIMEOUT + 5.0
"""A breaker stays open for this long after a failure. Probes renew it, unless they are frozen."""
MAX_SILENCE = 2.0
"""An endpoint that holds waiters is suspect if it has not responded to anything for this long."""


def is_transport_failure(reply: Reply) -> bool:
    """Whether `reply` counts towards opening a circuit breaker.

    A TLS misconfiguration does not: an open breaker reports an outage, which may fail open.
    """
    return isinstance(reply, AttemptFailed) and not (reply.tls_rejected or reply.not_tls)


class Balancer:
    """Sends all calls to one preferred endpoint, so that they can share connections and batches.

    That is a random one of the nearest, so that clients spread out. Calls start the measurements,
    so an idle client sends nothing. Thread-safe.

    A thread probes each endpoint that is suspect, or whose breaker is open. The asyncio client uses
    threads too, since an event loop may stop running between two calls.
    """

    def __init__(self, endpoints: Sequence[Endpoint], rebalance_interval: float) -> None:
        self._endpoints = endpoints
        self._rebalance_interval = rebalance_interval
        self._lock = threading.Lock()
        self._preferred = endpoints[0]
        self._rebalance_at = monotonic()
        self._distances: dict[Endpoint, float] = {}
        self._measure_at = monotonic() + FIRST_MEASUREMENT_DELAY if len(endpoints) > 1 else inf
        self._closed = threading.Event()
        self._failures: dict[Endpoint, int] = {}
        self._failed_probes: dict[Endpoint, int] = {}
        self._responded_at = dict.fromkeys(endpoints, -inf)
        self._failed_at = dict.fromkeys(endpoints, -inf)
        self._open_until: dict[Endpoint, float] = {}
        self._probes: dict[Endpoint, threading.Event] = {}  # The event stops the probes.

    def has_one_endpoint(self) -> bool:
        return len(self._endpoints) == 1

    def all_open(self) -> bool:
        return all(map(self._is_open, self._endpoints))

    def all_down(self) -> bool:
        return all(map(self.is_down, self._endpoints))

    def is_down(self, endpoint: Endpoint) -> bool:
        """Whether waiters should leave. Only probes count, since calls may have short timeouts."""
        return self._is_open(endpoint) and self._failed_probes.get(endpoint, 0) >= FAILURES_TO_OPEN

    def first(self) -> Endpoint:
        """Returns the endpoint for the first attempt of a call."""
        now = monotonic()
        if now >= self._rebalance_at or self._is_open(self._preferred):
            self._choose()
            self._rebalance_at = now + self._rebalance_interval * random.uniform(0.75, 1.25)
        if now >= self._measure_at:
            self._start_measuring()
        return self._preferred

    def after(self, endpoint: Endpoint, avoid: Container[Endpoint] = ()) -> Endpoint:
        """Returns the next endpoint in turn. It is one to `avoid` only if there is no other."""
        candidates = self._usable_after(endpoint)
        return next((each for each in candidates if each not in avoid), candidates[0])

    def leave(self, endpoint: Endpoint) -> None:
        """Moves on to the nearest other endpoint, unless another call has already moved on.

        Forgetting the distance keeps the client from alternating between a failed zone's nodes.
        """
        self._distances.pop(endpoint, None)
        if self._preferred is endpoint:
            self._preferred = nearest(self._usable_after(endpoint), self._distances)[0]

    def record_response(self, endpoint: Endpoint) -> None:
        self._responded_at[endpoint] = monotonic()
        if endpoint not in self._failures and endpoint not in self._probes:
            return
        with self._lock:
            self._failures.pop(endpoint, None)
            self._failed_probes.pop(endpoint, None)
            self._open_until.pop(endpoint, None)
            if stop_probing := self._probes.pop(endpoint, None):
                stop_probing.set()

    def record_failure(
        self, endpoint: Endpoint, failure: AttemptFailed, sent_at: float, *, is_probe: bool = False
    ) -> None:
        """Counts a failed attempt, unless the endpoint has responded to another one since."""
        with self._lock:
            if failure.blame is not Blame.NODE or sent_at < self._responded_at[endpoint]:
                return
            failure.blame = Blame.NOBODY  # The calls of a batch share it, and it counts once.
            now = monotonic()
            failed_at = self._failed_at[endpoint]
            if sent_at < failed_at and now - failed_at < SAME_FAILURE_WINDOW and not is_probe:
                return
            self._failed_at[endpoint] = now
            self._failures[endpoint] = self._failures.get(endpoint, 0) + 1
            if is_probe:
                self._failed_probes[endpoint] = self._failed_probes.get(endpoint, 0) + 1
            if self._failures[endpoint] >= FAILURES_TO_OPEN:
                # A probe that was frozen in flight fails long after its deadline, which is no news.
                deadline = sent_at + PROBE_TIMEOUT if is_probe else inf
                self._open_until[endpoint] = min(now, deadline) + MAX_FAILURE_AGE
                self._start_probing(endpoint)

    def suspect(self, endpoint: Endpoint) -> None:
        """Probes an endpoint that a caller has given up on or a waiter has lost, until it responds.

        If callers always give up before the timeout, only probes can tell that a node hangs.
        """
        with self._lock:
            self._start_probing(endpoint)

    def suspect_if_silent(self, endpoint: Endpoint) -> None:
        if monotonic() - self._responded_at[endpoint] >= MAX_SILENCE:
            self.suspect(endpoint)

    def close(self) -> None:
        """Stops measuring and probing.

        The breakers keep their state, because some hosts close the client after every request.
        """
        with self._lock:
            self._closed.set()
            for stop_probing in self._probes.values():
                stop_probing.set()

    def resume(self) -> None:
        """Restarts what `close` has stopped."""
        if not self._closed.is_set():
            return
        with self._lock:
            self._closed = threading.Event()
            for endpoint in list(self._probes):
                self._probes.pop(endpoint).set()
                self._start_probing(endpoint)

    def _is_open(self, endpoint: Endpoint) -> bool:
        return endpoint in self._probes and monotonic() < self._open_until.get(endpoint, -inf)

    def _usable(self, endpoints: Sequence[Endpoint]) -> Sequence[Endpoint]:
        """If all breakers are open, the calls that go ahead regardless may use any endpoint."""
        return [endpoint for endpoint in endpoints if not self._is_open(endpoint)] or endpoints

    def _usable_after(self, endpoint: Endpoint) -> Sequence[Endpoint]:
        start = self._endpoints.index(endpoint) + 1
        return self._usable([*self._endpoints[start:], *self._endpoints[:start]])

    def _nearest(self) -> list[Endpoint]:
        return nearest(self._usable(self._endpoints), self._distances)

    def _choose(self) -> None:
        candidates = self._nearest()
        self._preferred = candidates[random.randrange(len(candidates))]

    def _start_measuring(self) -> None:
        with self._lock:
            if monotonic() < self._measure_at:
                return  # Another thread was faster.
            self._measure_at = inf
        if not _start_thread("ratelimit-distance", self._measure):
            self._measure_at = monotonic() + self._rebalance_interval

    def _measure(self) -> None:
        """Renews the distances, and leaves the preferred endpoint if it turns out to be far."""
        stop = self._closed
        distances = measure_distances(self._usable(self._endpoints), stop)
        if not stop.is_set():  # Otherwise they are incomplete.
            self._distances = distances
        self._measure_at = monotonic() + self._rebalance_interval
        if self._preferred not in self._nearest():
            self._choose()

    def _start_probing(self, endpoint: Endpoint) -> None:
        if endpoint in self._probes:
            return
        stop = threading.Event()
        # Without a thread, nothing would ever close the breaker.
        if _start_thread("ratelimit-probe", partial(_probe, weakref.ref(self), endpoint, stop)):
            self._probes[endpoint] = stop


def _start_thread(name: str, run: Callable[[], None]) -> bool:
    """Starts a thread that does not keep the process alive, and returns whether it could."""
    try:
        threading.Thread(target=run, name=name, daemon=True).start()
    except RuntimeError:
        return False
    return True


def _probe(owner: weakref.ref[Balancer], endpoint: Endpoint, stop: threading.Event) -> None:
    """Probes until the endpoint responds, or until the client is closed or garbage-collected."""
    transport = SyncTransport()
    while not stop.wait(PROBE_PAUSE) and owner():
        sent_at = monotonic()
        deadline = sent_at + PROBE_TIMEOUT
        reply = transport.send(Attempt(endpoint, Request("GET", "/healthz"), deadline))
        if balancer := owner():
            if isinstance(reply, AttemptFailed) and is_transport_failure(reply):
                balancer.record_failure(endpoint, reply, sent_at, is_probe=True)
            else:
                balancer.record_response(endpoint)
        del balancer  # Holding it during the pause would keep it from being collected.
    transport.close()
