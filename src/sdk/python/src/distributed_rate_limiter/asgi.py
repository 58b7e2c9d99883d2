"""Middleware for any ASGI application."""

from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from typing import Any, TypeAlias

from ._middleware import AsyncLimiter, Rule, Verdict, evaluate_async

__all__ = ["RateLimitMiddleware"]

Scope: TypeAlias = MutableMapping[str, Any]
Message: TypeAlias = MutableMapping[str, Any]
Receive: TypeAlias = Callable[[], Awaitable[Message]]
Send: TypeAlias = Callable[[Message], Awaitable[None]]
App: TypeAlias = Callable[[Scope, Receive, Send], Awaitable[None]]

_RESPONSE_STARTS = ("http.response.start", "websocket.accept", "websocket.http.response.start")


def _problem(_scope: Scope, verdict: Verdict) -> App:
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

    The rules' functions receive the scope. `on_rejected` returns the application that answers a
    rejected request, such as a Starlette response. A server without the `websocket.http.response`
    extension answers a rejected handshake with 403 instead.

    Every response gets the rate limit headers. With `headers=False`, only `Retry-After` remains.
    """

    def __init__(
        self,
        app: App,
        client: AsyncLimiter,
        rules: Iterable[Rule],
        on_rejected: Callable[[Scope, Verdict], App] = _problem,
        *,
        headers: bool = True,
    ) -> None:
        self.app = app
        self._client = client
        self._rules = tuple(rules)
        self._on_rejected = on_rejected
        self._headers = headers

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            return await self.app(scope, receive, send)
        address = scope["client"][0] if scope.get("client") else None
        verdict = await evaluate_async(self._client, self._rules, scope, address, self._headers)
        headers = [(name.lower().encode(), v.encode()) for name, v in verdict.headers.items()]

        async def send_with_headers(message: Message) -> None:
            if message["type"] in _RESPONSE_STARTS:
                message = {**message, "headers": [*message.get("headers", ()), *headers]}
            await send(message)

        if verdict.allowed:
            await self.app(scope, receive, send_with_headers)
        elif scope["type"] == "http":
            await self._on_rejected(scope, verdict)(scope, receive, send_with_headers)
        else:
            await self._reject_handshake(verdict, scope, receive, send_with_headers)

    async def _reject_handshake(
        self, verdict: Verdict, scope: Scope, receive: Receive, send: Send
    ) -> None:
        if "websocket.http.response" not in (scope.get("extensions") or ()):
            return await send({"type": "websocket.close"})

        async def send_as_handshake_response(message: Message) -> None:
            if message["type"].startswith("http."):
                message = {**message, "type": "websocket." + message["type"]}
            await send(message)

        await self._on_rejected(scope, verdict)(scope, receive, send_as_handshake_response)
