import asyncio
import os
import signal
from collections.abc import Awaitable, Callable, Iterator
from functools import partial

import pytest
from support import TIMEOUT, Cluster, start_cluster

from distributed_rate_limiter import AsyncClient, Client, Decision, UnavailableError


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with start_cluster("--nodes", "3") as cluster:
        yield cluster


async def through_failover[T](call: Callable[..., Awaitable[T]], policy: str, key: str) -> T:
    """Repeats a call while a live node reports that the key has no owner yet, as on a busy machine.

    Any other error is the client's fault.
    """
    async with asyncio.timeout(2 * TIMEOUT):
        while True:
            try:
                return await call(policy, key)
            except UnavailableError as error:
                if error.code not in ("counts-unavailable", "response-lost"):
                    raise


def test_calls_survive_the_death_of_their_node(
    cluster: Cluster, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The clients start at the last node. They may choose again later, among fewer.
    monkeypatch.setattr("random.randrange", lambda count: count - 1)
    keys = [f"{key}-{index}" for index in range(20)]

    async def main(blocking: Client) -> None:
        async def check_in_thread(policy: str, key: str) -> Decision:
            return await asyncio.to_thread(blocking.check, policy, key)

        async with AsyncClient(cluster.endpoints, timeout=TIMEOUT) as client:
            reserve = partial(client.reserve, cost=600, ttl=3600, id=key)
            reservation = await through_failover(reserve, "tokens", key)
            assert await through_failover(check_in_thread, "load", key)

            os.kill(cluster.pids[2], signal.SIGKILL)
            calls = [through_failover(check_in_thread, "load", each) for each in [key, *keys]]
            calls += [through_failover(client.check, "load", each) for each in keys]
            assert all(await asyncio.gather(*calls))

            await reservation.settle(10)
            [usage] = (await through_failover(client.usage, "tokens", key)).limits
            assert usage.used == 10

    with Client(cluster.endpoints, timeout=TIMEOUT) as blocking:
        asyncio.run(main(blocking))
