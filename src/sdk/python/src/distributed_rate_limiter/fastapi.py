"""A FastAPI dependency."""

from collections.abc import AsyncIterator, Callable

from fastapi import HTTPException, WebSocketException, status
from fastapi.requests import HTTPConnection

from ._asgi_exchange import admit, track_starlette_responses
from ._middleware import AsyncLimiter, Rule, Verdict
from ._types import AtomicDecision

__all__ = ["RateLimit"]

track_starlette_responses()


def _rejection(request: HTTPConnection, verdict: Verdict) -> Exception:
    extensions = request.scope.get("extensions") or ()
    if request.scope["type"] == "websocket" and "websocket.http.response" not in extensions:
        return WebSocketException(status.WS_1013_TRY_AGAIN_LATER)  # The server answers 403.
    return HTTPException(verdict.status.value, verdict.message)


class RateLimit:
    """Counts each HTTP request and WebSocket handshake against all `rules` or none.

    The rules' functions receive the `Request` or the `WebSocket`. `on_rejected` is called for each
    rejected request. It returns the exception to raise, or None for the default.

    Every response gets the rate limit headers. With `headers=False`, only `Retry-After` remains.
    A concurrency permit is held until the response has been sent or the route has stopped.
    """

    def __init__(
        self,
        client: AsyncLimiter,
        *rules: Rule,
        on_rejected: Callable[[HTTPConnection, Verdict], Exception | None] | None = None,
        headers: bool = True,
    ) -> None:
        self._client = client
        self._rules = rules
        self._on_rejected = on_rejected
        self._headers = headers

    async def __call__(self, request: HTTPConnection) -> AsyncIterator[AtomicDecision | None]:
        admission = admit(self._client, self._rules, request, request.scope, self._headers)
        async with admission as verdict:
            if not verdict.allowed:
                custom = self._on_rejected(request, verdict) if self._on_rejected else None
                raise _rejection(request, verdict) if custom is None else custom
            yield verdict.result
