"""The same routes in each framework. A request's headers choose the framework and its rules.

| route      | behaviour                                                                 |
|------------|---------------------------------------------------------------------------|
| `/own`     | returns a response object of its own                                      |
| `/missing` | raises the framework's exception for a 404                                |
| `/fail`    | raises an unhandled error                                                 |
| `/slow`    | returns once the file `x-gate` exists                                     |
| `/stream`  | streams until the file `x-gate` exists, and then fails if that is "fail"  |

The routes `/table/STYLE` first do the `work` below, and then respond in that style.
"""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

from support import TIMEOUT

from distributed_rate_limiter import (
    AsyncClient,
    Client,
    RateLimiterError,
    Rule,
    Verdict,
    asgi,
    wsgi,
)

ENDPOINTS = os.environ["ENDPOINTS"].split(",")
OPTIONS: Any = {"timeout": TIMEOUT, "on_unavailable": "allow"}
POLICIES = ("five", "yearly", "three-fail-open", "llm", "plans", "shadow-jobs", "brief-jobs")

UP = Client(ENDPOINTS, timeout=TIMEOUT)
REFUSING = "http://127.0.0.1:1"
RESERVATIONS = {
    "reserve": (UP, "yearly", None),
    "blocked": (UP, "three", "abuser"),
    "unknown-policy": (UP, "unknown", None),
    "degraded": (Client(REFUSING, timeout=0.01, on_unavailable="deny"), "yearly", None),
    "outage": (Client(REFUSING, timeout=0.01), "yearly", None),
}
"""The client, policy and key with which `work` reserves, by the name of its gate."""

urlpatterns: list[Any] = []


def rules(header: Callable[[Any, str], str]) -> list[Rule]:
    """Applies the policies in `x-policies` to the key `x-user`, at the cost `x-cost`."""

    def rule(policy: str) -> Rule:
        return Rule(
            policy,
            key=lambda request: header(request, "x-user"),
            cost=lambda request: int(header(request, "x-cost")),
            skip=lambda request: policy not in header(request, "x-policies").split(","),
        )

    return [rule(policy) for policy in POLICIES]


def request_header(request: Any, name: str) -> str:
    return str(request.headers[name])


def scope_header(scope: asgi.Scope, name: str) -> str:
    return str(dict(scope["headers"])[name.encode()].decode())


def environ_header(environ: Any, name: str) -> str:
    return str(environ["HTTP_" + name.upper().replace("-", "_")])


def custom_text(verdict: Verdict) -> str | None:
    """Is what `on_rejected` answers for the policy "plans". The others keep the default."""
    for check, decision in verdict.denials:
        if check.policy == "plans" and decision.cause:
            return f"{check.key} needs more than {decision.cause.limit}"
    return None


def chunks(gate: str) -> Iterator[bytes]:
    yield b"chunk\n"
    while not Path(gate).exists():
        time.sleep(0.02)
        yield b"chunk\n"
    if Path(gate).name == "fail":
        raise RuntimeError("the stream has failed")


async def async_chunks(gate: str) -> AsyncIterator[bytes]:
    source = chunks(gate)
    while chunk := await asyncio.to_thread(next, source, b""):
        yield chunk


def wait_for(gate: str) -> None:
    while not Path(gate).exists():
        time.sleep(0.02)


def work(request: Any, not_found: Exception) -> str:
    """Waits for the file "proceed" beside the gate. Raises if the gate's name says so."""
    gate = Path(request.headers["x-gate"])
    gate.with_name("started").touch()
    wait_for(str(gate.with_name("proceed")))
    if gate.name == "handled-error":
        raise not_found
    if gate.name == "unhandled-error":
        raise RuntimeError("the handler has failed")
    if gate.name in RESERVATIONS:
        client, policy, key = RESERVATIONS[gate.name]
        with client.reserve(policy, key or request.headers["x-user"]):
            pass
    return str(gate)


def fastapi_app(client: AsyncClient, *, with_middleware: bool) -> Any:
    from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException, Request, Response
    from fastapi.responses import FileResponse, StreamingResponse

    from distributed_rate_limiter.fastapi import RateLimit, ResponseMiddleware

    def custom_response(_: object, verdict: Verdict) -> Response | None:
        return Response(text, 402) if (text := custom_text(verdict)) else None

    def custom_exception(_: object, verdict: Verdict) -> Exception | None:
        text = custom_text(verdict)
        return HTTPException(402, text, headers=verdict.headers) if text else None

    if with_middleware:
        app = FastAPI()
        app.add_middleware(asgi.RateLimitMiddleware, client, rules(scope_header), custom_response)
    else:
        limit = RateLimit(client, *rules(request_header), on_rejected=custom_exception)
        app = FastAPI(dependencies=[Depends(limit)])
        app.add_middleware(ResponseMiddleware)

    @app.get("/own")
    def own() -> Response:
        return Response("hello")

    @app.get("/missing")
    def missing() -> None:
        raise HTTPException(404)

    @app.get("/fail")
    def fail() -> None:
        raise RuntimeError("the route has failed")

    @app.get("/slow")
    def slow(request: Request) -> None:
        wait_for(request.headers["x-gate"])

    @app.get("/stream")
    def stream(request: Request) -> Response:
        return StreamingResponse(async_chunks(request.headers["x-gate"]))

    def respond(style: str, gate: str) -> Any:
        match style:
            case "stream":
                return StreamingResponse(chunks(gate))
            case "async-stream":
                return StreamingResponse(async_chunks(gate))
            case "sized":
                return StreamingResponse([b"hel", b"lo"], headers={"content-length": "5"})
            case "file":
                return FileResponse(__file__)
            case "empty":
                return Response(status_code=204)
        return "hello"

    @app.get("/table/async-{style}")
    async def async_table(request: Request, style: str) -> Any:
        gate = await asyncio.to_thread(work, request, HTTPException(404))
        return respond(f"async-{style}", gate)

    @app.get("/table/{style}")
    def table(request: Request, style: str) -> Any:
        return respond(style, work(request, HTTPException(404)))

    @app.get("/background")
    def background(request: Request, tasks: BackgroundTasks) -> None:
        tasks.add_task(wait_for, request.headers["x-gate"])

    return app


def flask_app(client: Client) -> Any:
    import flask
    from werkzeug.exceptions import NotFound

    app = flask.Flask(__name__)
    app.register_error_handler(RateLimiterError, wsgi.error_response)

    @app.get("/<route>")
    def serve(route: str) -> flask.Response:
        match route:
            case "missing":
                flask.abort(404)
            case "fail":
                raise RuntimeError("the route has failed")
            case "slow":
                wait_for(flask.request.headers["x-gate"])
            case "stream":
                return flask.Response(chunks(flask.request.headers["x-gate"]))
        return flask.Response("hello")

    @app.get("/table/<style>")
    def table(style: str) -> Any:
        gate = work(flask.request, NotFound())
        match style:
            case "stream":
                return flask.stream_with_context(chunks(gate))
            case "sized":
                return iter([b"hel", b"lo"]), {"content-length": "5"}
            case "file":
                return flask.send_file(__file__)
            case "empty":
                return "", 204
        return "hello"

    def custom_response(_: object, verdict: Verdict) -> flask.Response | None:
        return flask.Response(text, 402) if (text := custom_text(verdict)) else None

    return wsgi.RateLimitMiddleware(app, client, rules(environ_header), custom_response)


class TimeoutPage:
    """A Django middleware that answers one kind of error itself."""

    def __init__(self, get_response: Any) -> None:
        self.get_response = get_response

    def __call__(self, request: object) -> Any:
        return self.get_response(request)

    def process_exception(self, request: object, error: Exception) -> Any:
        from django.http import HttpResponse

        return HttpResponse(status=504) if isinstance(error, TimeoutError) else None


def set_up_django(limiter: Client, body: Callable[[str], object]) -> None:
    import django
    from django.conf import settings

    settings.configure(
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["*"],
        # gevent inspects every object, including the lazy admin site that REST framework imports.
        INSTALLED_APPS=[
            "django.contrib.admin.apps.SimpleAdminConfig",
            "django.contrib.auth",
            "django.contrib.contenttypes",
        ],
        MIDDLEWARE=[
            "distributed_rate_limiter.django.ResponseMiddleware",
            f"{__name__}.TimeoutPage",
        ],
        REST_FRAMEWORK={"UNAUTHENTICATED_USER": None, "DEFAULT_AUTHENTICATION_CLASSES": []},
    )
    django.setup()

    from django.http import FileResponse, Http404, HttpResponse, StreamingHttpResponse
    from django.urls import path
    from rest_framework.exceptions import APIException, NotFound
    from rest_framework.views import APIView

    from distributed_rate_limiter.rest_framework import RateLimitThrottle

    class UpgradeRequired(APIException):  # type: ignore[misc]
        status_code = 402

    class Throttle(RateLimitThrottle):
        client = limiter
        rules = rules(request_header)

        def on_rejected(self, request: Any, verdict: Verdict) -> Exception | None:
            return UpgradeRequired(text) if (text := custom_text(verdict)) else None

    class View(APIView):  # type: ignore[misc]
        throttle_classes = (Throttle,)

        def get(self, request: Any, route: str) -> Any:
            match route:
                case "missing":
                    raise NotFound
                case "fail":
                    raise RuntimeError("the view has failed")
                case "timeout":
                    raise TimeoutError
                case "slow":
                    wait_for(request.headers["x-gate"])
                case "stream":
                    return StreamingHttpResponse(body(request.headers["x-gate"]))
            return HttpResponse("hello")

    def table(request: Any, style: str) -> Any:
        gate = work(request, Http404())
        match style:
            case "stream":
                return StreamingHttpResponse(body(gate))
            case "sized":
                return StreamingHttpResponse([b"hel", b"lo"], headers={"content-length": "5"})
            case "file":
                return FileResponse(Path(__file__).open("rb"))
            case "empty":
                return HttpResponse(status=204)
        return HttpResponse("hello")

    class TableView(View):
        def get(self, request: Any, route: str) -> Any:
            return table(request, route)

    def choose_view(request: Any, style: str) -> Any:
        is_throttled = request.headers["x-app"].startswith("drf")
        return (TableView.as_view() if is_throttled else table)(request, style)

    urlpatterns.append(path("table/<style>", choose_view))
    urlpatterns.append(path("<route>", View.as_view()))


def asgi_apps() -> asgi.App:
    """Dispatches without a framework, which could make up for what an integration fails to do."""
    from django.core.asgi import get_asgi_application

    set_up_django(Client(ENDPOINTS, **OPTIONS), async_chunks)
    apps = {
        "fastapi": fastapi_app(AsyncClient(ENDPOINTS, **OPTIONS), with_middleware=False),
        "asgi": fastapi_app(AsyncClient(ENDPOINTS, **OPTIONS), with_middleware=True),
        "drf-asgi": get_asgi_application(),
        "django-asgi": asgi.RateLimitMiddleware(
            get_asgi_application(), AsyncClient(ENDPOINTS, **OPTIONS), rules(scope_header)
        ),
    }

    async def dispatch(scope: asgi.Scope, receive: asgi.Receive, send: asgi.Send) -> None:
        await apps[scope_header(scope, "x-app")](scope, receive, send)

    return dispatch


def wsgi_apps() -> Any:
    from django.core.wsgi import get_wsgi_application

    set_up_django(Client(ENDPOINTS, **OPTIONS), chunks)
    apps = {
        "wsgi": flask_app(Client(ENDPOINTS, **OPTIONS)),
        "drf": get_wsgi_application(),
        "django": wsgi.RateLimitMiddleware(
            get_wsgi_application(), Client(ENDPOINTS, **OPTIONS), rules(environ_header)
        ),
    }
    return lambda environ, start_response: apps[environ["HTTP_X_APP"]](environ, start_response)
