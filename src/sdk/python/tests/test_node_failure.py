import asyncio
import os
import signal
from collections.abc import Iterator

import pytest
from support import TIMEOUT, Cluster, start_cluster

from distributed_rate_limiter import AsyncClient, Client


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with start_cluster("--nodes", "3") as cluster:
        yield cluster


def test_calls_survive_the_death_of_their_node(
    cluster: Cluster, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("random.randrange", lambda _: 2)
    keys = [f"{key}-{index}" for index in range(20)]

    async def main(blocking: Client) -> None:
        async with AsyncClient(cluster.endpoints, timeout=TIMEOUT) as client:
            reservation = await client.reserve("tokens", key, cost=600)
            assert blocking.check("load", key)
            os.kill(cluster.pids[2], signal.SIGKILL)
            calls = [asyncio.to_thread(blocking.check, "load", key) for key in keys]
            calls += [client.check("load", key) for key in keys]
            assert all(await asyncio.gather(*calls))
            await reservation.settle(10)
            assert blocking.usage("tokens", key)[0].used == 10

    with Client(cluster.endpoints, timeout=TIMEOUT) as blocking:
        asyncio.run(main(blocking))
