"""Middleware for Flask, Django and any other WSGI application.

This example limits every request to a Flask application by the caller's address:

```python
from flask import Flask
from distributed_rate_limiter import Client, RateLimiterError, Rule, wsgi

flask_app = Flask(__name__)
flask_app.register_error_handler(RateLimiterError, wsgi.error_response)
flask_app.wsgi_app = wsgi.RateLimitMiddleware(
    flask_app.wsgi_app, Client(), [Rule("per-address")]
)
```
"""

from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from ._middleware import (
    VERDICTS,
    BodyLength,
    Limiter,
    Permits,
    Rule,
    Verdict,
    add_verdict_for,
    evaluate,
    response_headers,
    validate_setup,
)
from ._types import HeaderStyle

__all__ = ["RateLimitMiddleware", "error_response"]


def _problem(verdict: Verdict) -> WSGIApplication:
    def respond(_environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
        body = verdict.problem()
        headers = [("Content-Type", "application/problem+json"), ("Content-Length", str(len(body)))]
        start_response(f"{verdict.status.value} {verdict.status.phrase}", headers)
        return [body]

    return respond


def error_response(error: Exception) -> WSGIApplication:
    """An error handler for Flask, which answers a denial with 429, and an outage with 503.

    Flask turns a view's exception into a 500 before any middleware sees it. So call
    `app.register_error_handler(RateLimiterError, wsgi.error_response)`. Any other error, such as an
    unknown policy, is raised again, and remains a 500.
    """

    def respond(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        verdicts = environ.get(VERDICTS, [])
        if not (verdict := add_verdict_for(error, verdicts)):
            raise error
        return _problem(verdict)(environ, _adding_headers(start_response, verdicts))

    return respond


class RateLimitMiddleware:
    """Limits the requests of a WSGI application.

    The middleware answers a rejected request itself, with one of the statuses that
    `distributed_rate_limiter.Verdict.status` lists.

    If the application raises a denial or an outage before its response begins, the middleware sends
    the default 429 or 503. Flask and Django catch all exceptions themselves, so they need
    `error_response` or `distributed_rate_limiter.django.ResponseMiddleware` for that.

    If a policy has a concurrency limit, the request holds a permit until just before the last byte
    of its response, or until the response has failed.
    """

    def __init__(
        self,
        app: WSGIApplication,
        client: Limiter,
        rules: Iterable[Rule],
        on_rejected: Callable[[WSGIEnvironment, Verdict], WSGIApplication | None] | None = None,
        *,
        headers: HeaderStyle | bool = "ietf",
        refundable: bool = False,
    ) -> None:
        """Wraps an application.

        Args:
            app: The application to protect.
            client: The `distributed_rate_limiter.Client` that makes the checks.
            rules: The `distributed_rate_limiter.Rule` objects to apply. A request is counted under
                all of them or under none. Their functions receive the WSGI environ.
            on_rejected: A function that is called for each rejected request, with the environ and a
                `distributed_rate_limiter.Verdict`. It returns `None` for the default response, or a
                WSGI application that answers instead, such as a Flask `Response`.
            headers: Which rate limit headers to add to every response. See
                `distributed_rate_limiter.HeaderStyle`.
            refundable: Whether a handler may call `distributed_rate_limiter.Admitted.refund`.
                Each request then takes a second round trip, when it ends.
        """
        self.app = app
        """The application that the middleware protects."""
        self._client = client
        self._on_rejected = on_rejected
        self._settings = validate_setup(
            client, tuple(rules), on_rejected, headers, refundable, is_async=False
        )

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        if VERDICTS in environ:  # An outer layer adds the headers.
            return self._serve(environ, start_response)
        environ[VERDICTS] = []
        try:
            return self._serve(environ, _adding_headers(start_response, environ[VERDICTS]))
        finally:
            environ.pop(VERDICTS, None)  # A dispatcher may try another application with it.

    def _serve(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        address = environ.get("REMOTE_ADDR")
        verdict, permits = evaluate(self._client, self._settings, environ, address, environ)
        environ[VERDICTS].append(verdict)

        app = self._run_app if verdict.allowed else self._rejection(environ, verdict)
        if permits is None:
            return app(environ, start_response)
        length = BodyLength()

        def start(status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Any:
            length.expect(int(status[:3]), headers)
            return start_response(status, headers, exc_info)

        try:
            return _ReleasingBody(app(environ, start), length, permits)
        except BaseException:
            permits.release()
            raise

    def _run_app(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Runs the application, and answers a denial that it raises before its response begins."""
        verdicts = environ[VERDICTS]
        has_begun = False

        def start(status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Any:
            nonlocal has_begun
            has_begun = True
            return start_response(status, headers, exc_info)

        def answer(error: Exception) -> Iterable[bytes]:
            if has_begun or not (verdict := add_verdict_for(error, verdicts)):
                raise error
            return _problem(verdict)(environ, start_response)

        def run_generator(body: Iterable[bytes]) -> Iterator[bytes]:
            try:
                yield from body
            except Exception as error:
                yield from answer(error)

        try:
            body = self.app(environ, start)
        except Exception as error:
            return answer(error)
        return run_generator(body) if isinstance(body, Generator) and not has_begun else body

    def _rejection(self, environ: WSGIEnvironment, verdict: Verdict) -> WSGIApplication:
        custom = self._on_rejected(environ, verdict) if self._on_rejected else None
        return _problem(verdict) if custom is None else custom


class _ReleasingBody:
    """A server closes the body however the response ends: sent, failed or hung up (PEP 3333)."""

    def __init__(self, body: Iterable[bytes], length: BodyLength, permits: Permits) -> None:
        self._body = body
        self._length = length
        self._permits = permits

    def __iter__(self) -> Iterator[bytes]:
        for chunk in self._body:
            if self._length.ends_with(chunk):
                self._permits.release()
            yield chunk
        self._permits.release()

    def close(self) -> None:
        try:
            if hasattr(self._body, "close"):
                self._body.close()
        finally:
            self._permits.release()


def _adding_headers(start_response: StartResponse, verdicts: list[Verdict]) -> StartResponse:
    def start_with_headers(
        status: str, headers: list[tuple[str, str]], exc_info: Any = None
    ) -> Callable[[bytes], object]:
        return start_response(status, response_headers(verdicts, headers), exc_info)

    return start_with_headers
