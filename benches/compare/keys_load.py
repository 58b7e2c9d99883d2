"""The checks that `tools/bench keys` sends, and the counts that they must leave behind.

Unlike loadgen.rs, these generators remember what happened to each key, and go on after errors.
"""

import gc
import json
import multiprocessing
import random
import re
import select
import selectors
import signal
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Optional

from harness import BenchError, connect_tcp

CHECKS_PER_SECOND = 200
# A node works on this many checks of a Redis connection at once.
PIPELINE = 1024
FILL_CONNECTIONS = 6
# Longer than any timeout that a node accepts.
PATIENCE_SECONDS = 70
# No failover is quicker, so a check that took less was not sent to a second owner.
FAILOVER_SECONDS = 0.1

FILL_COMMAND = b"RATELIMIT load key-%d\r\n"
# The code of an error, or whether the check was denied, the limit and the remaining permits.
FILL_REPLY = re.compile(rb"\n-(\w+)|\n\*5\r\n:(\d)\r\n:(\d+)\r\n:(\d+)")
UNCOUNTED_FILL_ERRORS = {"OVERLOADED", "NEWKEYREFUSED", "UNAVAILABLE"}
CONTENT_LENGTH = re.compile(rb"content-length: *(\d+)", re.IGNORECASE)


@dataclass
class Check:
    key: int
    due: float
    latency: Optional[float] = None
    failure: Optional[str] = None
    granted: bool = False
    may_have_counted: bool = False

    def fail(self, reason, may_have_counted):
        self.latency = time.monotonic() - self.due
        self.failure = reason
        self.may_have_counted = may_have_counted

    def answer(self, body):
        if "allowed" not in body:
            self.fail(body["code"], body.get("may_have_counted", True))
        elif body.get("source") == "degraded":
            self.fail("degraded", may_have_counted=True)
        else:
            self.latency = time.monotonic() - self.due
            self.granted = body["allowed"]


class Ledger:
    """The permits of each key, besides the one that the fill has given to all."""

    def __init__(self):
        self.granted = Counter()
        self.uncertain = Counter()

    def record(self, check):
        may_have_been_resent = check.latency > FAILOVER_SECONDS
        self.granted[check.key] += check.granted
        self.uncertain[check.key] += check.may_have_counted + may_have_been_resent

    def judge(self, key, used):
        least = 1 + self.granted[key]
        if used < least:
            return "too low"
        if used > least + self.uncertain[key]:
            return "too high"
        return "right"


def fill(addresses, keys, ledger):
    """Takes a permit for every key over the Redis protocol, and returns the errors on the way."""
    batches = (range(keys)[first : first + PIPELINE] for first in range(0, keys, PIPELINE))
    # Threads can share the iterator of a list, but not a generator.
    remaining = iter(list(batches))

    def work(index):
        errors = Counter()
        pipeline = Pipeline(addresses[index % len(addresses)])
        for batch in remaining:
            errors += fill_batch(pipeline, batch, ledger)
        return errors

    with ThreadPoolExecutor(FILL_CONNECTIONS) as pool:
        try:
            return sum(pool.map(work, range(FILL_CONNECTIONS)), Counter())
        finally:
            # Leave the threads nothing to do after an error or an interrupt.
            list(remaining)


def fill_batch(pipeline, keys, ledger):
    """Repeats the check of each key until it is granted."""
    errors = Counter()
    deadline = time.monotonic() + PATIENCE_SECONDS
    while time.monotonic() < deadline:
        failed = []
        for key, (error, denied, limit, remaining) in zip(keys, pipeline.check(keys)):
            if denied != b"0":
                reason = error.decode() or "denied"
                errors[reason] += 1
                failed.append(key)
                if reason not in UNCOUNTED_FILL_ERRORS:
                    ledger.uncertain[key] += 1
            elif int(limit) - int(remaining) > 1:
                # The check was sent again, by us or by a node whose peer has failed over.
                errors["counted twice"] += 1
                ledger.uncertain[key] += 1
        if not failed:
            return errors
        keys = failed
        time.sleep(0.05)
    raise BenchError(f"the fill makes no progress: {dict(errors)}")


class Pipeline:
    """A Redis connection that sends many checks at once, and reconnects when it must."""

    def __init__(self, address):
        self.address = address
        self.connection = None

    def check(self, keys):
        """Returns the groups of FILL_REPLY for each key."""
        try:
            self.connection = self.connection or connect_tcp(self.address, PATIENCE_SECONDS)
            self.connection.sendall(FILL_COMMAND * len(keys) % tuple(keys))
            replies = b"\n"
            # A decision has six lines, and an error has one.
            while replies.count(b"\r\n") + 5 * replies.count(b"\n-") < 6 * len(keys):
                replies += receive(self.connection)
            return FILL_REPLY.findall(replies)
        except OSError as error:
            self.connection = None
            return [(type(error).__name__.encode(), b"", b"", b"")] * len(keys)


def receive(connection):
    data = connection.recv(65536)
    if not data:
        raise ConnectionResetError("the node closed the connection")
    return data


class Load:
    """Runs an OpenLoop in its own process, where it never waits for the harness's interpreter."""

    def __init__(self, address, keys):
        self.pipe, other_end = multiprocessing.Pipe()
        self.process = multiprocessing.get_context("fork").Process(
            target=lambda: OpenLoop(address, keys, other_end).run()
        )
        self.process.start()
        other_end.close()

    def collect(self, is_last):
        """Returns the checks that were due since the last call, once they have all ended."""
        self.pipe.send(is_last)
        if not self.pipe.poll(PATIENCE_SECONDS):
            raise BenchError(f"a check got no response within {PATIENCE_SECONDS} s")
        return self.pipe.recv()

    def close(self):
        self.process.kill()
        self.process.join()


class OpenLoop:
    """Sends HTTP checks on a schedule, and opens another connection whenever all are busy."""

    def __init__(self, address, keys, pipe):
        self.address = address
        self.keys = keys
        self.pipe = pipe
        self.idle = []
        self.selector = selectors.EpollSelector()

    def run(self):
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        # A collection's pause would count as latency.
        gc.disable()
        due = time.monotonic()
        checks = []
        requested = None
        is_last = False
        while True:
            # epoll alone would round the wait up to a millisecond.
            wait = None if is_last else max(0, due - time.monotonic())
            readable, _, _ = select.select([self.selector, self.pipe], [], [], wait)
            for entry, _ in self.selector.select(0):
                self.read(entry.fileobj, entry.data)
            if not is_last and time.monotonic() >= due:
                checks.append(self.send(due))
                due += 1 / CHECKS_PER_SECOND
            if self.pipe in readable:
                is_last = self.pipe.recv()
                requested = checks
                checks = []
            if requested is not None and all(check.latency for check in reversed(requested)):
                self.pipe.send(requested)
                requested = None

    def send(self, due):
        check = Check(random.randrange(self.keys), due)
        request = b"GET /v1/check/load?key=key-%d HTTP/1.1\r\nHost: %b\r\n\r\n"
        try:
            if self.idle:
                connection = self.idle.pop()
                self.selector.unregister(connection)
            else:
                connection = connect_tcp(self.address, PATIENCE_SECONDS)
            connection.sendall(request % (check.key, self.address.encode()))
            self.selector.register(connection, selectors.EVENT_READ, (check, bytearray()))
        except OSError as error:
            check.fail(type(error).__name__, may_have_counted=False)
        return check

    def read(self, connection, exchange):
        if exchange is None:
            # The node has closed an idle connection.
            self.idle.remove(connection)
            self.disconnect(connection)
            return
        check, response = exchange
        try:
            response += receive(connection)
        except OSError as error:
            check.fail(type(error).__name__, may_have_counted=True)
            self.disconnect(connection)
            return
        head, separator, body = response.partition(b"\r\n\r\n")
        if not separator or len(body) < int(CONTENT_LENGTH.search(head)[1]):
            return
        check.answer(json.loads(body) if body else {"code": "empty response"})
        if b"connection: close" in head.lower():
            self.disconnect(connection)
        else:
            self.selector.modify(connection, selectors.EVENT_READ, None)
            self.idle.append(connection)

    def disconnect(self, connection):
        self.selector.unregister(connection)
        connection.close()
