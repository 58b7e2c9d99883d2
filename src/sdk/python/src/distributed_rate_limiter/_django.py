"""Follows a Django request to its end. A throttle is only called before the view."""

import threading
from typing import Any

from django.core.handlers import exception
from django.core.handlers.base import BaseHandler
from django.core.signals import request_finished

from ._middleware import VERDICTS, Permits, Verdict, missing_headers


class _CurrentRequest(threading.local):
    """Django sends `request_finished` in the view's thread, where it also closes its databases.

    Under ASGI, it sends none if a stream fails. That thread then ends, which drops the permits.
    """

    def __init__(self) -> None:
        self.permits: list[Permits] = []


_current_request = _CurrentRequest()


def release_when_finished(request: Any, permits: Permits) -> None:
    _current_request.permits.append(permits)
    permits.release_when_collected(request)  # A request from a `RequestFactory` never finishes.


def send_headers(request: Any, view: Any, verdict: Verdict) -> None:
    """Arranges for the response to have the headers of `verdict`, and of earlier throttles."""
    scope_or_environ = getattr(request, "scope", request.META)
    if VERDICTS in scope_or_environ:  # Our ASGI or WSGI middleware adds the headers.
        scope_or_environ[VERDICTS].append(verdict)
        return
    verdicts = vars(request).setdefault(VERDICTS, [])
    verdicts.append(verdict)
    view.headers.update(missing_headers(verdicts, ()))


def _release_permits(**_: object) -> None:
    while _current_request.permits:
        _current_request.permits.pop().release()


def _add_headers_to_error_pages() -> None:
    """Wraps the two places where Django answers an exception that the view has not handled.

    Those responses lack the view's headers, and a throttle has no hook for them.
    """
    by_django = exception.response_for_exception
    by_middleware = BaseHandler.process_exception_by_middleware

    def response_for_exception(request: Any, exc: Exception) -> Any:
        return _with_headers(request, by_django(request, exc))

    def process_exception_by_middleware(handler: Any, exception: Exception, request: Any) -> Any:
        return _with_headers(request, by_middleware(handler, exception, request))

    exception.response_for_exception = response_for_exception
    BaseHandler.process_exception_by_middleware = process_exception_by_middleware


def _with_headers(request: Any, response: Any) -> Any:
    if response is not None:
        for name, value in missing_headers(vars(request).get(VERDICTS, ()), response.items()):
            response[name] = value
    return response


request_finished.connect(_release_permits)
_add_headers_to_error_pages()
