"""Middleware for any WSGI application."""

from collections.abc import Callable, Iterable
from typing import Any
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from ._middleware import Limiter, Rule, Verdict, evaluate

__all__ = ["RateLimitMiddleware"]


def _problem(_environ: WSGIEnvironment, verdict: Verdict) -> WSGIApplication:
    def respond(_environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
        body = verdict.problem()
        headers = [("Content-Type", "application/problem+json"), ("Content-Length", str(len(body)))]
        start_response(f"{verdict.status.value} {verdict.status.phrase}", headers)
        return [body]

    return respond


class RateLimitMiddleware:
    """Counts each request against all `rules` or none. Their functions receive the environ.

    `on_rejected` returns the application that answers a rejected request, such as a Flask response.
    Every response gets the rate limit headers. With `headers=False`, only `Retry-After` remains.
    """

    def __init__(
        self,
        app: WSGIApplication,
        client: Limiter,
        rules: Iterable[Rule],
        on_rejected: Callable[[WSGIEnvironment, Verdict], WSGIApplication] = _problem,
        *,
        headers: bool = True,
    ) -> None:
        self.app = app
        self._client = client
        self._rules = tuple(rules)
        self._on_rejected = on_rejected
        self._headers = headers

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        address = environ.get("REMOTE_ADDR")
        verdict = evaluate(self._client, self._rules, environ, address, self._headers)

        def start_with_headers(
            status: str, headers: list[tuple[str, str]], exc_info: Any = None
        ) -> Callable[[bytes], object]:
            return start_response(status, [*headers, *verdict.headers.items()], exc_info)

        app = self.app if verdict.allowed else self._on_rejected(environ, verdict)
        return app(environ, start_with_headers)
