"""The ways of giving up that are particular to Python. The conformance table has `Task.cancel`."""

import asyncio
import signal
import threading
from collections.abc import AsyncGenerator

import anyio
import pytest
from starlette.responses import StreamingResponse
from starlette.types import Message
from support import TIMEOUT, Cluster, eventually, listen, relay

from distributed_rate_limiter import AsyncClient, Client


def cost_and_permits(cluster: Cluster, key: str) -> list[int]:
    with Client(cluster.endpoints, timeout=TIMEOUT) as client:
        return [limit.used for limit in client.usage("streams", key)]


@pytest.mark.parametrize(("ending", "cost"), [("settle", 7), ("cancel", 0), ("leave", 100)])
def test_a_cancel_scope_does_not_stop_clean_up(
    cluster: Cluster, key: str, ending: str, cost: int
) -> None:
    async def main() -> None:
        async with AsyncClient(cluster.endpoints, timeout=TIMEOUT) as client:
            with anyio.CancelScope() as scope:
                async with client.reserve("streams", key, cost=100, ttl=3600) as reservation:
                    try:
                        scope.cancel()
                        await anyio.sleep_forever()
                    finally:
                        if ending == "settle":
                            await reservation.settle(7)
                        elif ending == "cancel":
                            await reservation.cancel()
            assert scope.cancelled_caught

    asyncio.run(main())
    assert cost_and_permits(cluster, key) == [cost, 0]


def test_a_reservation_in_a_cancelled_scope_is_returned(cluster: Cluster, key: str) -> None:
    async def main() -> None:
        async with AsyncClient(cluster.endpoints, timeout=TIMEOUT) as client:
            with anyio.move_on_after(0) as scope:
                await client.reserve("streams", key, cost=100, ttl=3600)
            assert scope.cancelled_caught

    asyncio.run(main())
    assert cost_and_permits(cluster, key) == [0, 0]


def test_clean_up_outlives_the_event_loop(cluster: Cluster, key: str) -> None:
    client = AsyncClient(cluster.endpoints, timeout=TIMEOUT)

    async def main() -> None:
        reservation = await client.reserve("streams", key, cost=100, ttl=3600)
        # Settling now has to connect, which takes longer than the loop runs.
        await client._transport().close()
        with anyio.move_on_after(0):
            await reservation.settle(7)

    asyncio.run(main())
    eventually(lambda: cost_and_permits(cluster, key) == [7, 0])


def test_an_interrupted_blocking_reservation_is_returned(cluster: Cluster, key: str) -> None:
    """Task queues enforce their time limits like this."""
    main_thread = threading.get_ident()
    interrupted = threading.Event()

    def interrupt(*_: object) -> None:
        interrupted.set()
        raise RuntimeError("out of time")

    def signal_before_the_first_response(request: bytes) -> bool:
        if not interrupted.is_set():
            signal.pthread_kill(main_thread, signal.SIGUSR1)
        return True

    previous = signal.signal(signal.SIGUSR1, interrupt)
    with (
        listen(relay(cluster.endpoints[0], signal_before_the_first_response)) as url,
        Client(url, timeout=TIMEOUT) as client,
        pytest.raises(RuntimeError, match="out of time"),
    ):
        client.reserve("streams", key, cost=100, ttl=3600)
    signal.signal(signal.SIGUSR1, previous)
    assert cost_and_permits(cluster, key) == [0, 0]


@pytest.mark.parametrize("nested", [False, True])
def test_an_abandoned_generator_settles(cluster: Cluster, key: str, nested: bool) -> None:
    """The caller stops reading and hangs up, so the generator is suspended at its `yield`."""

    async def main(client: AsyncClient) -> None:
        stalled = asyncio.Event()

        async def chunks() -> AsyncGenerator[str]:
            async with client.reserve("streams", key, cost=100, ttl=3600) as reservation:
                try:
                    yield "chunk"
                finally:
                    await reservation.settle(7)

        async def send(message: Message) -> None:
            if message["type"] == "http.response.body":
                stalled.set()
                await anyio.sleep_forever()

        async def receive() -> Message:
            await stalled.wait()
            return {"type": "http.disconnect"}

        # These references keep the garbage collector from closing the generators.
        inner = chunks()
        body = (chunk async for chunk in inner) if nested else inner
        async with client:
            await StreamingResponse(body)({"type": "http"}, receive, send)
            await asyncio.to_thread(eventually, lambda: cost_and_permits(cluster, key) == [7, 0])

    asyncio.run(main(AsyncClient(cluster.endpoints, timeout=TIMEOUT)))


def test_a_cancelled_task_still_enters_the_block(cluster: Cluster, key: str) -> None:
    async def main() -> None:
        async with AsyncClient(cluster.endpoints, timeout=TIMEOUT) as client:
            reservation = await client.reserve("streams", key, cost=100, ttl=3600)
            with anyio.CancelScope() as scope:
                scope.cancel()
                async with reservation:
                    try:
                        await anyio.sleep_forever()
                    finally:
                        await reservation.settle(7)

    asyncio.run(main())
    assert cost_and_permits(cluster, key) == [7, 0]
