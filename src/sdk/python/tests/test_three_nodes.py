"""These tests share a cluster, and the last one kills a node."""

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable, Iterator
from functools import partial

import pytest
from support import TIMEOUT, Cluster, start_cluster

from distributed_rate_limiter import AsyncClient, Check, Client, Decision, UnavailableError


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with start_cluster("--nodes", "3") as cluster:
        yield cluster


def test_every_node_reports_the_keys_own_limits(cluster: Cluster, key: str) -> None:
    def assert_policy_header(expected: str) -> None:
        sources = set()
        for endpoint in cluster.endpoints:
            with Client(endpoint, timeout=TIMEOUT) as node:
                checked = node.check_all([Check("plans", key, 0)])
                sources.add(checked.decisions[0].source)
                assert checked.headers()["RateLimit-Policy"] == expected
                with node.reserve("plans", key, cost=1) as reserved:
                    assert reserved.result.headers()["RateLimit-Policy"] == expected
        assert "forwarded" in sources

    with Client(cluster.endpoints, token=cluster.admin_token, timeout=TIMEOUT) as admin:
        admin.set_override("plans", key, tier="pro")
        assert_policy_header('"plans:10/hour";q=10;w=3600, "plans:100/day";q=100;w=86400')
        admin.set_override("plans", key, limits=["20/hour", "70/day"])
        assert_policy_header('"plans:20/hour";q=20;w=3600, "plans:70/day";q=70;w=86400')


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
