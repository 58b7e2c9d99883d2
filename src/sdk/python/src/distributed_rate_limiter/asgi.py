"""Middleware for any ASGI application."""

from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from typing import Any, TypeAlias

from ._async import AsyncClient
from ._middleware import Rule, Verdict, evaluate_async

__all__ = ["RateLimitMiddleware"]

Scope: TypeAlias = MutableMapping[str, Any]
Message: TypeAlias = MutableMapping[str, Any]
Receive: TypeAlias = Callable[[], Awaitable[Message]]
Send: TypeAlias = Callable[[Message], Awaitable[None]]
App: TypeAlias = Callable[[Scope, Receive, Send], Awaitable[None]]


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
    """Counts each HTTP request against all `rules` or none. Their functions receive the scope.

    `on_reject` returns the application that answers a rejected request, such as a Starlette
    response. The rate limit headers are added to every response.
    """

    def __init__(
        self,
        app: App,
        client: AsyncClient,
        rules: Iterable[Rule],
        on_reject: Callable[[Scope, Verdict], App] = _problem,
    ) -> None:
        self.app = app
        self._client = client
        self._rules = tuple(rules)
        self._on_reject = on_reject

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return await self.app(scope, receive, send)
        address = scope["client"][0] if scope.get("client") else None
        verdict = await evaluate_async(self._client, self._rules, scope, address)
        headers = [(name.lower().encode(), v.encode()) for name, v in verdict.headers.items()]

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                message = {**message, "headers": [*message.get("headers", ()), *headers]}
            await send(message)

        app = self.app if verdict.allowed else self._on_reject(scope, verdict)
        await app(scope, receive, send_with_headers)
