"""Applications that allow five requests an hour for each `x-user`. Servers call these factories."""

import os
from typing import Any

from support import TIMEOUT

from distributed_rate_limiter import AsyncClient, Client, Rule

ENDPOINTS = os.environ["ENDPOINTS"].split(",")
STORAGE_URI = "drl://" + os.environ["ENDPOINTS"].replace("http://", "")
PER_USER = Rule("five", key=lambda request: request.headers.get("x-user"))


def asgi_apps() -> Any:
    import slowapi
    from fastapi import Depends, FastAPI, Request, Response, WebSocket
    from fastapi.responses import PlainTextResponse
    from slowapi.errors import RateLimitExceeded
    from starlette.datastructures import Headers

    import distributed_rate_limiter.limits  # noqa: F401
    from distributed_rate_limiter.asgi import RateLimitMiddleware
    from distributed_rate_limiter.fastapi import RateLimit, ResponseMiddleware

    app = FastAPI()
    app.add_middleware(ResponseMiddleware)
    up, down = (
        AsyncClient(ENDPOINTS, timeout=TIMEOUT),
        AsyncClient("http://127.0.0.1:1", timeout=0.1),
    )
    rule = Rule("five", key=lambda scope: Headers(scope=scope).get("x-user"))
    hello = PlainTextResponse("hello")

    for prefix, client in (("", up), ("/down", down)):
        limit = RateLimit(client, PER_USER, Rule("load"))
        app.get(f"{prefix}/fastapi/", dependencies=[Depends(limit)])(lambda: "hello")
        app.mount(f"{prefix}/asgi", RateLimitMiddleware(hello, client, [rule, Rule("load")]))
    costly = Rule("five", key=rule.key, cost=lambda _: 5)
    teapot = PlainTextResponse("later", 418)
    app.mount("/custom/asgi", RateLimitMiddleware(hello, up, [costly], lambda *_: teapot))

    async def greet(websocket: WebSocket) -> None:
        await websocket.accept()
        await websocket.send_text("hello")
        await websocket.close()

    twice = Rule(
        "inline", key=lambda scope: scope["query_string"].decode(), limit=lambda _: "2/hour"
    )
    app.websocket("/websocket/fastapi/", dependencies=[Depends(RateLimit(up, twice))])(greet)
    greeter = FastAPI()
    greeter.websocket("/")(greet)
    app.mount("/websocket/asgi", RateLimitMiddleware(greeter, up, [twice]))

    options: Any = {"timeout": TIMEOUT}
    limiter = app.state.limiter = slowapi.Limiter(
        lambda request: request.headers["x-user"],
        storage_uri=STORAGE_URI,
        storage_options=options,
        strategy="moving-window",
        headers_enabled=True,
    )
    app.exception_handler(RateLimitExceeded)(slowapi._rate_limit_exceeded_handler)

    @app.get("/slowapi/")
    @limiter.limit("5/hour")
    async def limited(request: Request, response: Response) -> str:
        return "hello"

    return app


def wsgi_apps() -> Any:
    import flask
    import flask_limiter
    from werkzeug.middleware.dispatcher import DispatcherMiddleware

    import distributed_rate_limiter.limits  # noqa: F401
    from distributed_rate_limiter.wsgi import RateLimitMiddleware

    up = Client(ENDPOINTS, timeout=TIMEOUT)
    down = Client("http://127.0.0.1:1", timeout=0.1, on_unavailable="deny")
    up.check("load", "before-fork")  # The workers inherit this connection.

    app = flask.Flask(__name__)
    options: Any = {"timeout": TIMEOUT}
    limiter = flask_limiter.Limiter(
        lambda: flask.request.headers["x-user"],
        app=app,
        storage_uri=STORAGE_URI,
        storage_options=options,
        headers_enabled=True,
    )

    @app.get("/flask-limiter/")
    @limiter.limit("5/hour")
    def limited() -> str:
        return "hello"

    rule = Rule("five", key=lambda environ: environ.get("HTTP_X_USER"))
    hello, teapot = flask.Response("hello"), flask.Response("later", 418)
    costly = Rule("five", key=rule.key, cost=5)
    mounts: dict[str, Any] = {
        "/wsgi": RateLimitMiddleware(hello, up, [rule, Rule("load")]),
        "/down/wsgi": RateLimitMiddleware(hello, down, [rule]),
        "/custom/wsgi": RateLimitMiddleware(hello, up, [costly], lambda *_: teapot),
    }
    mounts["/drf"] = mounts["/down/drf"] = django_app(up, down)
    return DispatcherMiddleware(app, mounts)


urlpatterns: list[Any] = []


def django_app(up: Client, down: Client) -> Any:
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application
    from django.urls import path

    drf: Any = {"UNAUTHENTICATED_USER": None, "DEFAULT_AUTHENTICATION_CLASSES": []}
    settings.configure(
        ROOT_URLCONF=__name__,
        MIDDLEWARE=["distributed_rate_limiter.django.ResponseMiddleware"],
        ALLOWED_HOSTS=["*"],
        REST_FRAMEWORK=drf,
    )
    app = get_wsgi_application()

    from rest_framework.response import Response
    from rest_framework.views import APIView

    from distributed_rate_limiter.rest_framework import RateLimitThrottle

    class Up(RateLimitThrottle):
        client = up
        rules = (PER_USER, Rule("load"))

    class Down(Up):
        client = down

    class Hello(APIView):  # type: ignore[misc]
        def get_throttles(self) -> list[Up]:
            return [Down() if self.request.path.startswith("/down") else Up()]

        def get(self, request: object) -> Response:
            return Response("hello")

    urlpatterns.append(path("", Hello.as_view()))
    return app
