"""A FastAPI dependency."""

from collections.abc import Callable

from fastapi import HTTPException, Response, WebSocketException, status
from fastapi.requests import HTTPConnection

from ._middleware import AsyncLimiter, Rule, Verdict, evaluate_async
from ._types import AtomicDecision

__all__ = ["RateLimit"]


def _rejection(request: HTTPConnection, verdict: Verdict) -> Exception:
    extensions = request.scope.get("extensions") or ()
    if request.scope["type"] == "websocket" and "websocket.http.response" not in extensions:
        return WebSocketException(status.WS_1013_TRY_AGAIN_LATER)  # The server answers 403.
    return HTTPException(verdict.status.value, headers=verdict.headers)


class RateLimit:
    """Counts each HTTP request and WebSocket handshake against all `rules` or none.

    The rules' functions receive the `Request` or the `WebSocket`. `on_rejected` returns the
    exception to raise. With `headers=False`, only `Retry-After` remains of the rate limit headers.

    FastAPI drops a dependency's headers if the route accepts a WebSocket or returns a `Response` of
    its own: pass it `result.headers()`, or use the ASGI middleware.
    """

    def __init__(
        self,
        client: AsyncLimiter,
        *rules: Rule,
        on_rejected: Callable[[HTTPConnection, Verdict], Exception] = _rejection,
        headers: bool = True,
    ) -> None:
        self._client = client
        self._rules = rules
        self._on_rejected = on_rejected
        self._headers = headers

    async def __call__(self, request: HTTPConnection, response: Response) -> AtomicDecision | None:
        address = request.client.host if request.client else None
        verdict = await evaluate_async(self._client, self._rules, request, address, self._headers)
        if not verdict.allowed:
            raise self._on_rejected(request, verdict)
        for name, value in verdict.headers.items():
            response.headers.append(name, value)
        return verdict.result
