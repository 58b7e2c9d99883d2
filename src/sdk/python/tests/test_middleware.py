"""The middleware without a server. Mypy must accept the stubs in place of clients."""

import asyncio
import gc
from http import HTTPStatus
from typing import Any

import flask
import pytest
from fastapi import Depends, FastAPI, WebSocket
from fastapi.testclient import TestClient
from starlette.background import BackgroundTask
from starlette.responses import Response
from starlette.testclient import WebSocketDenialResponse
from support import TIMEOUT, Cluster, eventually, listen, relay
from werkzeug.middleware.proxy_fix import ProxyFix
from werkzeug.test import Client as WsgiTestClient
from werkzeug.test import create_environ

from distributed_rate_limiter import (
    AsyncClient,
    AtomicDecision,
    Check,
    Client,
    Decision,
    DenialCause,
    RateLimitExceededError,
    Rule,
    Verdict,
    asgi,
    wsgi,
)
from distributed_rate_limiter.fastapi import RateLimit, ResponseMiddleware

RULE = Rule("api", key=lambda _: "alice", limit=lambda _: "2/min")


class DenyAll:
    def check_all(self, checks: list[Check]) -> AtomicDecision:
        assert checks == [Check("api", "alice", limit="2/min")]
        denial = Decision("api", False, "owner", limit=2, window=60, retry_after=30)
        return AtomicDecision(False, 30, (denial,))


class AsyncDenyAll:
    async def check_all(self, checks: list[Check]) -> AtomicDecision:
        return DenyAll().check_all(checks)


def asgi_app(name: str, headers: bool = True) -> asgi.App:
    if name == "asgi":
        return asgi.RateLimitMiddleware(FastAPI(), AsyncDenyAll(), [RULE], headers=headers)
    app = FastAPI(dependencies=[Depends(RateLimit(AsyncDenyAll(), RULE, headers=headers))])
    app.add_middleware(ResponseMiddleware)
    app.get("/")(lambda: "hello")

    @app.websocket("/")
    async def accept(websocket: WebSocket) -> None:
        await websocket.accept()

    return app


@pytest.mark.parametrize("headers", [True, False])
@pytest.mark.parametrize("name", ["fastapi", "asgi", "wsgi"])
def test_only_retry_after_remains_without_headers(name: str, headers: bool) -> None:
    response: Any
    if name == "wsgi":
        app = wsgi.RateLimitMiddleware(flask.Response(), DenyAll(), [RULE], headers=headers)
        response = WsgiTestClient(app).get("/")
    else:
        response = TestClient(asgi_app(name, headers)).get("/")
    assert (response.status_code, response.headers["Retry-After"]) == (429, "30")
    assert ("RateLimit" in response.headers) == headers
    assert ("RateLimit-Policy" in response.headers) == headers


@pytest.mark.parametrize("name", ["fastapi", "asgi"])
def test_a_handshake_is_closed_if_the_server_cannot_send_a_response(name: str) -> None:
    async def main() -> None:
        scope = {"type": "websocket", "path": "/", "query_string": b"", "headers": []}
        incoming = asyncio.Queue[asgi.Message]()
        outgoing = asyncio.Queue[asgi.Message]()
        incoming.put_nowait({"type": "websocket.connect"})
        await asgi_app(name)(scope, incoming.get, outgoing.put)
        assert outgoing.get_nowait()["type"] == "websocket.close"

    asyncio.run(main())


@pytest.mark.parametrize("rule", [Rule("api", cost=-1), Rule("api", key=lambda _: "\ud800")])
def test_an_invalid_cost_or_key_is_a_bad_request(rule: Rule) -> None:
    with Client("http://node", on_unavailable="allow") as client:
        app = wsgi.RateLimitMiddleware(flask.Response(), client, [rule])
        response = WsgiTestClient(app).get("/", environ_base={"REMOTE_ADDR": "192.0.2.1"})
        assert response.status_code == 400


@pytest.mark.parametrize("placeholder", ["", "<local>", "localhost"])
def test_a_unix_socket_needs_the_forwarded_address(placeholder: str, cluster: Cluster) -> None:
    environ = {"REMOTE_ADDR": placeholder, "HTTP_X_FORWARDED_FOR": "192.0.2.1"}
    with Client(cluster.endpoints, timeout=TIMEOUT, on_unavailable="allow") as client:
        app = wsgi.RateLimitMiddleware(flask.Response(), client, [Rule("load")])
        with pytest.raises(RuntimeError, match="'load' limits by address"):
            WsgiTestClient(app).get("/", environ_base=environ)
        assert WsgiTestClient(ProxyFix(app)).get("/", environ_base=environ).status_code == 200


def test_a_400_says_what_to_send() -> None:
    assert b"Send the API key" in Verdict(HTTPStatus.BAD_REQUEST, {}, (Check("api", ""),)).problem()


def message_for(cause: DenialCause, wait: float) -> str:
    denial = Decision("api", False, "owner", retry_after=wait, cause=cause)
    result = AtomicDecision(False, wait, (denial,))
    return Verdict(HTTPStatus.TOO_MANY_REQUESTS, {}, (Check("api", "alice"),), result).message


@pytest.mark.parametrize(
    ("wait", "expected"),
    [
        (0.001, "1 second"),
        (1.001, "2 seconds"),
        (119, "119 seconds"),
        (120, "2 minutes"),
        (130, "3 minutes"),
        (3630, "about 60 minutes"),
        (7199, "120 minutes"),
        (87120, "about 24 hours"),
        (87300, "25 hours"),
        (7140, "119 minutes"),
        (7200, "2 hours"),
        (47 * 3600, "47 hours"),
        (48 * 3600, "2 days"),
        (49 * 3600, "3 days"),
    ],
)
def test_the_retry_time_is_rounded_up(wait: float, expected: str) -> None:
    assert message_for(DenialCause("pause"), wait) == f"Access is paused. Retry in {expected}."


def test_an_unknown_cause_is_a_block() -> None:
    assert message_for(DenialCause("embargo"), 5) == "Access is blocked. Retry in 5 seconds."


@pytest.mark.parametrize("name", ["fastapi", "wsgi"])
def test_a_block_hides_the_permits_of_an_outer_layer(cluster: Cluster, key: str, name: str) -> None:
    outer = Rule("five", key=lambda _: key)
    inner = Rule("three", key=lambda _: "abuser")
    if name == "wsgi":
        with Client(cluster.endpoints, timeout=TIMEOUT) as client:
            route = wsgi.RateLimitMiddleware(flask.Response(), client, [inner])
            site = wsgi.RateLimitMiddleware(route, client, [outer])
            usages = WsgiTestClient(site).get("/").headers.getlist("RateLimit")
    else:
        limiter = AsyncClient(cluster.endpoints, timeout=TIMEOUT)
        app = FastAPI(dependencies=[Depends(RateLimit(limiter, inner))])
        app.add_middleware(asgi.RateLimitMiddleware, limiter, [outer])
        app.get("/")(lambda: "hello")
        with TestClient(app) as http:
            usages = http.get("/").headers.get_list("RateLimit")
            assert http.portal
            http.portal.call(limiter.aclose)
    assert usages == ['"three";r=0;t=60;a=0;w=60']


class AllowAll:
    def check_all(self, checks: list[Check]) -> AtomicDecision:
        return AtomicDecision(True, 0, (Decision("api", True, "unlimited"),))


def test_only_skip_exempts_a_request() -> None:
    def status(skip: Any) -> int:
        rule = Rule("api", key=lambda _: None, skip=skip)
        app = wsgi.RateLimitMiddleware(flask.Response(), AllowAll(), [rule])
        return WsgiTestClient(app).get("/").status_code

    assert [status(None), status(lambda _: False), status(lambda _: True)] == [400, 400, 200]
    with pytest.raises(TypeError, match="the result of skip"):
        status(lambda environ: environ["PATH_INFO"].isdigit)


def denial() -> RateLimitExceededError:
    return RateLimitExceededError(DenyAll().check_all([Check("api", "alice", limit="2/min")]))


@pytest.mark.parametrize("headers", [True, False])
def test_a_wsgi_applications_denial_is_answered_until_it_responds(headers: bool) -> None:
    def function(environ: Any, start_response: Any) -> Any:
        if environ["PATH_INFO"] == "/late":
            start_response("200 OK", [])
        raise denial()

    def generator(environ: Any, start_response: Any) -> Any:
        yield function(environ, start_response)

    for app in (function, generator):
        http = WsgiTestClient(wsgi.RateLimitMiddleware(app, AllowAll(), [RULE], headers=headers))
        response = http.get("/")
        assert (response.status_code, response.headers["Retry-After"]) == (429, "30")
        assert ("RateLimit" in response.headers) == headers
        with pytest.raises(RateLimitExceededError):
            http.get("/late")


def app_that_raises(error: Exception) -> FastAPI:
    def fail() -> None:
        raise error

    app = FastAPI()
    app.add_middleware(ResponseMiddleware)
    app.get("/")(fail)
    app.get("/late")(lambda: Response(background=BackgroundTask(fail)))
    app.websocket("/", dependencies=[Depends(fail)])(fail)
    return app


def test_a_denial_is_answered_in_a_handshake_but_not_after_the_response() -> None:
    http = TestClient(app_that_raises(denial()))
    with pytest.raises(WebSocketDenialResponse) as rejected, http.websocket_connect("/"):
        pass
    assert rejected.value.status_code == 429
    with pytest.raises(RateLimitExceededError):
        http.get("/late")


def test_a_task_groups_denial_is_answered_unless_it_would_hide_a_bug() -> None:
    assert TestClient(app_that_raises(ExceptionGroup("", [denial()]))).get("/").status_code == 429
    with pytest.raises(ExceptionGroup):
        TestClient(app_that_raises(ExceptionGroup("", [denial(), KeyError()]))).get("/")


def test_the_applications_own_exception_handler_goes_first() -> None:
    app = app_that_raises(denial())
    app.add_exception_handler(RateLimitExceededError, lambda *_: Response(status_code=402))
    assert TestClient(app).get("/").status_code == 402


def test_the_dependency_asks_for_its_middleware() -> None:
    app = FastAPI(dependencies=[Depends(RateLimit(AsyncDenyAll(), RULE))])
    app.get("/")(lambda: "hello")
    with pytest.raises(RuntimeError, match=r"app.add_middleware\(ResponseMiddleware\)"):
        TestClient(app).get("/")


def test_a_body_that_is_never_closed_releases_its_permit(cluster: Cluster, key: str) -> None:
    with Client(cluster.endpoints, timeout=TIMEOUT) as client:
        app = wsgi.RateLimitMiddleware(flask.Response(), client, [Rule("llm", lambda _: key)])
        body = app(create_environ(), lambda *_: print)
        assert client.usage("llm", key).limits[-1].used == 1
        del body
        gc.collect()
        eventually(lambda: client.usage("llm", key).limits[-1].used == 0)


EVENTS = ["check", "handler", "response.start", "response.body", "settle"]


@pytest.mark.parametrize("cancel_at", EVENTS)
@pytest.mark.parametrize("fail_at", [None, "handler", "response.start", "response.body"])
def test_no_order_of_cancellation_and_failure_leaks_a_permit(
    cluster: Cluster, key: str, cancel_at: str, fail_at: str | None
) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()

        def on_node_response(message: bytes) -> bool:
            path = message.split()[1].partition(b"?")[0].decode()
            if path.endswith(f"/{cancel_at}"):
                loop.call_soon_threadsafe(request.cancel)
            return True

        async def reach(event: str) -> None:
            if event == cancel_at:
                request.cancel()
            if event == fail_at:
                raise OSError
            await asyncio.sleep(0)

        async def handler(scope: asgi.Scope, receive: asgi.Receive, send: asgi.Send) -> None:
            await reach("handler")
            await Response()(scope, receive, send)

        async def send(message: asgi.Message) -> None:
            await reach(message["type"].removeprefix("http."))

        with listen(relay(cluster.endpoints[0], on_node_response)) as url:
            async with AsyncClient(url, timeout=TIMEOUT) as client:
                app = asgi.RateLimitMiddleware(handler, client, [Rule("streams", lambda _: key)])
                incoming = asyncio.Queue[asgi.Message]()
                request = asyncio.create_task(app({"type": "http"}, incoming.get, send))
                [outcome] = await asyncio.gather(request, return_exceptions=True)
                assert isinstance(outcome, asyncio.CancelledError | OSError)

    asyncio.run(main())
    with Client(cluster.endpoints, timeout=TIMEOUT) as client:
        requests, permits = client.usage("streams", key).limits
    handler_ran = cancel_at != "check"
    assert (requests.used, permits.used) == (int(handler_ran), 0)
