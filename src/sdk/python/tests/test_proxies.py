"""What a proxy or a name server between the client and a node may do."""

import json
import socket
import ssl
import threading
from typing import Any

import pytest
from support import TIMEOUT, Cluster, Connect, listen, read_message

from distributed_rate_limiter._http import Endpoint, ResponseParser

DECISION = {
    "policy": "p",
    "allowed": True,
    "source": "owner",
    "shadow_denied": False,
    "limit": 2,
    "window_ms": 1000,
    "remaining": 1,
    "retry_after_ms": 0,
    "reset_after_ms": 1000,
    "replenish_after_ms": 1000,
}
BODY = json.dumps({"allowed": True, "retry_after_ms": 0, "decisions": [DECISION]}).encode()
GRANT = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(BODY), BODY)
INTERIM = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"


def grant_once(connection: socket.socket) -> None:
    read_message(connection)
    connection.sendall(GRANT)


@pytest.mark.parametrize("size", [1, 30, 10_000])
def test_interim_responses_are_skipped(size: int) -> None:
    parser = ResponseParser(Endpoint("http://node", None, None))
    data = INTERIM + GRANT
    *early, response = (parser.feed(data[at : at + size]) for at in range(0, len(data), size))
    assert not any(early)
    assert response
    assert (response.status, response.body, response.keep_alive) == (200, BODY, True)


def test_the_connection_header_has_no_case() -> None:
    parser = ResponseParser(Endpoint("http://node", None, None))
    response = parser.feed(b"HTTP/1.1 204 No Content\r\nConnection: Close\r\n\r\n")
    assert response
    assert not response.keep_alive


@pytest.mark.parametrize("status", [400, 408])
def test_a_farewell_on_an_idle_connection_is_no_response(connect: Connect, status: int) -> None:
    is_idle = threading.Event()
    has_said_farewell = threading.Event()

    def time_out(connection: socket.socket) -> None:
        grant_once(connection)
        if not has_said_farewell.is_set() and is_idle.wait(TIMEOUT):
            connection.sendall(b"HTTP/1.1 %d Bye\r\nContent-Length: 0\r\n\r\n" % status)
            has_said_farewell.set()

    with listen(time_out) as url, listen(grant_once) as other_url:
        client = connect([url])
        assert client.check("p", "k")
        is_idle.set()
        assert has_said_farewell.wait(TIMEOUT)
        assert connect([other_url]).check("p", "k")  # This lets the event loop read.
        assert client.check("p", "k")


def test_a_name_that_ends_in_a_dot_matches_its_certificate(
    connect: Connect, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(f"{cluster.certs}/../web/node.pem", f"{cluster.certs}/../web/node.key")
    getaddrinfo = socket.getaddrinfo

    def resolve(host: str, *args: Any, **kwargs: Any) -> Any:
        assert host == "localhost."  # The dot keeps the resolver from trying its search domains.
        return getaddrinfo("127.0.0.1", *args, **kwargs)

    def serve(connection: socket.socket) -> None:
        with server.wrap_socket(connection.dup(), server_side=True) as secure:
            grant_once(secure)

    monkeypatch.setattr("socket.getaddrinfo", resolve)
    tls = ssl.create_default_context(cafile=f"{cluster.certs}/ca.pem")
    with listen(serve) as url:
        client = connect([url.replace("http://127.0.0.1", "https://localhost.")], tls=tls)
        assert client.check("p", "k")
