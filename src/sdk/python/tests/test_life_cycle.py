"""A client outlives its host's shutdown hooks and event loops."""

import asyncio
import gc
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient
from support import TIMEOUT, Cluster, Connect, eventually

import distributed_rate_limiter as drl
from distributed_rate_limiter.fastapi import RateLimit, ResponseMiddleware


@pytest.fixture
def app(cluster: Cluster, key: str) -> FastAPI:
    limiter = drl.AsyncClient(cluster.endpoints, timeout=TIMEOUT)

    @asynccontextmanager
    async def lifespan(_: FastAPI) -> AsyncIterator[None]:
        yield
        await limiter.aclose()

    app = FastAPI(lifespan=lifespan)
    app.add_middleware(ResponseMiddleware)
    limit = RateLimit(limiter, drl.Rule("three", key=lambda _: key))

    @app.get("/", dependencies=[Depends(limit)])
    async def work() -> None:
        async with limiter.reserve("one-at-a-time", key, max_wait=TIMEOUT):
            pass

    return app


def test_a_host_may_run_the_lifespan_around_each_request(app: FastAPI) -> None:
    for status in (200, 200, 200, 429):
        with TestClient(app) as host:
            assert host.get("/").status_code == status


def test_an_event_loop_that_ends_leaves_no_connection_open(app: FastAPI) -> None:
    host = TestClient(app)  # Without `with`, each request gets a new loop, and no lifespan.
    assert [host.get("/").status_code for _ in range(4)] == [200, 200, 200, 429]
    gc.collect()  # An open socket would cause a ResourceWarning, which is an error here.


def test_closing_does_not_make_each_request_wait_for_a_hung_node(connect: Connect) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as hung,
        patch("distributed_rate_limiter._balancer._probe") as probe,
    ):
        client = connect([f"http://127.0.0.1:{hung.getsockname()[1]}"], timeout=0.05)

        def fails_at_once() -> bool:
            with pytest.raises(drl.UnavailableError) as error:
                client.check("load", "key")
            client.close()
            return "fail at once" in str(error.value)

        eventually(fails_at_once)
        # The new call has restarted the probes, and closing has stopped them again.
        eventually(lambda: len(probe.call_args_list) >= 2)
        assert all(stop.is_set() for (_, _, stop), _ in probe.call_args_list)


@pytest.mark.parametrize("looks_in_block", [True, False])
def test_a_holder_that_blocks_the_event_loop_sees_its_loss(
    cluster: Cluster, key: str, looks_in_block: bool
) -> None:
    async def main() -> None:
        reported = asyncio.Queue[drl.RateLimiterError]()
        async with (
            drl.AsyncClient(cluster.endpoints, timeout=TIMEOUT) as client,
            client.reserve("streams", key, ttl=0.2, on_renewal_error=reported.put_nowait) as job,
        ):
            time.sleep(0.2)  # noqa: ASYNC251
            if looks_in_block:
                loss = job.renewal_error
                assert loss is await asyncio.wait_for(reported.get(), TIMEOUT)
        assert isinstance(job.renewal_error, drl.UnknownReservationError)

    asyncio.run(main())
