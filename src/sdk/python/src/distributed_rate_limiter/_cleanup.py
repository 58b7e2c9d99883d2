"""Closes reservations when no caller is waiting for that."""

import threading
from collections import deque
from contextlib import closing, suppress

from ._errors import RateLimiterError
from ._operation import Operation
from ._report import Reporter
from ._sync_transport import SyncTransport

MAX_THREADS = 16
MAX_QUEUED = 10_000


class Cleanup:
    """Runs operations in threads, which no cancellation reaches, nor the end of an event loop.

    Unlike those of a `ThreadPoolExecutor`, they end when idle and do not keep the process alive.
    """

    def __init__(self, reporter: Reporter) -> None:
        self._reporter = reporter
        self._changed = threading.Condition()
        self._queue = deque[Operation[None]]()
        self._threads = 0

    def submit(self, operation: Operation[None]) -> None:
        if len(self._queue) >= MAX_QUEUED:
            error = RateLimiterError("too many reservations are waiting to be closed", "queue-full")
            self._reporter.reservation_failed("close", error)
            return
        with self._changed:
            self._queue.append(operation)
            if self._threads < MAX_THREADS:
                thread = threading.Thread(target=self._work, name="ratelimit-cleanup", daemon=True)
                with suppress(RuntimeError):  # Out of threads: an existing or later one takes it.
                    thread.start()
                    self._threads += 1

    def is_idle(self) -> bool:
        return self._threads == 0

    def wait(self, timeout: float) -> None:
        with self._changed:
            self._changed.wait_for(self.is_idle, timeout)

    def _work(self) -> None:
        with closing(SyncTransport()) as transport:
            while operation := self._take_or_retire():
                try:
                    transport.run(operation)
                except RateLimiterError as error:
                    self._reporter.reservation_failed("close", error)

    def _take_or_retire(self) -> Operation[None] | None:
        with self._changed:
            if self._queue:
                return self._queue.popleft()
            self._threads -= 1
            self._changed.notify_all()
            return None
