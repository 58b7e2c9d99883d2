"""The middleware in sites with mounted applications, static files, error pages and cache headers.

Each site is behind a load balancer that writes `address:port` into `X-Forwarded-For`.
"""

import itertools
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import flask
import pytest
import werkzeug
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpResponse
from django.test import override_settings
from django.urls import include, path
from django.views.static import serve
from fastapi import Depends, FastAPI
from fastapi.responses import PlainTextResponse
from fastapi.staticfiles import StaticFiles
from fastapi.testclient import TestClient
from starlette.middleware.gzip import GZipMiddleware
from support import TIMEOUT, Cluster
from test_host_rest_framework import REST_FRAMEWORK  # It also sets Django up.
from uvicorn.middleware.proxy_headers import ProxyHeadersMiddleware
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from werkzeug.middleware.proxy_fix import ProxyFix

from distributed_rate_limiter import AsyncClient, Client, Rule, asgi, wsgi
from distributed_rate_limiter.fastapi import RateLimit, ResponseMiddleware

HERE = Path(__file__)
STATUSES = {"/": 200, "/v1/": 200, f"/static/{HERE.name}": 200, "/missing": 404, "/bug": 500}
PUBLIC = {
    "Cache-Control": "public, max-age=60",
    "CDN-Cache-Control": "max-age=60",
    "Surrogate-Control": "max-age=60",
}
PORTS = itertools.count(40_000)


class Answer(NamedTuple):
    status: int
    headers: dict[str, str]
    text: str


type Get = Callable[[str, dict[str, str]], Any]
type Site = Callable[[Cluster, Sequence[Rule], ExitStack], Get]


def fail(*_: object) -> NoReturn:
    raise KeyError


def fastapi_app(**options: Any) -> FastAPI:
    app = FastAPI(**options)
    app.get("/")(lambda: "home")
    app.get("/bug")(lambda: fail())
    mounted = FastAPI()
    mounted.get("/")(lambda: "mounted")
    app.mount("/v1", mounted)
    app.mount("/static", StaticFiles(directory=HERE.parent))
    app.add_exception_handler(404, lambda *_: PlainTextResponse("our page", 404))
    app.add_exception_handler(KeyError, lambda *_: PlainTextResponse("our page", 500))
    app.add_middleware(GZipMiddleware)

    @app.middleware("http")
    async def make_public(request: Any, call_next: Any) -> Any:
        response = await call_next(request)
        response.headers.update(PUBLIC)
        return response

    return app


def serve_asgi(app: Any, limiter: AsyncClient, cleanup: ExitStack) -> Get:
    proxied: Any = ProxyHeadersMiddleware(app, "testclient")
    http = cleanup.enter_context(TestClient(proxied))
    assert http.portal
    cleanup.callback(http.portal.call, limiter.aclose)
    return lambda url, headers: http.get(url, headers=headers)


def serve_wsgi(app: Any) -> Get:
    http = werkzeug.Client(app)
    return lambda url, headers: http.get(url, headers=headers, buffered=True)


def fastapi_site(cluster: Cluster, rules: Sequence[Rule], cleanup: ExitStack) -> Get:
    limiter = AsyncClient(cluster.endpoints, timeout=TIMEOUT)
    app = fastapi_app()
    if rules:
        app.add_middleware(asgi.RateLimitMiddleware, client=limiter, rules=rules)
    return serve_asgi(app, limiter, cleanup)


def fastapi_routes(cluster: Cluster, rules: Sequence[Rule], cleanup: ExitStack) -> Get:
    limiter = AsyncClient(cluster.endpoints, timeout=TIMEOUT)
    app = fastapi_app(dependencies=[Depends(RateLimit(limiter, *rules))])
    app.add_middleware(ResponseMiddleware)
    return serve_asgi(app, limiter, cleanup)


def limit_wsgi(app: Any, cluster: Cluster, rules: Sequence[Rule], cleanup: ExitStack) -> Get:
    limiter = cleanup.enter_context(Client(cluster.endpoints, timeout=TIMEOUT))
    return serve_wsgi(ProxyFix(wsgi.RateLimitMiddleware(app, limiter, rules) if rules else app))


def flask_site(cluster: Cluster, rules: Sequence[Rule], cleanup: ExitStack) -> Get:
    app = flask.Flask(__name__, static_folder=HERE.parent, static_url_path="/static")
    app.get("/")(lambda: "home")
    app.get("/bug")(fail)
    app.register_error_handler(404, lambda _: ("our page", 404))
    app.register_error_handler(KeyError, lambda _: ("our page", 500))

    @app.after_request
    def make_public(response: flask.Response) -> flask.Response:
        response.headers.update(PUBLIC)
        return response

    mounted = DispatcherMiddleware(app, {"/v1": flask.Response("mounted")})
    return limit_wsgi(mounted, cluster, rules, cleanup)


def public_pages(get_response: Any) -> Any:
    def make_public(request: Any) -> Any:
        response = get_response(request)
        for name, value in PUBLIC.items():
            response[name] = value
        return response

    return make_public


def django_app(home: Any, cleanup: ExitStack) -> WSGIHandler:
    class Urls:
        urlpatterns = (
            path("", home),
            path("bug", fail),
            path("v1/", include([path("", lambda _: HttpResponse("mounted"))])),
            path("static/<path>", serve, {"document_root": HERE.parent}),
        )
        handler404 = staticmethod(lambda request, exception: HttpResponse("our page", status=404))
        handler500 = staticmethod(lambda request: HttpResponse("our page", status=500))

    middleware = [
        "distributed_rate_limiter.django.ResponseMiddleware",
        "django.middleware.http.ConditionalGetMiddleware",
        f"{__name__}.public_pages",
    ]
    framework = REST_FRAMEWORK | {"NUM_PROXIES": 1}
    cleanup.enter_context(
        override_settings(ROOT_URLCONF=Urls, MIDDLEWARE=middleware, REST_FRAMEWORK=framework)
    )
    return WSGIHandler()


def django_site(cluster: Cluster, rules: Sequence[Rule], cleanup: ExitStack) -> Get:
    return limit_wsgi(django_app(lambda _: HttpResponse("home"), cleanup), cluster, rules, cleanup)


def rest_framework_view(cluster: Cluster, rules: Sequence[Rule], cleanup: ExitStack) -> Get:
    from rest_framework.views import APIView

    from distributed_rate_limiter.rest_framework import RateLimitThrottle

    limiter = cleanup.enter_context(Client(cluster.endpoints, timeout=TIMEOUT))
    throttle = type("Throttle", (RateLimitThrottle,), {"client": limiter, "rules": rules})
    members = {"throttle_classes": [throttle], "get": lambda *_: HttpResponse("home")}
    view: Any = type("Home", (APIView,), members)
    return serve_wsgi(django_app(view.as_view(), cleanup))


def ask(get: Get, url: str, address: str = "192.0.2.1") -> Answer:
    response = get(url, {"X-Forwarded-For": f"203.0.113.9, {address}:{next(PORTS)}"})
    headers = {name.lower(): value for name, value in response.headers.items()}
    for varying in ("date", "expires"):
        headers.pop(varying, None)
    return Answer(response.status_code, headers, response.text)


def assert_uncached(answer: Answer, status: int) -> None:
    caching = {name: answer.headers.get(name.lower()) for name in PUBLIC}
    assert answer.status == status
    assert caching == dict.fromkeys(PUBLIC) | {"Cache-Control": "no-store"}


@pytest.mark.parametrize("site", [fastapi_site, flask_site, django_site])
def test_every_path_counts_once_and_is_served_as_without_a_limit(
    site: Site, cluster: Cluster, key: str
) -> None:
    with ExitStack() as cleanup:
        unlimited = site(cluster, [], cleanup)
        limited = site(cluster, [Rule(key, limit=f"{len(STATUSES)}/hour")], cleanup)
        for url, status in STATUSES.items():
            answer = ask(limited, url)
            assert answer.status == status
            del answer.headers["ratelimit"], answer.headers["ratelimit-policy"]
            assert answer == ask(unlimited, url)
        for url in STATUSES:
            assert_uncached(ask(limited, url), 429)


ALL_SITES = [fastapi_site, fastapi_routes, flask_site, django_site, rest_framework_view]


@pytest.mark.parametrize("address", ["192.0.2.1", "[2001:db8::1]"])
@pytest.mark.parametrize("site", ALL_SITES)
def test_a_client_is_counted_by_its_address(
    site: Site, cluster: Cluster, key: str, address: str
) -> None:
    with ExitStack() as cleanup:
        get = site(cluster, [Rule(key, limit="2/hour")], cleanup)
        assert [ask(get, "/", address).status for _ in range(3)] == [200, 200, 429]
        assert ask(get, "/", "192.0.2.2").status == 200


@pytest.mark.parametrize("site", ALL_SITES)
def test_no_rejection_can_be_cached(site: Site, cluster: Cluster) -> None:
    with ExitStack() as cleanup:
        for key, status in [("abuser", 429), ("", 400)]:
            get = site(cluster, [Rule("three", lambda _, key=key: key)], cleanup)  # type: ignore[misc]
            assert_uncached(ask(get, "/"), status)


def test_only_the_clients_address_loses_its_port(cluster: Cluster, key: str) -> None:
    with ExitStack() as cleanup:
        own = Rule(key, lambda environ: environ["REMOTE_ADDR"], limit="1/hour")
        get = flask_site(cluster, [own], cleanup)
        assert [ask(get, "/").status for _ in range(2)] == [200, 429]
        other = Rule(key, lambda environ: environ["QUERY_STRING"], limit="1/hour")
        get = flask_site(cluster, [other], cleanup)
        assert [ask(get, f"/?10.0.0.1:{port}").status for port in (1, 2, 1)] == [200, 200, 429]
