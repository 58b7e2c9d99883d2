import asyncio
import secrets
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any, cast

import pytest
from hosts import Store, Stores, start_redis
from support import TIMEOUT, Blocking, Cluster, start_cluster

from distributed_rate_limiter import AsyncClient, Client


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    with start_cluster() as cluster:
        yield cluster


@pytest.fixture
def key() -> str:
    return secrets.token_hex(8)


@pytest.fixture(params=["sync", "async"])
def connect(request: pytest.FixtureRequest) -> Iterator[Callable[..., Client]]:
    """Creates clients. A test that uses this runs with `Client` and with `AsyncClient`."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    clients = []

    def connect(endpoints: list[str], **options: Any) -> Client:
        options.setdefault("timeout", TIMEOUT)
        if request.param == "sync":
            clients.append(Client(endpoints, **options))
        else:
            clients.append(cast(Client, Blocking(AsyncClient(endpoints, **options), loop)))
        return clients[-1]

    yield connect
    for client in clients:
        client.close()
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


@pytest.fixture
def client(connect: Callable[..., Client], cluster: Cluster) -> Client:
    return connect(cluster.endpoints, token=cluster.admin_token)


@pytest.fixture(scope="session")
def stores(cluster: Cluster) -> Iterator[Stores]:
    with start_redis() as path:
        yield Stores(f"redis+unix://{path}", cluster.endpoints[0].replace("http", "drl"))


@pytest.fixture
def store(stores: Stores) -> Iterator[Store]:
    """Our store for the host libraries."""
    with ExitStack() as cleanup:
        yield Store(stores.ours, cleanup)
