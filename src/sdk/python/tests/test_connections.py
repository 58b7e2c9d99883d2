"""How a client shares a bounded number of connections."""

import asyncio
import socket
import ssl
import threading
from collections import Counter
from typing import Any
from unittest.mock import Mock

import httpx2
import pytest
from fastapi import FastAPI
from support import BURST, TIMEOUT, Cluster, Connect, listen, relay

from distributed_rate_limiter import AsyncClient, Rule, UnauthorizedError, asgi
from distributed_rate_limiter._async_transport import AsyncTransport


def test_a_flood_under_a_concurrency_limit_shares_connections(cluster: Cluster, key: str) -> None:
    connections: set[threading.Thread] = set()  # The relay has a thread for each.

    def record(request: bytes) -> bool:
        connections.add(threading.current_thread())
        return True

    async def flood(url: str) -> Counter[int]:
        async with AsyncClient(url, timeout=TIMEOUT, on_unavailable="allow") as client:
            rule = Rule("llm", lambda _: key, cost=100)
            app = FastAPI()
            app.get("/")(lambda: "hello")
            app.add_middleware(asgi.RateLimitMiddleware, client, [rule])
            async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app)) as http:
                responses = await asyncio.gather(*(http.get("http://app/") for _ in range(BURST)))
        return Counter(response.status_code for response in responses)

    with listen(relay(cluster.endpoints[0], record)) as url:
        statuses = asyncio.run(flood(url))
    assert statuses.keys() == {200, 429}
    assert statuses[200] <= 10
    assert len(connections) <= 12


def test_waiters_open_their_connections_a_few_at_a_time(
    cluster: Cluster, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_connection = AsyncTransport._connect
    opening = [0]

    async def count(*args: Any, **kwargs: Any) -> Any:
        opening.append(opening[-1] + 1)
        connection = await open_connection(*args, **kwargs)
        opening.append(opening[-1] - 1)
        return connection

    async def main() -> None:
        async with AsyncClient(cluster.endpoints, timeout=TIMEOUT) as client:
            calls = (client.wait("load", f"{key}-{n}", max_wait=TIMEOUT) for n in range(BURST))
            await asyncio.gather(*calls)

    monkeypatch.setattr(AsyncTransport, "_connect", count)
    asyncio.run(main())
    assert max(opening) <= 16


def test_a_charge_takes_a_new_connection_after_a_suspension(
    connect: Connect, cluster: Cluster, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the wall clock advances while a machine is suspended."""
    connections: set[threading.Thread] = set()

    def record(request: bytes) -> bool:
        connections.add(threading.current_thread())
        return True

    with listen(relay(cluster.endpoints[0], record)) as url:
        client = connect([url])
        client.charge("tokens", key)
        monkeypatch.setattr("time.time", lambda: 2.0**33)
        client.charge("tokens", key)
    assert len(connections) == 2


@pytest.mark.parametrize("result", [None, "client.pem", FileNotFoundError()])
def test_a_tls_function_without_a_context_sends_nothing_and_never_fails_open(
    connect: Connect, result: object
) -> None:
    tls = Mock(side_effect=[ssl.create_default_context(), result])
    connections: list[socket.socket] = []
    with listen(connections.append) as url:
        client = connect([url.replace("http", "https")], tls=tls, on_unavailable="allow")
        with pytest.raises(UnauthorizedError, match="the tls function"):
            client.check("p", "k")
    assert not connections
