"""A FastAPI dependency that limits a route.

FastAPI runs no dependency for mounted applications and static files. To limit a whole application,
use `distributed_rate_limiter.asgi` instead.

```python
from fastapi import Depends, FastAPI
from distributed_rate_limiter import AsyncClient, Rule
from distributed_rate_limiter.fastapi import RateLimit, ResponseMiddleware

limiter = AsyncClient()
per_user = Rule("api", key=lambda request: request.headers.get("x-user"))
per_address = Rule("per-address")
app = FastAPI()
app.add_middleware(ResponseMiddleware)


@app.get("/", dependencies=[Depends(RateLimit(limiter, per_user, per_address))])
async def index():
    return "hello"


@app.post("/login", dependencies=[Depends(RateLimit(limiter, Rule("login")))])
async def login():
    return "welcome"
```
"""

from collections.abc import AsyncIterator, Callable

from fastapi import HTTPException, WebSocketException, status
from fastapi.requests import HTTPConnection
from fastapi.responses import JSONResponse

from ._asgi_exchange import App, Receive, Scope, Send, admit, track_response
from ._middleware import VERDICTS, AsyncLimiter, Rule, Verdict, validate_setup
from ._types import AtomicDecision, HeaderStyle

__all__ = ["RateLimit", "ResponseMiddleware"]


class ResponseMiddleware:
    """Adds the headers of `RateLimit` to each response, and releases its concurrency permits.

    A dependency cannot do so, because it never sees the response. An application that has
    `distributed_rate_limiter.asgi.RateLimitMiddleware` does not need this middleware too.

    If a route or a dependency raises a denial or an outage that no exception handler takes, the
    middleware sends the default 429 or 503.
    """

    def __init__(self, app: App) -> None:
        """Wraps an application. Write `app.add_middleware(ResponseMiddleware)`."""
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await track_response(self._app, _error_response, scope, receive, send)


def _error_response(verdict: Verdict) -> App:
    return JSONResponse({"detail": verdict.message}, verdict.status.value)


def _rejection(request: HTTPConnection, verdict: Verdict) -> Exception:
    extensions = request.scope.get("extensions") or ()
    if request.scope["type"] == "websocket" and "websocket.http.response" not in extensions:
        return WebSocketException(status.WS_1013_TRY_AGAIN_LATER)  # The server answers 403.
    return HTTPException(verdict.status.value, verdict.message)


class RateLimit:
    """Limits HTTP requests and WebSocket handshakes. Pass an instance to `Depends`.

    The application needs `ResponseMiddleware`. Without it, each request raises `RuntimeError`.

    For a rejected request, the dependency raises an `HTTPException` with one of the statuses that
    `distributed_rate_limiter.Verdict.status` lists. If the server lacks the ASGI extension
    `websocket.http.response`, a rejected handshake gets 403 instead.

    For an allowed request, the value of the dependency is the
    `distributed_rate_limiter.AtomicDecision`, or `None` if no rule applied.

    If a policy has a concurrency limit, the request holds a permit until just before the last byte
    of its response, or until the route has stopped handling it.
    """

    def __init__(
        self,
        client: AsyncLimiter,
        *rules: Rule,
        on_rejected: Callable[[HTTPConnection, Verdict], Exception | None] | None = None,
        headers: HeaderStyle | bool = "ietf",
        refundable: bool = False,
    ) -> None:
        """Creates the dependency.

        Args:
            client: The `distributed_rate_limiter.AsyncClient` that makes the checks.
            rules: The `distributed_rate_limiter.Rule` objects to apply. A request is counted under
                all of them or under none. Their functions receive the `Request` or the `WebSocket`.
            on_rejected: A plain function that is called for each rejected request, with the request
                and a `distributed_rate_limiter.Verdict`. It returns `None` for the default
                response, or an exception to raise instead, such as an `HTTPException`.
            headers: Which rate limit headers to add to every response. See
                `distributed_rate_limiter.HeaderStyle`.
            refundable: Whether a handler may call `distributed_rate_limiter.AsyncAdmitted.refund`.
                Each request then takes a second round trip, when it ends.
        """
        self._client = client
        self._on_rejected = on_rejected
        self._settings = validate_setup(
            client, rules, on_rejected, headers, refundable, is_async=True
        )

    async def __call__(self, request: HTTPConnection) -> AsyncIterator[AtomicDecision | None]:
        if VERDICTS not in request.scope:
            raise RuntimeError(
                "RateLimit cannot see this application's responses; import ResponseMiddleware "
                f"from {__name__}, and call app.add_middleware(ResponseMiddleware)"
            )
        admission = admit(self._client, self._settings, request, request.scope)
        async with admission as verdict:
            if not verdict.allowed:
                custom = self._on_rejected(request, verdict) if self._on_rejected else None
                raise _rejection(request, verdict) if custom is None else custom
            yield verdict.result
