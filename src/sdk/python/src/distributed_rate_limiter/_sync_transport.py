"""Runs operations with blocking I/O, in the calling threads."""

import socket
import ssl
import threading
import time
from collections import defaultdict, deque
from concurrent import futures
from contextlib import suppress

from ._batch import WATCH_INTERVAL, Attempt, Batcher, halfway_to, merge, split
from ._connection_limit import MAX_CONNECTIONS, ConnectionLimits, Slot
from ._errors import ProtocolError
from ._http import (
    READ_SIZE,
    AttemptFailed,
    Blame,
    Endpoint,
    Response,
    ResponseParser,
)
from ._keepalive import enable_keepalive
from ._operation import Operation, Reply, Turn, abandon
from ._resolver import Address, AddressOrder, Peer, resolve

type _Connection = tuple[socket.socket, Peer]


class _Mailbox:
    """Where a queued thread sleeps until it has a reply, or must lead the next batch."""

    def __init__(self) -> None:
        self.reply: Reply | None = None
        self._signal = threading.Lock()  # Much cheaper than an Event.
        self._signal.acquire()

    def wake(self) -> None:
        with suppress(RuntimeError):  # Already woken.
            self._signal.release()

    def sleep(self, timeout: float) -> bool:
        return timeout > 0 and self._signal.acquire(timeout=timeout)


class SyncTransport:
    def __init__(self) -> None:
        self._idle = defaultdict[Endpoint, deque[tuple[_Connection, float]]](deque)
        self._limits = ConnectionLimits()
        self._batcher = Batcher[_Mailbox]()
        self._lock = threading.Lock()

    def __del__(self) -> None:
        self.close()

    def run[T](self, operation: Operation[T]) -> T:
        reply: Reply | None = None
        while True:
            try:
                step = operation.send(reply)
            except StopIteration as stop:
                result: T = stop.value
                return result
            try:
                if isinstance(step, Attempt):
                    reply = self.send(step)
                elif isinstance(step, Turn):
                    futures.wait([step.ready], timeout=step.deadline - time.monotonic())
                else:
                    time.sleep(step)
            except BaseException:  # From a signal handler, for example.
                abandon(operation)
                raise

    def send(self, attempt: Attempt) -> Reply:
        # A finalizer or a signal handler may settle while its thread holds the lock.
        if not attempt.request.batch_size or attempt.request.settlement:
            return self._send_batch([attempt])[0]
        mailbox = _Mailbox()
        try:
            followers = self._wait_to_lead(attempt, mailbox)
            if followers is None:
                return _follow(attempt, mailbox)
            return self._lead(attempt, followers)
        finally:
            with self._lock:
                self._batcher.finish(attempt)
                if self._batcher.has_room():
                    self._wake_next_leader()

    def close(self) -> None:
        for endpoint in list(self._idle):
            self._close_idle(endpoint)

    def _wait_to_lead(self, attempt: Attempt, mailbox: _Mailbox) -> dict[Attempt, _Mailbox] | None:
        """Returns the followers of `attempt`, or None if another thread has taken it along."""
        with self._lock:
            if self._batcher.is_idle():
                return self._start(attempt)
            leads_next = self._batcher.has_room() and not self._batcher.queue
            queue_time = self._batcher.queue_time(attempt)
            self._batcher.queue[attempt] = mailbox
        if leads_next:
            time.sleep(0)  # Releases the GIL, so that threads that are ready can add their calls.
        else:
            mailbox.sleep(queue_time)
        with self._lock:
            return self._start(attempt) if attempt in self._batcher.queue else None

    def _start(self, leader: Attempt) -> dict[Attempt, _Mailbox]:
        followers = self._batcher.start(leader)
        self._wake_next_leader()  # For those that could not travel with this one.
        return followers

    def _wake_next_leader(self) -> None:
        if self._batcher.queue:
            next(iter(self._batcher.queue.values())).wake()

    def _lead(self, leader: Attempt, followers: dict[Attempt, _Mailbox]) -> Reply:
        replies: list[Reply] = []
        try:
            replies = self._send_batch([leader, *followers])
            return replies[0]
        finally:
            for index, mailbox in enumerate(followers.values(), 1):
                mailbox.reply = (
                    replies[index] if replies else AttemptFailed(InterruptedError(), sent=True)
                )
                mailbox.wake()

    def _send_batch(self, attempts: list[Attempt]) -> list[Reply]:
        merged = merge(attempts)
        slot = self._limits.slot_for(merged)
        try:
            self.run(slot.acquire())
            responses = split(attempts, self._exchange(merged, slot))
            slot.record_responses(responses)
            return [*responses]
        except (AttemptFailed, ProtocolError) as failure:
            slot.record_failure(failure)
            return [failure] * len(attempts)
        finally:
            slot.release()

    def _exchange(self, attempt: Attempt, slot: Slot) -> Response:
        endpoint = attempt.endpoint
        deadline = attempt.deadline
        try:
            max_idle_time = attempt.request.max_idle_time
            pooled = self._take_idle(endpoint, max_idle_time) if max_idle_time else None
            connection, peer = pooled or _connect(endpoint, attempt.connect_deadline())
        except OSError as error:
            raise AttemptFailed(error, sent=False) from error
        slot.record_connection()
        response_deadline = deadline + attempt.request.wait_left()
        response = None
        try:
            # If the peer has hung up, reading may reveal why: a rejected certificate, for example.
            with suppress(ConnectionError, ssl.SSLEOFError):
                _send(connection, endpoint.encode(attempt.request, deadline), deadline)
            parser = ResponseParser(endpoint)
            while response is None:
                response = parser.feed(_receive(connection, attempt, response_deadline))
            if response.closes_in_outage():
                endpoint.address_order.leave(peer)
                self._close_idle(endpoint)
            return response
        except OSError as error:
            endpoint.address_order.leave(peer)
            if pooled:  # The others may lead to the same node, and would each fail a call.
                self._close_idle(endpoint)
            raise AttemptFailed(error, sent=True) from error
        finally:
            idle = self._idle[endpoint]
            if response and response.keep_alive and len(idle) < MAX_CONNECTIONS:
                idle.append(((connection, peer), time.time()))
            else:
                connection.close()

    def _take_idle(self, endpoint: Endpoint, max_idle_time: float) -> _Connection | None:
        while True:
            try:
                (connection, peer), idle_since = self._idle[endpoint].pop()
            except IndexError:
                return None
            if 0 <= time.time() - idle_since < max_idle_time and _is_open(connection):
                return connection, peer
            connection.close()

    def _close_idle(self, endpoint: Endpoint) -> None:
        # This must not read: after a fork, the parent is still using these connections.
        with suppress(IndexError):
            while True:
                (connection, _), _ = self._idle[endpoint].pop()
                connection.close()


def _follow(attempt: Attempt, mailbox: _Mailbox) -> Reply:
    """Waits for the reply to an attempt that another thread is sending."""
    while mailbox.reply is None and mailbox.sleep(attempt.deadline - time.monotonic()):
        pass
    if mailbox.reply is not None:
        return mailbox.reply
    timeout = AttemptFailed(TimeoutError(), sent=True)
    timeout.blame = Blame.NOBODY  # The leader records the fate of the batch.
    return timeout


def _connect(endpoint: Endpoint, deadline: float) -> _Connection:
    tls = endpoint.tls_context()
    addresses = resolve(endpoint.host, endpoint.port).result(deadline - time.monotonic())
    connection, peer = _connect_to_any(endpoint.address_order, addresses, deadline)
    try:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        enable_keepalive(connection)
        if tls:
            connection.settimeout(_time_left(deadline))
            return tls.wrap_socket(connection, server_hostname=endpoint.server_name), peer
        return connection, peer
    except BaseException:
        endpoint.address_order.leave(peer)
        connection.close()
        raise


def _connect_to_any(order: AddressOrder, addresses: list[Address], deadline: float) -> _Connection:
    """Tries the addresses in turn. A silent one leaves half of the time for the others."""
    *others, last = order.sort(addresses)
    for address in others:
        with suppress(OSError):
            return _connect_to(address, halfway_to(deadline))
        order.leave(address[4])
    return _connect_to(last, deadline)


def _connect_to(address: Address, deadline: float) -> _Connection:
    family, kind, protocol, _, target = address
    connection = socket.socket(family, kind, protocol)
    try:
        connection.settimeout(_time_left(deadline))
        connection.connect(target)
        return connection, target
    except BaseException:
        connection.close()
        raise


def _send(connection: socket.socket, data: bytes, deadline: float) -> None:
    """With TLS, `sendall` would give each part of the data the whole timeout."""
    while data:
        connection.settimeout(_time_left(deadline))
        data = data[connection.send(data) :]


def _receive(connection: socket.socket, attempt: Attempt, deadline: float) -> bytes:
    while attempt.should_hang_up and _time_left(deadline) > WATCH_INTERVAL:
        connection.settimeout(WATCH_INTERVAL)
        try:
            return connection.recv(READ_SIZE)
        except TimeoutError:
            if attempt.should_hang_up():
                raise
    connection.settimeout(_time_left(deadline))
    return connection.recv(READ_SIZE)


def _is_open(idle: socket.socket) -> bool:
    """A request on a connection that the node has closed would look as if it may have counted."""
    try:
        idle.setblocking(False)
        idle.recv(1)
    except OSError as error:
        return isinstance(error, BlockingIOError | ssl.SSLWantReadError)
    return False


def _time_left(deadline: float) -> float:
    if (seconds := deadline - time.monotonic()) <= 0:
        raise TimeoutError("timed out")
    return seconds
