"""Django middleware that answers a view's denials, and completes a throttle's responses."""

from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

from asgiref.sync import sync_to_async
from django.http import JsonResponse

from ._middleware import VERDICTS, BodyLength, Permits, Verdict, add_verdict_for, response_headers

__all__ = ["ResponseMiddleware"]


class ResponseMiddleware:
    """Adds a throttle's headers to each response, and releases its concurrency permits.

    `distributed_rate_limiter.rest_framework.RateLimitThrottle` cannot do so, because it is only
    called before the view. With or without a throttle, the middleware also answers a view's denial.
    """

    def __init__(self, get_response: Callable[[Any], Any]) -> None:
        """Django calls this when the setting `MIDDLEWARE` names the class."""
        self._get_response = get_response

    # Being synchronous, like the framework's views, this outlasts a view whose caller hangs up.
    def __call__(self, request: Any) -> Any:
        verdicts: list[Verdict] = []
        held: list[Permits] = []
        # Our ASGI or WSGI middleware, if there is one, combines the headers with its own.
        scope_or_environ = getattr(request, "scope", request.META)
        request.rate_limit_verdicts = scope_or_environ.get(VERDICTS, verdicts)
        request.rate_limit_permits = held
        try:
            response = self._get_response(request)
            if verdicts:
                _replace_headers(response, response_headers(verdicts, response.items()))
            while held and response.streaming:
                stream = _AsyncStream if response.is_async else _SyncStream
                response.streaming_content = stream(response, held.pop())
            return response
        finally:
            for permits in held:
                permits.release()

    def process_exception(self, request: Any, exception: Exception) -> Any:
        """Answers a denial that a view has raised with 429, and an outage with 503."""
        verdict = add_verdict_for(exception, request.rate_limit_verdicts)
        if verdict is None:
            return None
        return JsonResponse({"detail": verdict.message}, status=verdict.status.value)


def _replace_headers(response: Any, headers: list[tuple[str, str]]) -> None:
    for name in list(response.headers):
        del response[name]
    for name, value in headers:
        response[name] = f"{response[name]}, {value}" if name in response else value


class _Stream:
    """The content of a streaming response. Django closes it together with the response."""

    def __init__(self, response: Any, permits: Permits) -> None:
        self._chunks = response.streaming_content
        self._length = BodyLength()
        self._length.expect(response.status_code, response.items())
        self._permits = permits
        # Under ASGI, Django neither reads nor closes a response whose caller has already hung up.
        permits.set_renewed(False)

    def close(self) -> None:
        self._permits.release()


class _SyncStream(_Stream):
    def __iter__(self) -> Iterator[bytes]:
        self._permits.set_renewed(True)
        try:
            for chunk in self._chunks:
                if self._length.ends_with(chunk):
                    self.close()
                yield chunk
        finally:
            self.close()


class _AsyncStream(_Stream):
    async def __aiter__(self) -> AsyncIterator[bytes]:
        close = sync_to_async(self.close, thread_sensitive=False)
        self._permits.set_renewed(True)
        try:
            async for chunk in self._chunks:
                if self._length.ends_with(chunk):
                    await close()
                yield chunk
        finally:
            await close()
