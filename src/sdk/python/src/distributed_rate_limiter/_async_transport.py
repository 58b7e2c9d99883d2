"""Runs operations in one asyncio event loop."""

import asyncio
import socket
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from time import monotonic
from typing import SupportsIndex

from ._batch import WATCH_INTERVAL, Attempt, Batcher, halfway_to, merge, split
from ._connection_limit import MAX_CONNECTIONS, ConnectionLimits, Slot
from ._errors import ProtocolError
from ._http import (
    READ_SIZE,
    AttemptFailed,
    Endpoint,
    Response,
    ResponseParser,
)
from ._keepalive import enable_keepalive
from ._operation import Operation, Reply, Turn, abandon
from ._resolver import Address, AddressOrder, Peer, resolve

type _Connection = tuple[_Reader, asyncio.StreamWriter, Peer]

MIN_GRACE = 0.002
MAX_GRACE = 0.25


class _Reader(asyncio.StreamReader):
    """Notices what a proxy sends on an idle connection, such as a 408 before it closes it."""

    has_news = False

    def feed_data(self, data: Iterable[SupportsIndex]) -> None:
        self.has_news = True
        super().feed_data(data)


class _GraceTimer:
    """If the loop was blocked beyond `deadline`, leaves time to read a waiting response."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, deadline: float, expire: Callable[[], None]
    ) -> None:
        self._timer = loop.call_later(
            deadline - monotonic(), self._start_grace, loop, deadline, expire
        )

    def _start_grace(
        self, loop: asyncio.AbstractEventLoop, deadline: float, expire: Callable[[], None]
    ) -> None:
        lateness = monotonic() - deadline
        self._timer = loop.call_later(min(max(lateness, MIN_GRACE), MAX_GRACE), expire)

    def cancel(self) -> None:
        self._timer.cancel()


class AsyncTransport:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._idle = defaultdict[Endpoint, list[tuple[_Connection, float]]](list)
        self._limits = ConnectionLimits()
        self._batcher = Batcher[asyncio.Future[Reply]]()
        self._queue_timer: asyncio.TimerHandle | None = None
        self._is_flush_due = False
        self._batches: dict[asyncio.Task[None], list[asyncio.Future[Reply]]] = {}
        self._shielded: set[asyncio.Task[object]] = set()
        self._renewals: set[asyncio.Task[None]] = set()
        self._disconnector: AsyncGenerator[None] | None = None

    async def run[T](self, operation: Operation[T]) -> T:
        reply: Reply | None = None
        while True:
            try:
                step = operation.send(reply)
            except StopIteration as stop:
                result: T = stop.value
                return result
            try:
                if isinstance(step, Attempt):
                    reply = await self.send(step)
                elif isinstance(step, Turn):
                    ready = asyncio.wrap_future(step.ready)
                    await asyncio.wait([ready], timeout=step.deadline - monotonic())
                else:
                    await asyncio.sleep(step)
            except asyncio.CancelledError:
                abandon(operation)
                raise

    async def run_shielded[T](
        self, operation: Operation[T], if_abandoned: Callable[[BaseException | None], object]
    ) -> T:
        """Finishes `operation` even if the caller is cancelled, and then calls `if_abandoned`.

        That function receives the operation's exception, if any. A cancelled caller does not wait,
        because an anyio cancel scope would interrupt every further `await` too.
        """

        def finish(task: asyncio.Task[T]) -> None:
            if not task.cancelled():
                if_abandoned(task.exception())

        task = self.loop.create_task(self.run(operation))
        self._shielded.add(task)
        task.add_done_callback(self._shielded.discard)
        try:
            await asyncio.wait([task])  # Unlike `await task`, this does not pass a cancellation on.
        except asyncio.CancelledError:
            if task.done():
                finish(task)
            else:
                task.add_done_callback(finish)
            raise
        return task.result()

    def start_renewal(self, operation: Operation[None]) -> None:
        task = self.loop.create_task(self.run(operation))
        self._renewals.add(task)
        task.add_done_callback(self._renewals.discard)

    async def send(self, attempt: Attempt) -> Reply:
        if not attempt.request.batch_size:
            return (await self._send_batch([attempt]))[0]
        try:
            if not self._batcher.is_idle():
                return await self._send_queued(attempt)
            self._batcher.start(attempt)
            return (await self._send_batch([attempt]))[0]
        finally:
            self._batcher.finish(attempt)
            if self._batcher.queue and self._batcher.has_room():
                self._flush_soon()

    async def close(self) -> None:
        self._flush()  # Otherwise a queued call would open a connection afterwards.
        for renewal in self._renewals:
            renewal.cancel()
        if in_flight := [*self._batches, *self._shielded, *self._renewals]:
            await asyncio.wait(in_flight)
        if self._disconnector:
            await self._disconnector.aclose()
        await asyncio.sleep(0)  # Transports release their sockets in the loop's next iteration.

    async def _disconnect_when_closed(self) -> AsyncGenerator[None]:
        """A loop has no shutdown hook, but `asyncio.run` ends by closing suspended generators."""
        try:
            yield
        finally:
            self._disconnector = None
            for endpoint in self._idle:
                self._close_idle(endpoint)

    async def _keep_idle(self, endpoint: Endpoint, connection: _Connection) -> None:
        connection[0].has_news = False
        self._idle[endpoint].append((connection, time.time()))
        if not self._disconnector:
            self._disconnector = self._disconnect_when_closed()
            await anext(self._disconnector)

    async def _send_queued(self, attempt: Attempt) -> Reply:
        if self._batcher.has_room():
            self._flush_soon()
        elif not self._queue_timer:
            self._queue_timer = self.loop.call_later(self._batcher.queue_time(attempt), self._flush)
        mailbox: asyncio.Future[Reply] = self.loop.create_future()
        self._batcher.queue[attempt] = mailbox
        try:
            return await mailbox
        except asyncio.CancelledError:
            if attempt not in self._batcher.queue:
                self._cancel_abandoned_batches()
            raise

    def _flush_soon(self) -> None:
        """Sends the queue once the tasks that are ready to run have added their calls."""
        if not self._is_flush_due:
            self._is_flush_due = True
            self.loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Sends the queue. A batch has its own task, so that it outlives a cancelled caller."""
        self._is_flush_due = False
        if self._queue_timer:
            self._queue_timer.cancel()
            self._queue_timer = None
        while self._batcher.queue:
            leader, mailbox = next(iter(self._batcher.queue.items()))
            batch = {leader: mailbox, **self._batcher.start(leader)}
            task = self.loop.create_task(self._deliver(batch))
            self._batches[task] = list(batch.values())
            task.add_done_callback(self._batches.pop)

    async def _deliver(self, batch: dict[Attempt, asyncio.Future[Reply]]) -> None:
        attempts = list(batch)
        replies: list[Reply] = [AttemptFailed(InterruptedError(), sent=True)] * len(batch)
        try:
            replies = await self._send_batch(attempts)
        finally:
            for mailbox, reply in zip(batch.values(), replies, strict=True):
                if not mailbox.done():
                    mailbox.set_result(reply)

    def _cancel_abandoned_batches(self) -> None:
        for task, mailboxes in self._batches.items():
            if not task.cancelling() and all(mailbox.done() for mailbox in reversed(mailboxes)):
                task.cancel()

    async def _send_batch(self, attempts: list[Attempt]) -> list[Reply]:
        merged = merge(attempts)
        slot = self._limits.slot_for(merged)
        try:
            await self.run(slot.acquire())
            responses = split(attempts, await self._exchange(merged, slot))
            slot.record_responses(responses)
            return [*responses]
        except (AttemptFailed, ProtocolError) as failure:
            slot.record_failure(failure)
            return [failure] * len(attempts)
        finally:
            slot.release()

    async def _exchange(self, attempt: Attempt, slot: Slot) -> Response:
        endpoint = attempt.endpoint
        max_idle_time = attempt.request.max_idle_time
        pooled = self._take_idle(endpoint, max_idle_time) if max_idle_time else None
        connection = pooled
        response = None
        try:
            if connection is None:
                connect_deadline = attempt.connect_deadline()
                async with self._timeout_with_grace(connect_deadline):
                    connection = await self._connect(endpoint, connect_deadline)
                enable_keepalive(connection[1].get_extra_info("socket"))
            reader, writer, peer = connection
            slot.record_connection()
            writer.write(endpoint.encode(attempt.request, attempt.deadline))
            response = await self._receive(reader, attempt)
            if response.closes_in_outage():
                endpoint.address_order.leave(peer)
                self._close_idle(endpoint)
            return response
        except OSError as error:
            if connection:
                endpoint.address_order.leave(connection[2])
            if pooled:  # The others may lead to the same node, and would each fail a call.
                self._close_idle(endpoint)
            raise AttemptFailed(error, sent=connection is not None) from error
        finally:
            idle = self._idle[endpoint]
            if connection and response and response.keep_alive and len(idle) < MAX_CONNECTIONS:
                await self._keep_idle(endpoint, connection)
            elif connection:
                connection[1].transport.abort()

    async def _receive(self, reader: asyncio.StreamReader, attempt: Attempt) -> Response:
        """Times out by failing the reader, which costs much less than `asyncio.timeout`."""

        def expire() -> None:
            reader.set_exception(TimeoutError())

        timer = _GraceTimer(self.loop, attempt.deadline + attempt.request.wait_left(), expire)
        should_hang_up = attempt.should_hang_up
        watcher = self.loop.create_task(_watch(should_hang_up, expire)) if should_hang_up else None
        try:
            parser = ResponseParser(attempt.endpoint)
            while (response := parser.feed(await reader.read(READ_SIZE))) is None:
                pass
            return response
        finally:
            timer.cancel()
            if watcher:
                watcher.cancel()

    async def _connect(self, endpoint: Endpoint, deadline: float) -> _Connection:
        tls = endpoint.tls_context()
        addresses = await asyncio.wrap_future(resolve(endpoint.host, endpoint.port))
        connection, peer = await self._connect_to_any(endpoint.address_order, addresses, deadline)
        reader = _Reader()
        try:
            transport, protocol = await self.loop.create_connection(
                lambda: asyncio.StreamReaderProtocol(reader),
                sock=connection,
                ssl=tls,
                server_hostname=endpoint.server_name if tls else None,
            )
        except BaseException:
            endpoint.address_order.leave(peer)
            raise
        return reader, asyncio.StreamWriter(transport, protocol, reader, self.loop), peer

    async def _connect_to_any(
        self, order: AddressOrder, addresses: list[Address], deadline: float
    ) -> tuple[socket.socket, Peer]:
        """Tries the addresses in turn. A silent one leaves half of the time for the others."""
        *others, last = order.sort(addresses)
        for address in others:
            with suppress(OSError):
                async with self._timeout_with_grace(halfway_to(deadline)):
                    return await self._connect_to(address)
            order.leave(address[4])
        return await self._connect_to(last)

    async def _connect_to(self, address: Address) -> tuple[socket.socket, Peer]:
        family, kind, protocol, _, target = address
        connection = socket.socket(family, kind, protocol)
        try:
            connection.setblocking(False)
            await self.loop.sock_connect(connection, target)
            return connection, target
        except BaseException:
            connection.close()
            raise

    @asynccontextmanager
    async def _timeout_with_grace(self, deadline: float) -> AsyncIterator[None]:
        async with asyncio.timeout(None) as timeout:
            timer = _GraceTimer(self.loop, deadline, lambda: timeout.reschedule(self.loop.time()))
            try:
                yield
            finally:
                timer.cancel()

    def _take_idle(self, endpoint: Endpoint, max_idle_time: float) -> _Connection | None:
        idle = self._idle[endpoint]
        while idle:
            (reader, writer, peer), idle_since = idle.pop()
            is_recent = 0 <= time.time() - idle_since < max_idle_time
            has_ended = reader.at_eof() or reader.exception() or writer.is_closing()
            if is_recent and not has_ended and not reader.has_news:
                return reader, writer, peer
            writer.transport.abort()
        return None

    def _close_idle(self, endpoint: Endpoint) -> None:
        idle = self._idle[endpoint]
        while idle:
            (_, writer, _), _ = idle.pop()
            writer.transport.abort()


async def _watch(should_hang_up: Callable[[], bool], hang_up: Callable[[], None]) -> None:
    """Ends a waiter's attempt early if it should hang up."""
    while True:
        await asyncio.sleep(WATCH_INTERVAL)
        if should_hang_up():
            return hang_up()
