"""The ways of giving up that are particular to Python. The conformance table has `Task.cancel`."""

import asyncio
import signal
import threading
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Annotated, Any

import anyio
import pytest
from fastapi import Depends, FastAPI
from starlette.responses import StreamingResponse
from starlette.types import ASGIApp, Message
from support import TIMEOUT, Cluster, eventually, listen, relay

from distributed_rate_limiter import AsyncClient, Client


def cost_and_permits(cluster: Cluster, key: str) -> list[int]:
    with Client(cluster.endpoints, timeout=TIMEOUT) as client:
        return [limit.used for limit in client.usage("streams", key).limits]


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


async def stall_and_hang_up(app: ASGIApp) -> None:
    """The caller stops reading and hangs up, so the body's generator is suspended at a `yield`."""
    stalled = asyncio.Event()

    async def send(message: Message) -> None:
        if message["type"] == "http.response.body":
            stalled.set()
            await anyio.sleep_forever()

    async def receive() -> Message:
        await stalled.wait()
        return {"type": "http.disconnect"}

    scope = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": []}
    await app(scope, receive, send)


@pytest.mark.parametrize("nested", [False, True])
def test_a_generator_in_aclosing_settles(cluster: Cluster, key: str, nested: bool) -> None:
    client = AsyncClient(cluster.endpoints, timeout=TIMEOUT)
    app = FastAPI()

    async def chunks() -> AsyncGenerator[str]:
        async with client.reserve("streams", key, cost=100, ttl=3600) as reservation:
            try:
                yield "chunk"
            finally:
                await reservation.settle(7)

    async def pass_on(source: AsyncGenerator[str]) -> AsyncGenerator[str]:
        async with aclosing(source):
            async for chunk in source:
                yield chunk

    # These references keep the garbage collector from closing the generators.
    inner = chunks()
    outer = pass_on(inner) if nested else inner

    async def closing_body() -> AsyncGenerator[AsyncGenerator[str]]:
        async with aclosing(outer):
            yield outer

    @app.get("/")
    async def stream(body: Annotated[Any, Depends(closing_body)]) -> StreamingResponse:
        return StreamingResponse(body)

    async def main() -> None:
        async with client:
            await stall_and_hang_up(app)
            assert cost_and_permits(cluster, key) == [7, 0]

    asyncio.run(main())


def test_a_generator_that_nobody_closes_is_not_renewed(cluster: Cluster, key: str) -> None:
    client = AsyncClient(cluster.endpoints, timeout=TIMEOUT)
    errors: list[Exception] = []

    async def chunks() -> AsyncGenerator[str]:
        async with client.reserve("streams", key, cost=100, ttl=3, on_renewal_error=errors.append):
            yield "chunk"

    async def main() -> None:
        async with client, aclosing(chunks()) as body:
            await stall_and_hang_up(StreamingResponse(body))
            await asyncio.to_thread(eventually, lambda: cost_and_permits(cluster, key) == [100, 0])
            assert "aclosing" in str(errors[-1])

    asyncio.run(main())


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
