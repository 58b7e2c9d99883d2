#!/usr/bin/env python3
"""Tests an SDK's application with callers that hang up, and with nodes that stop.

Usage: acceptance.py COMMAND [ARGUMENT...]. README.md specifies the application.
"""

import asyncio
import collections
import contextlib
import json
import os
import random
import secrets
import signal
import sys
import time

from cluster import START_TIMEOUT_S, free_port, run_cluster
from proxy import HANG_TIMEOUT_S, ExpectationError, Message, Proxy, connect, send

# With the reservations that are repeated in order to be cancelled, these are fewer than the 192
# checks that a fresh node never sheds.
STREAMING_CALLERS = 120
LOAD_CALLERS = 8
WARNING_INTERVAL_S = 60
# With a longer window, each grant would wait for a sync, which can outlast the short timeout.
POLICIES = """
[policy.three-fail-open]
limit = "3/min"
on_failure = "allow"

[policy.streams]
limits = ["1000000/hour", "1000 concurrent"]
"""


def expect(condition, message):
    if not condition:
        raise ExpectationError(message)


async def eventually(assertion, *arguments, timeout_s=HANG_TIMEOUT_S):
    """Repeats an assertion until it holds."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            return await assertion(*arguments)
        except ExpectationError, ConnectionRefusedError:
            if time.monotonic() > deadline:
                raise
        await asyncio.sleep(0.05)


class Application:
    def __init__(self, port):
        self.url = f"http://127.0.0.1:{port}"
        self._output = []

    async def get(self, target):
        """Returns the status of the response."""
        async with asyncio.timeout(HANG_TIMEOUT_S):
            response = await send(self.url, Message.get(target))
        return response.status

    async def record(self, stream):
        async for line in stream:
            self._output.append(line.decode())

    def lines(self, containing=""):
        return [line for line in self._output if containing in line]


@contextlib.asynccontextmanager
async def run_application(command, endpoints, timeout_ms=HANG_TIMEOUT_S * 1000):
    port = free_port()
    environment = {
        **os.environ,
        "PORT": str(port),
        "RATELIMIT_ENDPOINTS": ",".join(endpoints),
        "TIMEOUT_MS": str(timeout_ms),
    }
    process = await asyncio.create_subprocess_exec(
        *command,
        env=environment,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        start_new_session=True,
    )
    application = Application(port)
    recorder = asyncio.create_task(application.record(process.stdout))
    try:
        await eventually(application.get, "/ready", timeout_s=START_TIMEOUT_S)
        yield application
    except Exception as error:
        error.add_note("The application's last output:\n" + "".join(application.lines()[-40:]))
        raise
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
        await recorder


async def stream_and_hang_up(application, chunks):
    """Reads some chunks and hangs up. With none, `reserve` is likely to be still in flight."""
    await asyncio.sleep(random.uniform(0, 1))
    reader, writer = await connect(application.url)
    with contextlib.closing(writer):
        writer.write(Message.get("/stream?key=tenant").encode())
        for _ in range(chunks):
            await reader.readuntil(b"chunk\n")
        await asyncio.sleep(random.uniform(0, 0.02 if chunks else 0.005))


async def expect_settled(application, node, chunks_read):
    response = await send(node, Message.get("/v1/keys/streams/tenant"))
    expect(response.status == 200, f"cannot read the usage: {response.body}")
    recorded, held = (limit["used"] for limit in json.loads(response.body)["limits"])
    costs = [int(line.split()[-1]) for line in application.lines("real cost ")]
    readers = sum(chunks > 0 for chunks in chunks_read)

    expect(held == 0, f"{held} permits are still held")
    expect(len(costs) >= readers, f"only {len(costs)} of {readers} streams have ended")
    expect(recorded == sum(costs), f"the real cost is {sum(costs)}, but {recorded} was recorded")
    expect(recorded >= sum(chunks_read), "callers have read more chunks than were recorded")


async def test_hang_ups(command, cluster):
    nodes = cluster["endpoints"]
    chunks_read = [caller % 4 for caller in range(STREAMING_CALLERS)]
    async with run_application(command, nodes) as application:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            await asyncio.gather(*(stream_and_hang_up(application, n) for n in chunks_read))
        await eventually(expect_settled, application, nodes[0], chunks_read)


def fresh_target():
    """Returns a limited target for which no denial can be cached."""
    return f"/limited?key=secret-{secrets.token_hex(8)}"


async def generate_load(application, statuses):
    while True:
        statuses.append(await application.get(fresh_target()))
        await asyncio.sleep(0.05)


async def expect_limited(application):
    target = fresh_target()
    statuses = [await application.get(target) for _ in range(4)]
    expect(statuses == [200, 200, 200, 429], f"a limit of three resulted in {statuses}")


async def expect_no_waiting(application, proxy):
    """Watches a few probes, which serve as the clock.

    A request that waited for a node would show up at the proxy. One that waited for a probe or a
    timeout would last about as long as a probe, so that ten in a row could not fit between two.
    """
    checks = len(proxy.requests(kind="check"))
    answered_per_probe = collections.Counter()
    async with asyncio.timeout(HANG_TIMEOUT_S):
        # Of three intervals between probes, the second is watched from start to end.
        while len(answered_per_probe) < 3:
            status = await application.get(fresh_target())
            expect(status == 200, f"a request got {status} instead of failing open")
            expect(len(proxy.requests(kind="check")) == checks, "checks still go to stopped nodes")
            probes = len(proxy.requests(kind="probe", endpoint=0))
            answered_per_probe[probes] += 1
            await asyncio.sleep(0.01)
    expect(max(answered_per_probe.values()) >= 10, "requests wait for probes or timeouts")


async def expect_logged(application, message):
    expect(application.lines(message), f"`{message}` was not logged")


def signal_nodes(cluster, number):
    for pid in cluster["pids"]:
        os.kill(pid, number)


async def test_stopped_nodes(command, cluster):
    # This proxy has no fault. It makes one node look like three, and counts their requests.
    proxy = Proxy(cluster["endpoints"] * 3)
    await proxy.start()
    messages = ("rate limiter check failed", "rate limiter recovered")
    statuses = []

    async with (
        run_application(command, proxy.endpoints, timeout_ms=1000) as application,
        asyncio.TaskGroup() as tasks,
    ):
        started = time.monotonic()
        await eventually(expect_limited, application)
        load = [
            tasks.create_task(generate_load(application, statuses)) for _ in range(LOAD_CALLERS)
        ]
        await eventually(expect_limited, application)

        signal_nodes(cluster, signal.SIGSTOP)
        await eventually(expect_no_waiting, application, proxy)
        expect(set(statuses) == {200}, f"requests got {set(statuses)} instead of failing open")

        signal_nodes(cluster, signal.SIGCONT)
        await eventually(expect_limited, application)
        for message in messages:
            await eventually(expect_logged, application, message)
        for task in load:
            task.cancel()

        # Exactly one of each, unless the machine is so slow that the next warning is due.
        allowed = 1 + (time.monotonic() - started) // WARNING_INTERVAL_S
        for message in messages:
            lines = application.lines(message)
            expect(len(lines) <= allowed, f"`{message}` was logged {len(lines)} times")
            expect("secret" not in "".join(lines), "a key was logged")


def main():
    command = sys.argv[1:]
    if not command:
        sys.exit(__doc__)
    with run_cluster(1, POLICIES) as cluster:
        for test in (test_hang_ups, test_stopped_nodes):
            asyncio.run(test(command, cluster))
            print(f"{test.__name__}: ok", flush=True)


if __name__ == "__main__":
    main()
