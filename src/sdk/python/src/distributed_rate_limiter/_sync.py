"""The blocking client. The calling threads do all the I/O."""

import os
import socket
import threading
import time
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Self, TypeVar, Unpack

from ._batch import Attempt, Batcher, merge, split
from ._core import (
    DEFAULT_TTL,
    Core,
    Operation,
    Options,
    Outcome,
    RenewalErrorHandler,
    ReservationState,
)
from ._errors import ProtocolError, RateLimiterError
from ._http import (
    MAX_IDLE_CONNECTIONS,
    MAX_IDLE_TIME,
    READ_SIZE,
    AttemptFailed,
    Endpoint,
    Response,
    ResponseParser,
)
from ._types import (
    AtomicDecision,
    Check,
    CheckLike,
    Decision,
    InlineLimit,
    Override,
    Policies,
    Usage,
)

T = TypeVar("T")


class Client:
    """A client for the nodes at `endpoints`, such as "http://127.0.0.1:7480".

    It connects on first use, is thread-safe, and may be created or used before a fork. Share one
    client in a process, so that concurrent checks share requests. See `Options` for the settings.
    """

    def __init__(self, endpoints: str | Iterable[str], **options: Unpack[Options]) -> None:
        self._core = Core(endpoints, **options)
        self._transport = _Transport()

    def check(self, policy: str, key: str, *, cost: int = 1, limit: InlineLimit = None) -> Decision:
        """Counts `cost` permits for `key` if its limits allow it. A denial counts nothing."""
        return self._run(self._core.check([Check(policy, key, cost, limit)])).decisions[0]

    def check_all(self, checks: Iterable[CheckLike]) -> AtomicDecision:
        """Counts all of up to 16 checks, or none."""
        return self._run(self._core.check([Check(*check) for check in checks]))

    def wait(
        self, policy: str, key: str, *, timeout: float, cost: int = 1, limit: InlineLimit = None
    ) -> Decision:
        """Checks until allowed. Returns the denial as soon as `timeout` seconds cannot suffice."""
        return self._run(self._core.wait(Check(policy, key, cost, limit), timeout))

    def reserve(
        self,
        policy: str,
        key: str,
        *,
        cost: int = 1,
        limit: InlineLimit = None,
        ttl: float = DEFAULT_TTL,
        id: str | None = None,
        on_renewal_error: RenewalErrorHandler | None = None,
    ) -> "Reservation":
        """Counts an estimated cost, or raises `RateLimitExceededError`.

        The reservation stays open for `ttl` seconds after its last renewal. While it is open, a
        call with the same `id` returns it again. It holds one permit of each concurrency limit.

        Inside a `with` block, `on_renewal_error` is called from another thread for each failed
        renewal. It gets an `UnknownReservationError` if the reservation is lost, and before the
        time to live runs out.
        """
        checks = [Check(policy, key, cost, limit)]
        return self.reserve_all(checks, ttl=ttl, id=id, on_renewal_error=on_renewal_error)

    def reserve_all(
        self,
        checks: Iterable[CheckLike],
        *,
        ttl: float = DEFAULT_TTL,
        id: str | None = None,
        on_renewal_error: RenewalErrorHandler | None = None,
    ) -> "Reservation":
        """Like `reserve`, for several checks that are counted all or not at all."""
        return Reservation(self, self._run(self._core.reserve(checks, ttl, id)), on_renewal_error)

    def usage(self, policy: str, key: str, *, limit: InlineLimit = None) -> list[Usage]:
        """Returns the usage of each of the key's limits, and counts nothing."""
        return self._run(self._core.usage(policy, key, limit))

    def reset(self, policy: str, key: str, *, limit: InlineLimit = None) -> None:
        """Clears the key's counts. Needs an admin token."""
        self._run(self._core.reset(policy, key, limit))

    def set_usage(self, policy: str, key: str, used: Sequence[int | None]) -> None:
        """Replaces the usage of each of the key's limits. Needs an admin token.

        `None` leaves a limit as it is, and is required for a concurrency limit.
        """
        self._run(self._core.set_usage(policy, key, used))

    def set_override(
        self,
        policy: str,
        key: str,
        *,
        limits: str | Sequence[str] | None = None,
        tier: str | None = None,
        expires_in: float | None = None,
        reset_day: int | None = None,
    ) -> None:
        """Gives the key its own `limits`, or those of a `tier`. Needs an admin token.

        This replaces any earlier override, and the key keeps its usage. `expires_in` is in seconds.
        `reset_day` is the day, 1 to 31, on which the key's calendar-month quotas reset.
        """
        self._run(self._core.set_override(policy, key, limits, tier, expires_in, reset_day))

    def block(self, policy: str, key: str, *, expires_in: float | None = None) -> None:
        """Replaces the key's override with one that denies everything. Needs an admin token."""
        self.set_override(policy, key, limits="blocked", expires_in=expires_in)

    def get_override(self, policy: str, key: str) -> Override | None:
        """Returns the key's override, if it has one. Needs an admin token."""
        return self._run(self._core.get_override(policy, key))

    def delete_override(self, policy: str, key: str) -> None:
        """Removes the key's override or block, if it has one. Needs an admin token."""
        self._run(self._core.delete_override(policy, key))

    def list_overrides(self, policy: str | None = None) -> Iterator[Override]:
        """Yields the overrides of one policy or of all, in no order. Needs an admin token."""
        cursor = None
        while True:
            page, cursor = self._run(self._core.list_overrides(policy, cursor))
            yield from page
            if cursor is None:
                return

    def get_policies(self) -> Policies:
        """Returns the policy file. Needs an admin token."""
        return self._run(self._core.get_policies())

    def put_policies(self, text: str, *, etag: str) -> str:
        """Replaces version `etag` of the policy file, and returns the new version's tag.

        Needs an admin token. Raises `PoliciesChangedError` if `etag` is out of date. The other
        nodes apply the change shortly after this returns.
        """
        return self._run(self._core.put_policies(text, etag))

    def close(self) -> None:
        """Closes the idle connections. A later call opens new ones."""
        self._transport.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _run(self, operation: Operation[T]) -> T:
        transport = self._transport
        if transport.pid != os.getpid():
            # The connections belong to the parent, and one of its threads may have held the lock.
            transport.close()
            transport = self._transport = _Transport()
        outcome: Outcome | None = None
        while True:
            try:
                step = operation.send(outcome)
            except StopIteration as stop:
                result: T = stop.value
                return result
            if isinstance(step, Attempt):
                outcome = transport.send(step)
            else:
                time.sleep(step)


class Reservation:
    """Permits that are counted at an estimate until the real cost is known.

    Inside a `with` block, a thread renews it. Leaving the block without `settle` or `cancel`
    settles it at the estimate.
    """

    def __init__(
        self, client: Client, state: ReservationState, on_error: RenewalErrorHandler | None
    ) -> None:
        self._run = client._run
        self._state = state
        self._on_error = on_error
        self._left_scope = threading.Event()

    @property
    def result(self) -> AtomicDecision:
        """The decisions that allowed the reservation."""
        return self._state.result

    @property
    def renewal_error(self) -> RateLimiterError | None:
        """Why the latest automatic renewal failed, if it did.

        An `UnknownReservationError` is final: the reservation and its concurrency permits are lost.
        """
        return self._state.renewal_error

    def settle(self, *costs: int) -> None:
        """Replaces each check's estimate with its real cost, lower or higher."""
        self._run(self._state.settle(costs))

    def cancel(self) -> None:
        """Refunds the estimates."""
        self._run(self._state.cancel())

    def renew(self) -> None:
        """Restarts the time to live."""
        self._run(self._state.renew())

    def __enter__(self) -> Self:
        threading.Thread(target=self._keep_alive, name="reservation-renewal", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._left_scope.set()
        self._run(self._state.leave_scope())

    def _keep_alive(self) -> None:
        state = self._state
        while not self._left_scope.wait(state.time_to_tick()) and state.tick(self._on_error):
            renewal = state.keep_alive(self._on_error)
            threading.Thread(target=self._run, args=[renewal], name="renewal", daemon=True).start()


class _Waiter:
    """Where a queued thread sleeps until it has an outcome, or must lead the next batch."""

    def __init__(self) -> None:
        self.outcome: Outcome | None = None
        self._signal = threading.Lock()  # Much cheaper than an Event.
        self._signal.acquire()

    def wake(self) -> None:
        with suppress(RuntimeError):  # Already woken.
            self._signal.release()

    def sleep(self, timeout: float) -> bool:
        return timeout > 0 and self._signal.acquire(timeout=timeout)


class _Transport:
    def __init__(self) -> None:
        self.pid = os.getpid()
        self._idle = defaultdict[Endpoint, deque[tuple[socket.socket, float]]](deque)
        self._batcher = Batcher[_Waiter]()
        self._lock = threading.Lock()

    def send(self, attempt: Attempt) -> Outcome:
        if not attempt.request.batch_size:
            return self._send_batch([attempt])[0]
        waiter = _Waiter()
        try:
            with self._lock:
                self._batcher.queue[attempt] = waiter
                queue_time = self._batcher.queue_time(attempt)
                followers = None if queue_time else self._batcher.start(attempt)
            if followers is None:
                waiter.sleep(queue_time)
                with self._lock:
                    if attempt in self._batcher.queue:
                        followers = self._batcher.start(attempt)
        except BaseException:
            with self._lock:
                self._batcher.queue.pop(attempt, None)
            raise
        if followers is not None:
            return self._lead(attempt, followers)
        while waiter.outcome is None and waiter.sleep(attempt.deadline - time.monotonic()):
            pass
        return waiter.outcome or AttemptFailed(TimeoutError(), sent=True)

    def close(self) -> None:
        for endpoint in list(self._idle):
            self._close_idle(endpoint)

    def _lead(self, leader: Attempt, followers: dict[Attempt, _Waiter]) -> Outcome:
        outcomes: list[Outcome] = []
        try:
            outcomes = self._send_batch([leader, *followers])
            return outcomes[0]
        finally:
            for index, waiter in enumerate(followers.values(), 1):
                waiter.outcome = (
                    outcomes[index] if outcomes else AttemptFailed(InterruptedError(), sent=True)
                )
                waiter.wake()
            with self._lock:
                if self._batcher.finish(leader) and self._batcher.queue:
                    next(iter(self._batcher.queue.values())).wake()

    def _send_batch(self, attempts: list[Attempt]) -> list[Outcome]:
        try:
            return [*split(attempts, self._exchange(merge(attempts)))]
        except (AttemptFailed, ProtocolError) as failure:
            self._close_idle(attempts[0].endpoint)
            return [failure] * len(attempts)

    def _exchange(self, attempt: Attempt) -> Response:
        endpoint = attempt.endpoint
        deadline = attempt.deadline
        try:
            # A request that cannot be resent must not risk a stale connection.
            connection = self._take_idle(endpoint) if attempt.request.resendable else None
            connection = connection or _connect(endpoint, deadline)
        except OSError as error:
            raise AttemptFailed(error, sent=False) from error
        response = None
        try:
            connection.settimeout(_time_left(deadline))
            connection.sendall(endpoint.encode(attempt.request, deadline))
            parser = ResponseParser(endpoint)
            while response is None:
                connection.settimeout(_time_left(deadline))
                response = parser.feed(connection.recv(READ_SIZE))
            return response
        except OSError as error:
            raise AttemptFailed(error, sent=True) from error
        finally:
            idle = self._idle[endpoint]
            if response and response.keep_alive and len(idle) < MAX_IDLE_CONNECTIONS:
                idle.append((connection, time.monotonic() + MAX_IDLE_TIME))
            else:
                connection.close()

    def _take_idle(self, endpoint: Endpoint) -> socket.socket | None:
        while True:
            try:
                connection, expiry = self._idle[endpoint].pop()
            except IndexError:
                return None
            if time.monotonic() < expiry:
                return connection
            connection.close()

    def _close_idle(self, endpoint: Endpoint) -> None:
        while connection := self._take_idle(endpoint):
            connection.close()


def _connect(endpoint: Endpoint, deadline: float) -> socket.socket:
    connection = socket.create_connection((endpoint.host, endpoint.port), _time_left(deadline))
    try:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if endpoint.tls:
            connection.settimeout(_time_left(deadline))
            return endpoint.tls.wrap_socket(connection, server_hostname=endpoint.host)
        return connection
    except BaseException:
        connection.close()
        raise


def _time_left(deadline: float) -> float:
    if (seconds := deadline - time.monotonic()) <= 0:
        raise TimeoutError("timed out")
    return seconds
