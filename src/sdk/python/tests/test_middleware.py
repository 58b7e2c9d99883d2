"""The options of the middleware, with stubs that mypy must accept in place of clients."""

import asyncio
from typing import Any

import flask
import pytest
from fastapi import Depends, FastAPI, WebSocket
from fastapi.testclient import TestClient
from werkzeug.test import Client as WsgiTestClient

from distributed_rate_limiter import AtomicDecision, Check, Client, Decision, Rule, asgi, wsgi
from distributed_rate_limiter.fastapi import RateLimit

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
        assert WsgiTestClient(app).get("/").status_code == 400
