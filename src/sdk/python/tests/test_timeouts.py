"""Every step of a call lies within its timeout, and a step that hangs leaves time for others."""

import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from typing import Any
from unittest.mock import patch
from urllib.parse import urlsplit

import pytest
from support import TIMEOUT, Cluster, Connect, eventually, listen, read_message

from distributed_rate_limiter import Client, ProtocolError, UnavailableError

SHORT = 0.4
CUT_OFF = b"HTTP/1.1 503 \r\nConnection: close\r\nContent-Length: 0\r\n\r\n"


class NameServer:
    """Knows the `addresses` of some names, and is silent about all others until the test ends."""

    def __init__(self) -> None:
        self.addresses: dict[str, list[tuple[str, int]]] = {}
        self.unanswered: list[str] = []
        self.gave_up = threading.Event()
        self._getaddrinfo = socket.getaddrinfo

    def getaddrinfo(self, host: str, *args: Any, **kwargs: Any) -> Any:
        if not host.endswith(".test"):
            return self._getaddrinfo(host, *args, **kwargs)
        if host in self.addresses:
            tcp = (socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "")
            return [(*tcp, address) for address in self.addresses[host]]
        self.unanswered.append(host)
        self.gave_up.wait(TIMEOUT)
        self.gave_up.set()
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    names = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", names.getaddrinfo)
    yield names
    names.gave_up.set()


@pytest.fixture
def black_hole() -> Iterator[tuple[str, int]]:
    """An address that ignores attempts to connect, because its listener's queue is full."""
    with ExitStack() as stack:
        address = stack.enter_context(
            socket.create_server(("127.0.0.1", 0), backlog=0)
        ).getsockname()
        with suppress(TimeoutError):
            while True:
                stack.enter_context(socket.create_connection(address, timeout=0.1))
        yield address


def succeeds_in_time(connect: Connect, urls: list[str], call: Callable[[Client], object]) -> None:
    """Makes a new client's first call, at its first URL. A busy machine may need several tries."""

    def succeeds() -> bool:
        with suppress(UnavailableError), patch("random.randrange", return_value=0):
            call(connect(urls, timeout=SHORT))
            return True
        return False

    eventually(succeeds)


def test_calls_outlive_no_timeout_and_share_a_silent_lookup(
    connect: Connect, names: NameServer, key: str
) -> None:
    for _ in range(3):
        with pytest.raises(UnavailableError) as failure:
            connect([f"http://{key}.test"], timeout=0.1).check("api", key)
        assert not names.gave_up.is_set()
        assert not failure.value.may_have_counted
    eventually(lambda: names.unanswered)
    assert len(names.unanswered) == 1


@pytest.mark.parametrize("method", ["check", "charge"])
def test_a_silent_lookup_leaves_time_for_another_endpoint(
    connect: Connect, names: NameServer, cluster: Cluster, key: str, method: str
) -> None:
    urls = [f"http://{key}.test", cluster.endpoints[0]]
    succeeds_in_time(connect, urls, lambda client: getattr(client, method)("load", key))
    assert not names.gave_up.is_set()


def test_a_silent_address_leaves_time_for_the_next(
    connect: Connect, names: NameServer, black_hole: tuple[str, int], cluster: Cluster, key: str
) -> None:
    node = ("127.0.0.1", urlsplit(cluster.endpoints[0]).port or 0)
    names.addresses["nodes.test"] = [("127.0.0.1", 1), black_hole, node]
    succeeds_in_time(connect, ["http://nodes.test"], lambda client: client.check("load", key))


@pytest.mark.parametrize("fault", ["frozen", "cut off"])
def test_a_name_leads_past_failed_nodes_that_accept_connections(
    connect: Connect, names: NameServer, cluster: Cluster, key: str, fault: str
) -> None:
    def fail(connection: socket.socket) -> None:
        while read_message(connection):
            if fault == "cut off":
                connection.sendall(CUT_OFF)

    with listen(fail) as first, listen(fail) as second:
        urls = [first, second, cluster.endpoints[0]]
        names.addresses["nodes.test"] = [("127.0.0.1", urlsplit(url).port or 0) for url in urls]
        client = connect(["http://nodes.test"], timeout=SHORT, on_unavailable="deny")
        eventually(lambda: client.check("load", key).allowed)


@pytest.mark.parametrize(
    ("body", "expected"), [(b"{}", 5), (b'{"source":"degraded"}', 3), (b'[{"status":503}]', 3)]
)
def test_only_a_close_that_reports_an_outage_leaves_the_node(
    connect: Connect, names: NameServer, cluster: Cluster, body: bytes, expected: int
) -> None:
    requests = []
    pooled = threading.Barrier(2)

    def serve(connection: socket.socket) -> None:
        while request := read_message(connection):
            requests.append(request)
            header = b"Connection: close\r\n"
            if len(requests) <= pooled.parties:
                pooled.wait(TIMEOUT)
                header = b""
            head = b"HTTP/1.1 200 \r\n%bContent-Length: %d\r\n\r\n" % (header, len(body))
            connection.sendall(head + body)

    def call(_: int) -> None:
        with suppress(ProtocolError):
            client.usage("load", "k")

    with listen(serve) as first, ThreadPoolExecutor() as threads:
        urls = [first, cluster.endpoints[0]]
        names.addresses["nodes.test"] = [("127.0.0.1", urlsplit(url).port or 0) for url in urls]
        client = connect(["http://nodes.test"], token=cluster.admin_token)
        list(threads.map(call, range(pooled.parties)))
        for index in range(3):
            call(index)
    assert len(requests) == expected


def test_a_frozen_address_leaves_time_for_the_next(
    connect: Connect, names: NameServer, cluster: Cluster, key: str
) -> None:
    node = ("127.0.0.1", urlsplit(cluster.endpoints[0]).port or 0)

    def check_twice(client: Client) -> None:
        with suppress(UnavailableError):  # The client has yet to see the addresses.
            client.check("load", key)
        client.check("load", key)

    any_port = ("127.0.0.1", 0)
    with socket.create_server(any_port) as first, socket.create_server(any_port) as second:
        names.addresses["nodes.test"] = [first.getsockname(), second.getsockname(), node]
        succeeds_in_time(connect, ["http://nodes.test"], check_twice)


def test_a_name_of_one_node_gets_all_of_the_time(connect: Connect) -> None:
    requests: list[bytes] = []

    def record(connection: socket.socket) -> None:
        requests.append(read_message(connection))
        connection.sendall(b"not HTTP")

    with listen(record) as url:
        # A node gets at most 60 s, and would get 40 s of half of this timeout.
        client = connect([url.replace("127.0.0.1", "localhost")], timeout=100)
        for _ in range(2):
            with pytest.raises(ProtocolError):
                client.check("p", "k")
            assert b"timeout_ms=60000" in requests[-1]


@pytest.mark.parametrize(
    "call",
    ["Client(URL, **OPTIONS).check('p', 'k')", "run(AsyncClient(URL, **OPTIONS).check('p', 'k'))"],
)
def test_a_silent_lookup_lets_the_process_exit(call: str) -> None:
    program = f"""
import socket, threading
from asyncio import run
from distributed_rate_limiter import AsyncClient, Client
socket.getaddrinfo = lambda *args, **kwargs: threading.Event().wait()
URL, OPTIONS = "http://silent.test", dict(timeout=0.1, on_unavailable="deny")
{call}
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=TIMEOUT)


@pytest.mark.parametrize(
    ("scheme", "start"),
    [
        ("https", b"\x16\x03\x03\x3f\xff"),  # The header of a long record of the handshake.
        ("http", b"HTTP/1.1 200 OK\r\nServer: "),
        ("http", b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n"),
    ],
    ids=["handshake", "head", "body"],
)
def test_a_response_that_trickles_times_out(connect: Connect, scheme: str, start: bytes) -> None:
    finished = threading.Event()

    def trickle(connection: socket.socket) -> None:
        if scheme == "http":
            read_message(connection)
        connection.sendall(start)
        for _ in range(int(TIMEOUT / 0.01)):
            connection.sendall(b"x")
            time.sleep(0.01)
        finished.set()

    with listen(trickle) as url, pytest.raises(UnavailableError):
        connect([url.replace("http", scheme)], timeout=0.1).check("p", "k")
    assert not finished.is_set()


def test_a_request_that_trickles_times_out() -> None:
    sent = bytearray()

    class Congested(socket.socket):
        """Like an `SSLSocket`, it applies its timeout to each part of `sendall`."""

        def send(self, data: Any, flags: int = 0) -> int:
            time.sleep(0.01)
            sent.append(data[0])
            return 1

        def sendall(self, data: Any, flags: int = 0) -> None:
            while data:
                data = data[self.send(data) :]

    with (
        patch("distributed_rate_limiter._sync_transport._connect", lambda *_: (Congested(), ())),
        Client("http://node", timeout=0.1) as client,
        pytest.raises(UnavailableError),
    ):
        client.check("p", "the-last-bytes")
    assert b"the-last-bytes" not in sent
