"""What the ASGI middleware and the FastAPI dependency share.

Both decide a request somewhere inside an application. `track_response` runs around all of that,
where it sees whichever response is sent in the end.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, MutableMapping
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, TypeAlias

from ._middleware import (
    VERDICTS,
    AsyncLimiter,
    BodyLength,
    Settings,
    Verdict,
    add_verdict_for,
    evaluate_async,
    response_headers,
)

Scope: TypeAlias = MutableMapping[str, Any]
Message: TypeAlias = MutableMapping[str, Any]
Receive: TypeAlias = Callable[[], Awaitable[Message]]
Send: TypeAlias = Callable[[Message], Awaitable[None]]
App: TypeAlias = Callable[[Scope, Receive, Send], Awaitable[None]]

_PERMITS = "distributed_rate_limiter.permits"
_RESPONSE_STARTS = ("http.response.start", "websocket.accept", "websocket.http.response.start")


@asynccontextmanager
async def admit(
    client: AsyncLimiter, settings: Settings, request: object, scope: Scope
) -> AsyncIterator[Verdict]:
    """Decides a request. Its permits are held until the response or this block has ended."""
    address = scope["client"][0] if scope.get("client") else None
    verdict, reservation = await evaluate_async(client, settings, request, address, scope)
    scope.get(VERDICTS, []).append(verdict)
    async with AsyncExitStack() as permits:
        if reservation:
            await permits.enter_async_context(reservation)
            scope.get(_PERMITS, []).append(permits)
        yield verdict


async def track_response(
    app: App, rejection: Callable[[Verdict], App], scope: Scope, receive: Receive, send: Send
) -> None:
    """Runs `app`, adds the headers of its verdicts, and releases its permits before the last byte.

    The application may go on after that, with background tasks. If it raises a denial or an outage
    instead of responding, `rejection` makes the response.
    """
    if scope["type"] not in ("http", "websocket"):
        return await app(scope, receive, send)
    if VERDICTS in scope:  # An outer layer is tracking it.
        return await _answer_denials(app, rejection, scope, receive, send)
    verdicts: list[Verdict] = []
    held: list[AsyncExitStack] = []
    length = BodyLength()

    async def tracking_send(message: Message) -> None:
        if verdicts and message["type"] in _RESPONSE_STARTS:
            message = _with_headers(message, verdicts)
        if held and _completes_response(message, length):
            for permits in held:
                await permits.aclose()
        await send(message)

    scope[VERDICTS] = verdicts
    scope[_PERMITS] = held
    try:
        await _answer_denials(app, rejection, scope, receive, tracking_send)
    finally:
        scope.pop(VERDICTS, None)
        scope.pop(_PERMITS, None)


async def _answer_denials(
    app: App, rejection: Callable[[Verdict], App], scope: Scope, receive: Receive, send: Send
) -> None:
    has_begun = False

    async def watching_send(message: Message) -> None:
        nonlocal has_begun
        has_begun = True
        await send(message)

    try:
        await app(scope, receive, watching_send)
    except Exception as error:
        if has_begun or not (verdict := add_verdict_for(error, scope.get(VERDICTS, []))):
            raise
        await send_rejection(rejection(verdict), scope, receive, send)


async def send_rejection(response: App, scope: Scope, receive: Receive, send: Send) -> None:
    """Sends an HTTP response to a request or, if the server can, to a WebSocket handshake."""
    if scope["type"] == "http":
        return await response(scope, receive, send)
    if "websocket.http.response" not in (scope.get("extensions") or ()):
        return await send({"type": "websocket.close"})

    async def send_to_handshake(message: Message) -> None:
        if message["type"].startswith("http."):
            message = {**message, "type": "websocket." + message["type"]}
        await send(message)

    await response(scope, receive, send_to_handshake)


def _completes_response(message: Message, length: BodyLength) -> bool:
    match message["type"]:
        case "http.response.start":
            length.expect(message["status"], _decode(message["headers"]))
            return length.ends_with(b"")
        case "http.response.body":
            return length.ends_with(message.get("body", b"")) or not message.get("more_body")
    return False


def _decode(headers: Iterable[tuple[bytes, bytes]]) -> Iterable[tuple[str, str]]:
    return ((name.decode("latin-1"), value.decode("latin-1")) for name, value in headers)


def _with_headers(start: Message, verdicts: list[Verdict]) -> Message:
    headers = response_headers(verdicts, _decode(start.get("headers") or ()))
    encoded = [(name.encode("latin-1").lower(), value.encode("latin-1")) for name, value in headers]
    return {**start, "headers": encoded}
