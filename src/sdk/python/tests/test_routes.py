"""Responses and concurrency permits, with each integration on a real server."""

import itertools
import json
import re
import socket
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from http.client import HTTPConnection, HTTPMessage, IncompleteRead
from pathlib import Path
from typing import NamedTuple

import pytest
from support import (
    GUNICORN,
    START_TIMEOUT,
    TIMEOUT,
    UVICORN,
    Cluster,
    eventually,
    listen,
    read_message,
    serve,
)

from distributed_rate_limiter import Client

ASGI_SERVER = f"{UVICORN} --log-level critical --lifespan off --factory route_apps:asgi_apps"
WSGI_SERVER = f"{GUNICORN} --log-level critical --threads 8 route_apps:wsgi_apps()"
GEVENT = WSGI_SERVER.replace("--threads 8", "--preload --worker-class gevent")
ALL_APPS = ["fastapi", "asgi", "wsgi", "django", "django-asgi", "drf", "drf-asgi"]


class Answer(NamedTuple):
    status: int
    headers: HTTPMessage
    text: str

    @property
    def detail(self) -> str:
        return str(json.loads(self.text)["detail"])


@dataclass
class Caller:
    """One user of one of the applications in route_apps.py."""

    app: str
    port: int
    key: str
    directory: Path
    cleanup: ExitStack

    def start(
        self, route: str, policies: str, *, cost: int = 1, gate: str = "end"
    ) -> HTTPConnection:
        headers = {
            "x-app": self.app,
            "x-user": self.key,
            "x-policies": policies,
            "x-cost": str(cost),
            "x-gate": str(self.directory / gate),
        }
        connection = HTTPConnection("127.0.0.1", self.port, timeout=START_TIMEOUT)
        self.cleanup.callback(connection.close)
        connection.request("GET", route, headers=headers)
        return connection

    def get(self, route: str, policies: str, *, cost: int = 1, gate: str = "end") -> Answer:
        with closing(self.start(route, policies, cost=cost, gate=gate)) as connection:
            response = connection.getresponse()
            return Answer(response.status, response.headers, response.read().decode())

    def open_gate(self, gate: str = "end") -> None:
        (self.directory / gate).touch()


class Releases:
    """A relay that sees which requests release their permits. It knows a request by its cost."""

    def __init__(self, endpoint: str) -> None:
        self._node = ("127.0.0.1", int(endpoint.rpartition(":")[2]))
        self.unique_costs = itertools.count(10)
        self.costs: set[int] = set()

    def relay(self, client: socket.socket) -> None:
        while request := read_message(client):
            with socket.create_connection(self._node) as node:
                node.sendall(request)
                response = read_message(node)
            head, _, body = request.partition(b"\r\n\r\n")
            # The node refuses to settle a reservation that has expired.
            if b"/settle" in head and response.startswith(b"HTTP/1.1 204"):
                self.costs.update(json.loads(body)["costs"])
            elif b"/v1/settlements" in head and response.startswith(b"HTTP/1.1 200"):
                errors = json.loads(response.partition(b"\r\n\r\n")[2])["results"]
                for settlement, error in zip(json.loads(body)["requests"], errors, strict=True):
                    if error is None:
                        self.costs.update(settlement["costs"])
            client.sendall(response)


@pytest.fixture(scope="module")
def releases(cluster: Cluster) -> Releases:
    return Releases(cluster.endpoints[0])


@pytest.fixture(scope="module")
def ports(cluster: Cluster, releases: Releases) -> Iterator[dict[str, int]]:
    with (
        listen(releases.relay) as url,
        serve(ASGI_SERVER, replace(cluster, endpoints=[url])) as asgi,
        serve(WSGI_SERVER, replace(cluster, endpoints=[url])) as wsgi,
    ):
        yield {
            "fastapi": asgi,
            "asgi": asgi,
            "drf-asgi": asgi,
            "wsgi": wsgi,
            "drf": wsgi,
            "django": wsgi,
            "django-asgi": asgi,
        }


@pytest.fixture(params=["fastapi", "asgi", "wsgi", "drf", "drf-asgi"])
def caller(
    request: pytest.FixtureRequest, ports: dict[str, int], key: str, tmp_path: Path
) -> Iterator[Caller]:
    with ExitStack() as cleanup:
        caller = Caller(request.param, ports[request.param], key, tmp_path, cleanup)
        cleanup.callback(caller.open_gate)
        yield caller


@pytest.fixture(scope="module")
def admin(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints, token=cluster.admin_token, timeout=TIMEOUT) as client:
        yield client


def wait_for_permits(admin: Client, key: str, held: int, policy: str = "llm") -> None:
    eventually(lambda: admin.usage(policy, key).limits[-1].used == held)


def counted_denials(cluster: Cluster, policy: str) -> int:
    with closing(HTTPConnection(cluster.quic[0], timeout=TIMEOUT)) as node:
        node.request("GET", "/metrics")
        metrics = node.getresponse().read().decode()
    counts = re.findall(rf'^ratelimit_denials_total{{.*policy="{policy}".*}} (\d+)', metrics, re.M)
    return sum(map(int, counts))


def test_every_response_has_the_headers_once(caller: Caller) -> None:
    caller.open_gate()
    routes = [("/own", 200), ("/missing", 404), ("/fail", 500), ("/stream", 200), ("/slow", 200)]
    for remaining, (route, status) in zip([4, 3, 2, 1, 0], routes, strict=True):
        answer = caller.get(route, "five")
        assert answer.status == status
        if route == "/fail" and caller.app in ("fastapi", "asgi"):
            continue  # Starlette makes this page outside of all middleware.
        assert answer.headers.get_all("RateLimit-Policy") == ['"five";q=5;w=3600'], route
        assert re.fullmatch(
            rf'"five";r={remaining};t=(\d+);a={remaining};w=\1', answer.headers["RateLimit"]
        )


@pytest.mark.parametrize("caller", ["drf", "drf-asgi"], indirect=True)
def test_an_error_page_from_a_django_middleware_has_the_headers(caller: Caller) -> None:
    answer = caller.get("/timeout", "five")
    assert (answer.status, answer.headers["RateLimit-Policy"]) == (504, '"five";q=5;w=3600')


def test_a_denial_says_which_limit(caller: Caller) -> None:
    assert caller.get("/own", "five", cost=5).status == 200
    rate = caller.get("/own", "five")
    assert rate.status == 429
    expected = r"Rate limit exceeded: 5/hour\. Retry in (about )?\d\d minutes\."
    assert re.fullmatch(expected, rate.detail)
    assert len(rate.headers.get_all("Retry-After", [])) == 1

    assert caller.get("/own", "yearly", cost=3).status == 200
    quota = caller.get("/own", "yearly")
    assert quota.detail.startswith("Rate limit exceeded: 3/calendar-year. Retry in ")


def test_a_blocked_key_is_shown_neither_permits_nor_the_note(caller: Caller, admin: Client) -> None:
    admin.block("five", caller.key, note="fraud")
    caller.cleanup.callback(admin.unblock, "five", caller.key)

    answer = caller.get("/own", "five,yearly")
    assert (answer.status, answer.detail) == (429, "Access is blocked.")
    assert answer.headers.get_all("RateLimit") == ['"five";r=0;t=60;a=0;w=60']
    assert answer.headers["RateLimit-Policy"].startswith('"five";q=0, "yearly";q=3;')
    assert "fraud" not in answer.text
    assert caller.key not in answer.text


def test_a_hook_gets_the_key_and_replaces_the_response(caller: Caller) -> None:
    assert caller.get("/own", "plans", cost=2).status == 200
    answer = caller.get("/own", "five,plans")
    assert answer.status == 402
    assert f"{caller.key} needs more than 2/hour" in answer.text
    for name in ("Retry-After", "RateLimit", "RateLimit-Policy"):
        assert len(answer.headers.get_all(name, [])) == 1


@pytest.mark.parametrize("caller", ALL_APPS, indirect=True)
def test_a_handlers_denial_is_answered(caller: Caller, admin: Client) -> None:
    def get(gate: str) -> Answer:
        return caller.get("/table/plain", "llm", gate=gate)

    caller.open_gate("proceed")
    assert [get("reserve").status for _ in range(3)] == [200] * 3
    denied = get("reserve")
    assert denied.status == 429
    assert denied.detail.startswith("Rate limit exceeded: 3/calendar-year. Retry in ")
    assert re.fullmatch(r'"llm.*, "yearly";r=0;t=(\d+);a=0;w=\1', denied.headers["RateLimit"])
    for name in ("Retry-After", "RateLimit", "RateLimit-Policy"):
        assert len(denied.headers.get_all(name, [])) == 1
    assert admin.usage("llm", caller.key).limits[-1].used == 0

    assert get("blocked").headers.get_all("RateLimit") == ['"three";r=0;t=60;a=0;w=60']
    for outage in (get("degraded"), get("outage")):
        assert (outage.status, "Retry-After" in outage.headers) == (503, True)
    assert get("unknown-policy").status == 500


def test_a_flood_is_denied_and_counted_in_full(caller: Caller, cluster: Cluster) -> None:
    """Both the client and the policy fail open, so a degraded grant would be a fourth 200."""
    before = counted_denials(cluster, "three-fail-open")
    with ThreadPoolExecutor(32) as pool:
        answers = pool.map(lambda _: caller.get("/own", "three-fail-open"), range(103))
        statuses = Counter(answer.status for answer in answers)
    assert statuses == {200: 3, 429: 100}
    assert counted_denials(cluster, "three-fail-open") - before == 100


@pytest.mark.parametrize("cost", [1, 0])
def test_two_streams_run_and_the_third_is_denied(caller: Caller, admin: Client, cost: int) -> None:
    streams = [caller.start("/stream", "five,llm", cost=cost).getresponse() for _ in range(2)]
    assert [stream.readline() for stream in streams] == [b"chunk\n"] * 2
    third = caller.get("/own", "five,llm", cost=cost)
    assert third.status == 429
    assert third.detail == "Rate limit exceeded: 2 concurrent. Retry in 1 second."

    caller.open_gate()
    for stream in streams:
        stream.read()
    wait_for_permits(admin, caller.key, 0)
    assert admin.usage("llm", caller.key).limits[0].used == 2 * cost
    assert admin.usage("five", caller.key).limits[0].used == 2 * cost


STYLES = ["plain", "empty", "sized", "file", "stream"]
ASYNC_STYLES = ["async-plain", "async-stream"]
ENDINGS = ["complete", "handled-error", "unhandled-error", "early-hang-up"]
STREAM_ENDINGS = ["fail", "late-hang-up"]


def end_a_request(
    caller: Caller, admin: Client, releases: Releases, style: str, ending: str
) -> None:
    # If Django notices the hang-up in time, it drops a streaming response without closing it.
    is_streamed = style not in ("plain", "empty")
    may_expire = is_streamed and (caller.app, ending) == ("drf-asgi", "early-hang-up")
    policy = "brief-jobs" if may_expire else "llm"
    cost = 1 if may_expire else next(releases.unique_costs)

    def held() -> int:
        return admin.usage(policy, caller.key).limits[-1].used

    connection = caller.start(f"/table/{style}", policy, cost=cost, gate=ending)
    eventually((caller.directory / "started").exists)
    if ending == "early-hang-up":
        connection.close()
    assert may_expire or held() == 1
    caller.open_gate("proceed")

    if ending in STREAM_ENDINGS:
        with closing(connection), connection.getresponse() as stream:
            assert stream.readline() == b"chunk\n"
            assert held() == 1
            if ending == "fail":
                caller.open_gate(ending)
                with pytest.raises(IncompleteRead):
                    stream.read()
    elif ending != "early-hang-up":
        caller.open_gate(ending)
        response = connection.getresponse()
        response.read()
        assert held() == 0, "the release must come before the last byte"
        assert (response.status < 400) == (ending == "complete")
    if not may_expire:
        eventually(lambda: cost in releases.costs)
    eventually(lambda: held() == 0)


@pytest.mark.parametrize("caller", ALL_APPS, indirect=True)
def test_the_permit_returns_however_a_request_ends(
    caller: Caller, admin: Client, releases: Releases
) -> None:
    def run_cell(style: str, ending: str) -> None:
        name = f"{caller.key}-{style}-{ending}"
        with ExitStack() as cleanup:
            own = replace(caller, key=name, directory=caller.directory / name, cleanup=cleanup)
            own.directory.mkdir()
            cleanup.callback(own.open_gate, "proceed")
            cleanup.callback(own.open_gate, ending)
            end_a_request(own, admin, releases, style, ending)

    cells = {}
    with ThreadPoolExecutor(6) as pool:
        for style in STYLES + (ASYNC_STYLES if caller.app in ("fastapi", "asgi") else []):
            for ending in ENDINGS + (STREAM_ENDINGS if "stream" in style else []):
                cells[style, ending] = pool.submit(run_cell, style, ending)
    assert {cell: error for cell, run in cells.items() if (error := run.exception())} == {}


@pytest.mark.parametrize("caller", ["drf"], indirect=True)
def test_a_greenlet_releases_only_its_own_permit(
    caller: Caller, admin: Client, cluster: Cluster
) -> None:
    with serve(GEVENT, cluster) as caller.port, caller.cleanup:
        for held in (1, 2):
            caller.start("/slow", "llm")
            wait_for_permits(admin, caller.key, held)
        for _ in range(10):
            assert caller.get("/own", "llm").status == 429
        caller.open_gate()
        wait_for_permits(admin, caller.key, 0)


def test_after_a_hang_up_the_handler_keeps_its_permit(caller: Caller, admin: Client) -> None:
    for held in (1, 2):
        with closing(caller.start("/slow", "llm")):
            wait_for_permits(admin, caller.key, held)
    assert caller.get("/own", "llm").status == 429

    caller.open_gate()
    wait_for_permits(admin, caller.key, 0)


@pytest.mark.parametrize("caller", ["fastapi", "asgi"], indirect=True)
def test_a_background_task_holds_no_permit(caller: Caller, admin: Client) -> None:
    assert caller.get("/background", "llm").status == 200
    wait_for_permits(admin, caller.key, 0)


def test_shadow_mode_counts_the_permits_but_denies_nothing(caller: Caller, admin: Client) -> None:
    stream = caller.start("/stream", "five,shadow-jobs").getresponse()
    caller.cleanup.callback(stream.close)
    wait_for_permits(admin, caller.key, 1, "shadow-jobs")
    assert caller.get("/own", "five,shadow-jobs").status == 200
    assert admin.usage("five", caller.key).limits[0].used == 2

    caller.open_gate()
    wait_for_permits(admin, caller.key, 0, "shadow-jobs")
