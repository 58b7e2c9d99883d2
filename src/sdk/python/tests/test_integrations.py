import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPResponse

import pytest
from support import GUNICORN, START_TIMEOUT, UVICORN, Cluster, serve
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

ASGI_SERVER = f"{UVICORN} --log-level error --factory apps:asgi_apps"
WSGI_SERVER = f"{GUNICORN} --log-level error --preload --workers 2 --threads 4 apps:wsgi_apps()"
NATIVE = ["fastapi", "asgi", "wsgi", "drf"]
type Ports = dict[str, list[int]]


@pytest.fixture(scope="module")
def ports(cluster: Cluster) -> Iterator[Ports]:
    """Runs two instances of each application."""
    with ExitStack() as stack:
        asgi, wsgi = (
            [stack.enter_context(serve(command, cluster)) for _ in range(2)]
            for command in (ASGI_SERVER, WSGI_SERVER)
        )
        yield {
            **dict.fromkeys(["fastapi", "asgi", "slowapi"], asgi),
            **dict.fromkeys(["wsgi", "drf", "flask-limiter"], wsgi),
        }


def get(port: int, path: str, user: str) -> HTTPResponse:
    with closing(HTTPConnection("127.0.0.1", port, timeout=START_TIMEOUT)) as connection:
        connection.request("GET", path, headers={"x-user": user})
        response = connection.getresponse()
        response.read()
        return response


def flood(ports: Ports, name: str, user: str) -> tuple[list[HTTPResponse], list[HTTPResponse]]:
    with ThreadPoolExecutor(8) as pool:
        responses = list(pool.map(lambda port: get(port, f"/{name}/", user), ports[name] * 12))
    responses.sort(key=lambda response: response.status)
    assert [response.status for response in responses] == [200] * 5 + [429] * 19
    for response in responses[5:]:
        assert 3000 < int(response.headers["Retry-After"]) < 4000
    return responses[:5], responses[5:]


@pytest.mark.parametrize("name", NATIVE)
def test_exactly_the_limit_passes(ports: Ports, name: str, key: str) -> None:
    allowed, denied = flood(ports, name, key)
    remaining = []
    for response in allowed + denied:
        assert response.headers["RateLimit-Policy"] == '"five";q=5;w=3600, "load";q=1000000000;w=60'
        usages = response.headers["RateLimit"]
        remaining += re.findall(r'^"five";r=(\d);t=\d{4};a=\1;w=\d{4}, "load";r=', usages)
    assert sorted(remaining) == ["0"] * 20 + ["1", "2", "3", "4"]


@pytest.mark.parametrize("name", ["slowapi", "flask-limiter"])
def test_exactly_the_limit_passes_the_storage(ports: Ports, name: str, key: str) -> None:
    flood(ports, name, key)
    headers = get(ports[name][0], f"/{name}/", key * 20).headers  # Too long for a node.
    assert (headers["X-RateLimit-Limit"], headers["X-RateLimit-Remaining"]) == ("5", "4")


@pytest.mark.parametrize("name", NATIVE)
def test_failures_are_not_denials(ports: Ports, name: str, key: str) -> None:
    outage = get(ports[name][0], f"/down/{name}/", key)
    assert (outage.status, outage.headers["Retry-After"]) == (503, "1")
    assert "RateLimit" not in outage.headers
    assert get(ports[name][0], f"/{name}/", "k" * 257).status == 400


@pytest.mark.parametrize("name", ["asgi", "wsgi"])
def test_the_application_sets_the_cost_and_the_response(ports: Ports, name: str, key: str) -> None:
    first, second = (get(port, f"/custom/{name}/", key) for port in ports[name])
    assert (first.status, second.status) == (200, 418)
    assert "Retry-After" in second.headers


@pytest.mark.parametrize("name", ["fastapi", "asgi"])
def test_websocket_handshakes_are_limited(ports: Ports, name: str, key: str) -> None:
    def shake_hands() -> None:
        url = f"ws://127.0.0.1:{ports[name][0]}/websocket/{name}/?{key}"
        with connect(url, open_timeout=START_TIMEOUT, proxy=None) as websocket:
            assert websocket.recv() == "hello"

    shake_hands()
    shake_hands()
    with pytest.raises(InvalidStatus) as rejected:
        shake_hands()
    assert rejected.value.response.status_code == 429
    assert "Retry-After" in rejected.value.response.headers


@pytest.mark.parametrize("name", NATIVE)
def test_a_request_without_a_key_is_told_to_send_one(ports: Ports, name: str) -> None:
    with closing(HTTPConnection("127.0.0.1", ports[name][0], timeout=START_TIMEOUT)) as connection:
        connection.request("GET", f"/{name}/")
        response = connection.getresponse()
        assert response.status == 400
        assert b"Send the API key" in response.read()
