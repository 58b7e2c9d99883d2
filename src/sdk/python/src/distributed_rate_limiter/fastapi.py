"""A FastAPI dependency."""

from collections.abc import Callable

from fastapi import HTTPException, Response
from fastapi.requests import HTTPConnection

from ._async import AsyncClient
from ._middleware import Rule, Verdict, evaluate_async
from ._types import AtomicDecision

__all__ = ["RateLimit"]


def _http_exception(_request: HTTPConnection, verdict: Verdict) -> Exception:
    return HTTPException(verdict.status.value, headers=verdict.headers)


class RateLimit:
    """Counts each request against all `rules` or none. Their functions receive the `Request`.

    `on_reject` returns the exception to raise. FastAPI drops a dependency's headers if the route
    returns a `Response` of its own: pass it `result.headers()`, or use the ASGI middleware.
    """

    def __init__(
        self,
        client: AsyncClient,
        *rules: Rule,
        on_reject: Callable[[HTTPConnection, Verdict], Exception] = _http_exception,
    ) -> None:
        self._client = client
        self._rules = rules
        self._on_reject = on_reject

    async def __call__(self, request: HTTPConnection, response: Response) -> AtomicDecision | None:
        address = request.client.host if request.client else None
        verdict = await evaluate_async(self._client, self._rules, request, address)
        if not verdict.allowed:
            raise self._on_reject(request, verdict)
        for name, value in verdict.headers.items():
            response.headers.append(name, value)
        return verdict.result
