"""What a handler can do with a request that the middleware has allowed."""

from contextlib import ExitStack
from typing import Any

import flask
import pytest
import werkzeug
from django.http import HttpResponse
from fastapi import BackgroundTasks, Depends, FastAPI, Request
from fastapi.testclient import TestClient
from support import TIMEOUT, Cluster
from test_crowded import django_app

from distributed_rate_limiter import Admitted, AsyncAdmitted, AsyncClient, Client, Rule, asgi, wsgi
from distributed_rate_limiter.fastapi import RateLimit


def used(cluster: Cluster, policy: str, key: str) -> list[int]:
    with Client(cluster.endpoints, timeout=TIMEOUT) as client:
        return [limit.used for limit in client.usage(policy, key).limits]


def test_flask_refunds_a_500_in_its_error_handler(cluster: Cluster, key: str) -> None:
    app = flask.Flask(__name__)
    app.get("/<int:divisor>")(lambda divisor: str(1 / divisor))

    @app.errorhandler(500)
    def refund(error: Exception) -> tuple[str, int]:
        if admitted := Admitted.of(flask.request.environ):
            admitted.refund()
        return "sorry", 500

    with Client(cluster.endpoints, timeout=TIMEOUT) as client:
        limited = wsgi.RateLimitMiddleware(
            app, client, [Rule("three", lambda _: key)], refundable=True
        )
        http = werkzeug.Client(limited)
        statuses = [http.get(f"/{n}", buffered=True).status_code for n in (0, 0, 1, 1, 0, 1, 0)]
    assert statuses == [500, 500, 200, 200, 500, 200, 429]


def test_a_view_refunds_its_throttle(cluster: Cluster, key: str) -> None:
    from rest_framework.views import APIView

    from distributed_rate_limiter.rest_framework import RateLimitThrottle

    def get(_view: object, request: Any) -> Any:
        if admitted := Admitted.of(request.META):
            admitted.refund()
        return HttpResponse()

    with ExitStack() as cleanup:

        class Throttle(RateLimitThrottle):
            client = cleanup.enter_context(Client(cluster.endpoints, timeout=TIMEOUT))
            rules = (Rule("three", lambda _: key),)
            headers = "x-ratelimit"
            refundable = True

        view: Any = type("Home", (APIView,), {"throttle_classes": [Throttle], "get": get})
        response = werkzeug.Client(django_app(view.as_view(), cleanup)).get("/", buffered=True)
    assert response.headers["X-RateLimit-Remaining"] == "2"
    assert used(cluster, "three", key) == [0]


def test_work_keeps_the_permits_of_every_wsgi_layer(cluster: Cluster, key: str) -> None:
    releases = []

    def app(environ: Any, start_response: Any) -> Any:
        admitted = Admitted.of(environ)
        assert admitted and admitted.decision
        with pytest.raises(RuntimeError, match="refundable=True"):
            admitted.refund()
        releases.extend([admitted.keep(), admitted.keep()])
        return flask.Response()(environ, start_response)

    with Client(cluster.endpoints, timeout=TIMEOUT) as client:
        route = wsgi.RateLimitMiddleware(app, client, [Rule("llm", lambda _: key)])
        site = wsgi.RateLimitMiddleware(route, client, [Rule("one-at-a-time", lambda _: key)])
        werkzeug.Client(site).get("/", buffered=True)
        first, second = releases
        for release, held in [(first, 1), (first, 1), (second, 0)]:
            release()
            assert used(cluster, "llm", key) == [1, 1, held]
            assert used(cluster, "one-at-a-time", key) == [held]


def test_a_background_task_keeps_its_permit_and_refunds_its_layer(
    cluster: Cluster, key: str
) -> None:
    limiter = AsyncClient(cluster.endpoints, timeout=TIMEOUT)
    app = FastAPI()
    site = [Rule("one-at-a-time", lambda _: key)]
    app.add_middleware(asgi.RateLimitMiddleware, limiter, site, headers="x-ratelimit")
    route = RateLimit(limiter, Rule("three", lambda _: key), headers=False, refundable=True)
    seen = []

    def look() -> None:
        seen.append(used(cluster, "one-at-a-time", key) + used(cluster, "three", key))

    @app.get("/", dependencies=[Depends(route)])
    async def start(request: Request, tasks: BackgroundTasks) -> None:
        admitted = AsyncAdmitted.of(request.scope)
        assert admitted
        for task in (look, admitted.refund, look, admitted.keep(), look):
            tasks.add_task(task)

    with TestClient(app) as http:
        assert http.get("/").headers["X-RateLimit-Limit"] == "1"
        assert http.portal
        http.portal.call(limiter.aclose)
    assert seen == [[1, 1], [1, 0], [0, 0]]


def test_nested_layers_send_one_set_of_x_ratelimit_headers(cluster: Cluster, key: str) -> None:
    with Client(cluster.endpoints, timeout=TIMEOUT) as client:
        app: Any = flask.Response()
        for policy in ("five", "three", "api"):
            app = wsgi.RateLimitMiddleware(
                app, client, [Rule(policy, lambda _: key)], headers="both"
            )
        headers = werkzeug.Client(app).get("/").headers
    assert headers.getlist("X-RateLimit-Limit") == ["3"]
    assert headers.getlist("X-RateLimit-Remaining") == ["2"]


def test_an_unknown_style_of_headers_is_refused() -> None:
    style: Any = "legacy"
    with pytest.raises(ValueError, match="x-ratelimit"):
        wsgi.RateLimitMiddleware(
            flask.Response(), Client("http://node"), [Rule("a")], headers=style
        )
