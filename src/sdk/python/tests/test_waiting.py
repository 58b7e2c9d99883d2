"""The client's own part in waiting. The conformance table covers the queue at the nodes."""

import asyncio
import resource
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from math import inf

import pytest
from support import TIMEOUT, Cluster, Connect, eventually, listen, relay

import distributed_rate_limiter as drl
from distributed_rate_limiter._wait_queue import MAX_POLLS


def stays_at_the_node(request: bytes) -> bool:
    return b"wait_ms" in request and b"wait_ms=0" not in request


def test_a_fifth_waiter_is_held_back_but_other_calls_are_not(
    connect: Connect, cluster: Cluster, key: str
) -> None:
    held = []
    release = threading.Event()

    def hold(request: bytes) -> bool:
        if stays_at_the_node(request) and key.encode() in request:
            held.append(request)
            release.wait(TIMEOUT)
        return True

    with listen(relay(cluster.endpoints[0], hold)) as url, ThreadPoolExecutor(8) as pool:
        client = connect([url], on_unavailable="allow")
        calls = [pool.submit(client.wait, "load", key, max_wait=inf) for _ in range(8)]
        eventually(lambda: len(held) >= 4)

        assert client.reserve("load", key, max_wait=0.05).result.decisions[0].has_counts
        assert client.check("load", key).has_counts
        assert client.wait("load", "another key", max_wait=0).has_counts
        assert len(held) == 4

        release.set()
        assert all(call.result() for call in calls)
        assert len(held) == 8


def test_waiters_for_many_keys_leave_files_for_other_calls(
    connect: Connect, cluster: Cluster, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (6, 6))
    held = []
    release = threading.Event()

    def hold(request: bytes) -> bool:
        if stays_at_the_node(request):
            held.append(request)
            release.wait(TIMEOUT)
        return True

    with listen(relay(cluster.endpoints[0], hold)) as url, ThreadPoolExecutor(8) as pool:
        client = connect([url], on_unavailable="allow")
        calls = [pool.submit(client.wait, "load", f"{key}{n}", max_wait=inf) for n in range(8)]
        eventually(lambda: len(held) >= 3)

        assert client.wait("five", key, cost=5, max_wait=inf).has_counts
        with pytest.raises(drl.RateLimitExceededError) as denial:
            client.wait("five", key, max_wait=0.05)
        assert denial.value.result.decisions[0].source == "owner"
        for _ in range(2):  # The second has room only after a while.
            assert client.reserve("inline", key, limit="1/300ms", max_wait=inf).result
        assert client.check("load", key).has_counts
        assert len(held) == 3

        release.set()
        assert all(call.result() for call in calls)


def test_more_tasks_wait_than_the_client_has_connections_and_polls_for(
    cluster: Cluster, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    connections = 20
    monkeypatch.setattr("distributed_rate_limiter._wait_queue.MAX_CONNECTIONS", connections)
    task_count = connections + 2 * MAX_POLLS

    async def main() -> None:
        token = cluster.admin_token
        async with drl.AsyncClient(
            cluster.endpoints, token=token, timeout=TIMEOUT, on_unavailable="allow"
        ) as client:
            await client.pause("load", key, 3600)
            tasks = []
            for site in range(task_count):
                checks = [("load", key, 1), ("one-per-second", f"{key}-{site}", 1)]
                tasks.append(asyncio.create_task(client.wait_all(checks, max_wait=inf)))
            await asyncio.sleep(0)

            assert (await client.wait("five", key, max_wait=inf)).has_counts
            assert not any(task.done() for task in tasks)

            await client.unblock("load", key)
            results = await asyncio.gather(*tasks)
            assert all(each.has_counts for result in results for each in result.decisions)

    asyncio.run(main())


def test_a_waiter_probes_its_connection(
    connect: Connect, cluster: Cluster, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = []
    monkeypatch.setattr(socket.socket, "setsockopt", lambda _, *option: options.append(option))
    assert connect(cluster.endpoints).wait("load", key, max_wait=0)
    assert (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1) in options


def test_cancelled_waiters_undo_only_what_was_sent(cluster: Cluster, key: str) -> None:
    granted = []
    repeated = []
    release = threading.Event()

    def hold(request: bytes) -> bool:
        if b"wait_ms=0 " in request:
            repeated.append(request)
        elif b"wait_ms" in request:
            granted.append(request)
            release.wait(TIMEOUT)
        return True

    async def main(url: str) -> None:
        async with drl.AsyncClient(url, timeout=TIMEOUT) as client:

            async def reserve() -> None:
                await client.reserve("streams", key, max_wait=3600)

            tasks = [asyncio.create_task(reserve()) for _ in range(1000)]
            await asyncio.to_thread(eventually, lambda: len(granted) >= 4)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            assert client._core.wait_queues.get().is_empty()
        release.set()

        assert len(granted) == len(repeated) == 4
        async with drl.AsyncClient(url, timeout=TIMEOUT) as client:
            assert [usage.used for usage in (await client.usage("streams", key)).limits] == [0, 0]
            assert await client.reserve("streams", key, max_wait=0)

    with listen(relay(cluster.endpoints[0], hold)) as url:
        asyncio.run(main(url))


def test_a_pause_without_an_admin_token_is_capped(
    connect: Connect, cluster: Cluster, key: str
) -> None:
    client = connect(cluster.endpoints)
    key += "/../?&"
    assert client.pause("upstream", key, 7200) == 3600
    assert client.check("upstream", key).source == "blocked"
    with pytest.raises(drl.UnauthorizedError, match="max_pause"):
        client.pause("load", key, 1)


def test_a_grant_that_expired_on_its_way_is_lost_at_once(
    connect: Connect, cluster: Cluster, client: drl.Client, key: str
) -> None:
    def hold_until_expired(request: bytes) -> bool:
        if b"wait_ms" in request:
            eventually(lambda: client.usage("streams", key).limits[1].used == 0)
        return True

    with listen(relay(cluster.endpoints[0], hold_until_expired)) as url:
        reservation = connect([url]).reserve("streams", key, ttl=0.2, max_wait=inf)
        assert isinstance(reservation.renewal_error, drl.UnknownReservationError)


def test_a_waiter_ends_at_its_deadline_when_all_nodes_are_frozen(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("distributed_rate_limiter._balancer.PROBE_PAUSE", 0.05)
    monkeypatch.setattr("distributed_rate_limiter._balancer.PROBE_TIMEOUT", 0.05)
    with ThreadPoolExecutor() as pool, socket.create_server(("127.0.0.1", 0)) as frozen:
        client = connect([f"http://127.0.0.1:{frozen.getsockname()[1]}"], timeout=1)
        call = pool.submit(client.wait, "load", "key", max_wait=2)
        assert isinstance(call.exception(TIMEOUT), drl.UnavailableError)


def test_closing_ends_the_waiters_that_are_held_back_too(cluster: Cluster, key: str) -> None:
    async def main() -> None:
        async with drl.AsyncClient(cluster.endpoints, timeout=TIMEOUT) as client:
            await client.pause("upstream", key, 3600)
            calls = [client.wait("upstream", key, max_wait=inf) for _ in range(10)]
            tasks = [asyncio.create_task(call) for call in calls]
            await asyncio.sleep(0)
            await client.aclose()

            for index, task in enumerate(tasks):
                with pytest.raises(drl.RateLimiterError, match="closed") as error:
                    task.result()
                assert error.value.may_have_counted == (index < 4)

    asyncio.run(main())


def test_closing_ends_a_waiter_during_an_outage(connect: Connect) -> None:
    connections: list[socket.socket] = []
    with listen(connections.append) as url, ThreadPoolExecutor() as pool:
        client = connect([url], on_unavailable="allow")
        call = pool.submit(client.wait, "load", "key", max_wait=inf)
        eventually(lambda: len(connections) >= 4)
        client.close()
        with pytest.raises(drl.RateLimiterError, match="client was closed"):
            call.result(TIMEOUT)
