"""Middleware for any ASGI application."""

import sys
from collections.abc import Callable, Iterable

from ._asgi_exchange import (
    App,
    Message,
    Receive,
    Scope,
    Send,
    admit,
    track_response,
    track_starlette_responses,
)
from ._middleware import AsyncLimiter, Rule, Verdict

__all__ = ["App", "Message", "RateLimitMiddleware", "Receive", "Scope", "Send"]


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
    """Counts each HTTP request and WebSocket handshake against all `rules` or none.

    The rules' functions receive the scope. `on_rejected` is called for each rejected request. It
    returns the application that answers it, such as a Starlette response, or None for the default.
    A server without the `websocket.http.response` extension answers a handshake with 403 instead.

    Every response gets the rate limit headers. With `headers=False`, only `Retry-After` remains.
    A concurrency permit is held until the response has been sent or the application has stopped.
    """

    def __init__(
        self,
        app: App,
        client: AsyncLimiter,
        rules: Iterable[Rule],
        on_rejected: Callable[[Scope, Verdict], App | None] | None = None,
        *,
        headers: bool = True,
    ) -> None:
        self.app = app
        self._client = client
        self._rules = tuple(rules)
        self._on_rejected = on_rejected
        self._headers = headers
        if "starlette" in sys.modules:
            track_starlette_responses()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            return await self.app(scope, receive, send)
        await track_response(self._serve, scope, receive, send)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with admit(self._client, self._rules, scope, scope, self._headers) as verdict:
            app = self.app if verdict.allowed else self._rejection(scope, verdict)
            await app(scope, receive, send)

    def _rejection(self, scope: Scope, verdict: Verdict) -> App:
        custom = self._on_rejected(scope, verdict) if self._on_rejected else None
        response = _problem(verdict) if custom is None else custom
        return response if scope["type"] == "http" else _as_handshake_response(response)


def _as_handshake_response(response: App) -> App:
    async def respond(scope: Scope, receive: Receive, send: Send) -> None:
        if "websocket.http.response" not in (scope.get("extensions") or ()):
            return await send({"type": "websocket.close"})

        async def send_to_handshake(message: Message) -> None:
            if message["type"].startswith("http."):
                message = {**message, "type": "websocket." + message["type"]}
            await send(message)

        await response(scope, receive, send_to_handshake)

    return respond
