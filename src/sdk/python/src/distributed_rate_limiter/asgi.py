"""Middleware for any ASGI application.

This example limits every request to a Starlette or FastAPI application by the caller's address:

```python
from distributed_rate_limiter import AsyncClient, Rule, asgi

app.add_middleware(
    asgi.RateLimitMiddleware, client=AsyncClient(), rules=[Rule("per-address")]
)
```
"""

from collections.abc import Callable, Iterable
from typing import TypeAlias

from . import _asgi_exchange
from ._asgi_exchange import admit, send_rejection, track_response
from ._middleware import AsyncLimiter, Rule, Verdict, validate_setup
from ._types import HeaderStyle

__all__ = [  # noqa: RUF022 (the API reference has this order)
    "RateLimitMiddleware",
    "App",
    "Scope",
    "Receive",
    "Send",
    "Message",
]

# pdoc reads the docstring of an alias only from the module that exports it.
App: TypeAlias = _asgi_exchange.App
"""An ASGI application. A Starlette `Response` is one too."""
Scope: TypeAlias = _asgi_exchange.Scope
"""The description of an ASGI connection, with its path, headers and client address."""
Receive: TypeAlias = _asgi_exchange.Receive
"""The function with which an ASGI application receives events."""
Send: TypeAlias = _asgi_exchange.Send
"""The function with which an ASGI application sends events."""
Message: TypeAlias = _asgi_exchange.Message
"""An ASGI event."""


def _problem(verdict: Verdict) -> App:
    async def respond(_scope: Scope, _receive: Receive, send: Send) -> None:
        body = verdict.problem()
        headers = [
            (b"content-type", b"application/problem+json"),
            (b"content-length", b"%d" % len(body)),
        ]
        status = verdict.status.value
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body", "body": body})

    return respond


class RateLimitMiddleware:
    """Limits the HTTP requests and WebSocket handshakes of an ASGI application.

    The middleware answers a rejected request itself, with one of the statuses that
    `distributed_rate_limiter.Verdict.status` lists. If the server lacks the ASGI extension
    `websocket.http.response`, a rejected handshake gets 403 instead.

    If the application raises a denial or an outage before its response begins, the middleware sends
    the default 429 or 503. With Starlette, this needs `add_middleware`, as in the example.

    If a policy has a concurrency limit, the request holds a permit until just before the last byte
    of its response, or until the application has stopped handling it.
    """

    def __init__(
        self,
        app: App,
        client: AsyncLimiter,
        rules: Iterable[Rule],
        on_rejected: Callable[[Scope, Verdict], App | None] | None = None,
        *,
        headers: HeaderStyle | bool = "ietf",
        refundable: bool = False,
    ) -> None:
        """Wraps an application.

        Args:
            app: The application to protect.
            client: The `distributed_rate_limiter.AsyncClient` that makes the checks.
            rules: The `distributed_rate_limiter.Rule` objects to apply. A request is counted under
                all of them or under none. Their functions receive the ASGI scope.
            on_rejected: A plain function that is called for each rejected request, with the scope
                and a `distributed_rate_limiter.Verdict`. It returns `None` for the default
                response, or an ASGI application that answers instead, such as a Starlette
                `Response`.
            headers: Which rate limit headers to add to every response. See
                `distributed_rate_limiter.HeaderStyle`.
            refundable: Whether a handler may call `distributed_rate_limiter.AsyncAdmitted.refund`.
                Each request then takes a second round trip, when it ends.
        """
        self.app = app
        """The application that the middleware protects."""
        self._client = client
        self._on_rejected = on_rejected
        self._settings = validate_setup(
            client, tuple(rules), on_rejected, headers, refundable, is_async=True
        )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            return await self.app(scope, receive, send)
        await track_response(self._serve, _problem, scope, receive, send)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with admit(self._client, self._settings, scope, scope) as verdict:
            if verdict.allowed:
                await self.app(scope, receive, send)
            else:
                await send_rejection(self._rejection(scope, verdict), scope, receive, send)

    def _rejection(self, scope: Scope, verdict: Verdict) -> App:
        custom = self._on_rejected(scope, verdict) if self._on_rejected else None
        return _problem(verdict) if custom is None else custom
