"""The asyncio client."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Generator, Iterable, Sequence
from time import monotonic
from typing import Any, Self, TypeAlias, TypeVar, Unpack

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
_Connection: TypeAlias = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class AsyncClient:
    """Like `Client`, for asyncio.

    It may be created before the event loop starts, and serves one loop at a time. Every call can
    be cancelled, but one that was already sent may still be counted.
    """

    def __init__(self, endpoints: str | Iterable[str], **options: Unpack[Options]) -> None:
        self._core = Core(endpoints, **options)
        self._transport: _Transport | None = None

    async def check(
        self, policy: str, key: str, *, cost: int = 1, limit: InlineLimit = None
    ) -> Decision:
        """Counts `cost` permits for `key` if its limits allow it. A denial counts nothing."""
        return (await self._run(self._core.check([Check(policy, key, cost, limit)]))).decisions[0]

    async def check_all(self, checks: Iterable[CheckLike]) -> AtomicDecision:
        """Counts all of up to 16 checks, or none."""
        return await self._run(self._core.check([Check(*check) for check in checks]))

    async def wait(
        self,
        policy: str,
        key: str,
        *,
        timeout: float,  # noqa: ASYNC109 (it returns the denial instead of raising)
        cost: int = 1,
        limit: InlineLimit = None,
    ) -> Decision:
        """Checks until allowed. Returns the denial as soon as `timeout` seconds cannot suffice."""
        return await self._run(self._core.wait(Check(policy, key, cost, limit), timeout))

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
    ) -> "_PendingReservation":
        """Like `Client.reserve`. Use the result with `async with` or `await`."""
        checks = [Check(policy, key, cost, limit)]
        return self.reserve_all(checks, ttl=ttl, id=id, on_renewal_error=on_renewal_error)

    def reserve_all(
        self,
        checks: Iterable[CheckLike],
        *,
        ttl: float = DEFAULT_TTL,
        id: str | None = None,
        on_renewal_error: RenewalErrorHandler | None = None,
    ) -> "_PendingReservation":
        """Like `reserve`, for several checks that are counted all or not at all."""
        return _PendingReservation(self, self._core.reserve(checks, ttl, id), on_renewal_error)

    async def usage(self, policy: str, key: str, *, limit: InlineLimit = None) -> list[Usage]:
        """Returns the usage of each of the key's limits, and counts nothing."""
        return await self._run(self._core.usage(policy, key, limit))

    async def reset(self, policy: str, key: str, *, limit: InlineLimit = None) -> None:
        """Clears the key's counts. Needs an admin token."""
        await self._run(self._core.reset(policy, key, limit))

    async def set_usage(self, policy: str, key: str, used: Sequence[int | None]) -> None:
        """Like `Client.set_usage`."""
        await self._run(self._core.set_usage(policy, key, used))

    async def set_override(
        self,
        policy: str,
        key: str,
        *,
        limits: str | Sequence[str] | None = None,
        tier: str | None = None,
        expires_in: float | None = None,
        reset_day: int | None = None,
    ) -> None:
        """Like `Client.set_override`."""
        await self._run(self._core.set_override(policy, key, limits, tier, expires_in, reset_day))

    async def block(self, policy: str, key: str, *, expires_in: float | None = None) -> None:
        """Replaces the key's override with one that denies everything. Needs an admin token."""
        await self.set_override(policy, key, limits="blocked", expires_in=expires_in)

    async def get_override(self, policy: str, key: str) -> Override | None:
        """Returns the key's override, if it has one. Needs an admin token."""
        return await self._run(self._core.get_override(policy, key))

    async def delete_override(self, policy: str, key: str) -> None:
        """Removes the key's override or block, if it has one. Needs an admin token."""
        await self._run(self._core.delete_override(policy, key))

    async def list_overrides(self, policy: str | None = None) -> AsyncIterator[Override]:
        """Yields the overrides of one policy or of all, in no order. Needs an admin token."""
        cursor = None
        while True:
            page, cursor = await self._run(self._core.list_overrides(policy, cursor))
            for override in page:
                yield override
            if cursor is None:
                return

    async def get_policies(self) -> Policies:
        """Returns the policy file. Needs an admin token."""
        return await self._run(self._core.get_policies())

    async def put_policies(self, text: str, *, etag: str) -> str:
        """Like `Client.put_policies`."""
        return await self._run(self._core.put_policies(text, etag))

    async def aclose(self) -> None:
        """Waits for the batches in flight and closes the idle connections."""
        if self._transport and self._transport.loop is asyncio.get_running_loop():
            await self._transport.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def _run(self, operation: Operation[T]) -> T:
        loop = asyncio.get_running_loop()
        transport = self._transport
        if transport is None or transport.loop is not loop:
            transport = self._transport = _Transport(loop)
        outcome: Outcome | None = None
        while True:
            try:
                step = operation.send(outcome)
            except StopIteration as stop:
                result: T = stop.value
                return result
            if isinstance(step, Attempt):
                outcome = await transport.send(step)
            else:
                await asyncio.sleep(step)


class AsyncReservation:
    """Like `Reservation`. Inside an `async with` block, a task renews it."""

    def __init__(
        self, client: AsyncClient, state: ReservationState, on_error: RenewalErrorHandler | None
    ) -> None:
        self._run = client._run
        self._state = state
        self._on_error = on_error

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

    async def settle(self, *costs: int) -> None:
        """Replaces each check's estimate with its real cost, lower or higher."""
        await self._run(self._state.settle(costs))

    async def cancel(self) -> None:
        """Refunds the estimates."""
        await self._run(self._state.cancel())

    async def renew(self) -> None:
        """Restarts the time to live."""
        await self._run(self._state.renew())

    async def __aenter__(self) -> Self:
        self._renewal = asyncio.create_task(self._keep_alive())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._renewal.cancel()
        await asyncio.wait([self._renewal])
        await self._run(self._state.leave_scope())

    async def _keep_alive(self) -> None:
        async with asyncio.TaskGroup() as renewals:
            while True:
                await asyncio.sleep(self._state.time_to_tick())
                if not self._state.tick(self._on_error):
                    return
                renewals.create_task(self._run(self._state.keep_alive(self._on_error)))


class _PendingReservation:
    def __init__(
        self,
        client: AsyncClient,
        operation: Operation[ReservationState],
        on_error: RenewalErrorHandler | None,
    ) -> None:
        self._client = client
        self._operation = operation
        self._on_error = on_error

    def __await__(self) -> Generator[Any, None, AsyncReservation]:
        state = yield from self._client._run(self._operation).__await__()
        return AsyncReservation(self._client, state, self._on_error)

    async def __aenter__(self) -> AsyncReservation:
        self._reservation = await self
        return await self._reservation.__aenter__()

    async def __aexit__(self, *_: object) -> None:
        await self._reservation.__aexit__()


class _Transport:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._idle = defaultdict[Endpoint, list[tuple[_Connection, float]]](list)
        self._batcher = Batcher[asyncio.Future[Outcome]]()
        self._overtake: asyncio.TimerHandle | None = None
        self._batches: dict[asyncio.Task[None], list[asyncio.Future[Outcome]]] = {}

    async def send(self, attempt: Attempt) -> Outcome:
        if not attempt.request.batch_size:
            return (await self._send_batch([attempt]))[0]
        queue_time = self._batcher.queue_time(attempt)
        if not queue_time and not self._batcher.queue:
            self._batcher.start(attempt)
            try:
                return (await self._send_batch([attempt]))[0]
            finally:
                self._finish(attempt)
        waiter: asyncio.Future[Outcome] = self.loop.create_future()
        self._batcher.queue[attempt] = waiter
        self._overtake = self._overtake or self.loop.call_later(queue_time, self._flush)
        try:
            return await waiter
        except asyncio.CancelledError:
            if self._batcher.queue.pop(attempt, None) is None:
                self._cancel_abandoned_batches()
            raise

    async def close(self) -> None:
        while self._batches:
            await asyncio.wait(self._batches)
        for endpoint in self._idle:
            self._close_idle(endpoint)
        await asyncio.sleep(0)  # Transports release their sockets in the loop's next iteration.

    def _finish(self, leader: Attempt) -> None:
        if self._batcher.finish(leader):
            self._flush()

    def _flush(self) -> None:
        """Sends the queue. A batch has its own task, so that it outlives a cancelled caller."""
        if self._overtake:
            self._overtake.cancel()
            self._overtake = None
        while self._batcher.queue:
            leader, waiter = next(iter(self._batcher.queue.items()))
            batch = {leader: waiter, **self._batcher.start(leader)}
            task = self.loop.create_task(self._deliver(batch))
            self._batches[task] = list(batch.values())
            task.add_done_callback(self._batches.pop)

    async def _deliver(self, batch: dict[Attempt, asyncio.Future[Outcome]]) -> None:
        attempts = list(batch)
        outcomes: list[Outcome] = [AttemptFailed(InterruptedError(), sent=True)] * len(batch)
        try:
            outcomes = await self._send_batch(attempts)
        finally:
            for waiter, outcome in zip(batch.values(), outcomes, strict=True):
                if not waiter.done():
                    waiter.set_result(outcome)
            self._finish(attempts[0])

    def _cancel_abandoned_batches(self) -> None:
        for task, waiters in self._batches.items():
            if not task.cancelling() and all(waiter.done() for waiter in reversed(waiters)):
                task.cancel()

    async def _send_batch(self, attempts: list[Attempt]) -> list[Outcome]:
        try:
            return [*split(attempts, await self._exchange(merge(attempts)))]
        except (AttemptFailed, ProtocolError) as failure:
            self._close_idle(attempts[0].endpoint)
            return [failure] * len(attempts)

    async def _exchange(self, attempt: Attempt) -> Response:
        endpoint = attempt.endpoint
        # A request that cannot be resent must not risk a stale connection.
        connection = self._take_idle(endpoint) if attempt.request.resendable else None
        response = None
        try:
            async with asyncio.timeout(attempt.deadline - monotonic()):
                reader, writer = connection = connection or await asyncio.open_connection(
                    endpoint.host, endpoint.port, ssl=endpoint.tls
                )
                writer.write(endpoint.encode(attempt.request, attempt.deadline))
                parser = ResponseParser(endpoint)
                while response is None:
                    response = parser.feed(await reader.read(READ_SIZE))
                return response
        except OSError as error:
            raise AttemptFailed(error, sent=connection is not None) from error
        finally:
            idle = self._idle[endpoint]
            if connection and response and response.keep_alive and len(idle) < MAX_IDLE_CONNECTIONS:
                idle.append((connection, monotonic() + MAX_IDLE_TIME))
            elif connection:
                connection[1].transport.abort()

    def _take_idle(self, endpoint: Endpoint) -> _Connection | None:
        idle = self._idle[endpoint]
        while idle:
            (reader, writer), expiry = idle.pop()
            if monotonic() < expiry and not reader.at_eof() and not writer.is_closing():
                return reader, writer
            writer.transport.abort()
        return None

    def _close_idle(self, endpoint: Endpoint) -> None:
        while connection := self._take_idle(endpoint):
            connection[1].transport.abort()
