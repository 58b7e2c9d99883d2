"""The part of HTTP/1.1 that the API needs, without I/O.

A general HTTP library costs several times as much CPU as the rest of a check, and the standard
library has none for asyncio.
"""

import errno
import json
import re
import ssl
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from time import monotonic
from typing import Any, TypeAlias
from urllib.parse import urlsplit

from ._arguments import require_type
from ._errors import ProtocolError, RateLimiterError
from ._resolver import AddressOrder

MAX_HEAD_SIZE = 64 * 1024
MAX_RESPONSE_SIZE = 16 * 1024 * 1024
READ_SIZE = 64 * 1024
MAX_IDLE_TIME = 60.0  # Nodes close idle connections after two minutes.
READINESS_PATH = "/readyz"
MAX_NODE_TIMEOUT_MS = 60_000
MAX_WAIT = 86_400.0
JSON = "Content-Type: application/json\r\n"
OUTAGE = re.compile(rb'"source":"degraded"|"status":50[34]')
"""Finds a degraded decision or an outage's error, also in a batch. Quotes in a key are escaped."""
PROXY_FAILURES = (408, 502, 503, 504, 520, 521, 522, 523, 524, 530)
"""Those from 520 are Cloudflare's. Its 525 and 526 are failures of TLS, which are no outage."""
INTERIM_RESPONSE = re.compile(rb"HTTP/1\.\d 1\d\d.*?\r\n\r\n", re.DOTALL)

Tls: TypeAlias = ssl.SSLContext | Callable[[], ssl.SSLContext] | None


class Blame(Enum):
    """Whom a failed attempt is held against."""

    NODE = auto()
    """The circuit breaker counts it."""
    CLIENT_OVERLOAD = auto()
    """It lost its time in the client's queue while the node was serving, so it never fails open."""
    NOBODY = auto()
    """It says nothing new about the node, so the circuit breaker ignores it."""


class AttemptFailed(Exception):
    """A request got no response from a node. If it was `sent`, the node may have executed it."""

    def __init__(self, cause: BaseException, *, sent: bool, retry_after: float = 0) -> None:
        super().__init__(str(cause) or type(cause).__name__)
        reason = getattr(cause, "reason", None) or ""  # OpenSSL's, if it is an SSLError.
        self.tls_rejected = isinstance(cause, ssl.SSLCertVerificationError) or "ALERT" in reason
        self.not_tls = reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE") and not sent
        # In TLS 1.3, the rejection of a client certificate arrives in place of the response.
        self.sent = sent and not self.tls_rejected
        self.out_of_files = getattr(cause, "errno", None) in (errno.EMFILE, errno.ENFILE)
        self.timed_out = isinstance(cause, TimeoutError)
        self.retry_after = retry_after
        is_local = isinstance(cause, InterruptedError) or self.out_of_files
        self.blame = Blame.NOBODY if is_local else Blame.NODE


@dataclass(slots=True)
class Request:
    method: str
    target: str
    body: bytes = b""
    headers: str = ""
    repeatable: bool = True
    urgent: bool = False
    """Whether it goes first when all connections are in use, and is never shed."""
    max_idle_time: float = field(init=False)
    """How long a connection may have been idle, and still be used for this request.

    This is by the wall clock, since the monotonic one stops while a machine is suspended.
    """
    batch_size: int = 0
    """The number of checks, if the request may be coalesced into a batch."""
    settlement: bytes = b""
    """What stands for the request in a batch of settlements, if it is one."""
    wait_until: float | None = None
    """When its wait ends, if the request is a waiter."""
    waiting_since: float | None = None
    """When its call began to wait, which is its rank in a node's queue."""
    on_outage: Callable[[RateLimiterError], None] | None = None
    """Called for an outage during which a waiter keeps waiting."""
    client_closed: threading.Event | None = None
    """Ends a waiter when it is set."""
    read_only: bool = False
    """Whether it changes nothing although it is not a GET."""

    def __post_init__(self) -> None:
        # A request that cannot be resent must not risk a stale connection.
        self.max_idle_time = MAX_IDLE_TIME if self.repeatable else 0

    def is_closed(self) -> bool:
        return self.client_closed is not None and self.client_closed.is_set()

    def wait_left(self) -> float:
        return 0 if self.wait_until is None else max(0, self.wait_until - monotonic())

    def waited(self) -> float:
        return 0 if self.waiting_since is None else min(monotonic() - self.waiting_since, MAX_WAIT)


@dataclass(slots=True)
class Response:
    status: int
    json: Any
    """None unless the body is JSON."""
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)
    keep_alive: bool = False

    @property
    def retry_after(self) -> float:
        """The seconds in the `Retry-After` header, or 0."""
        value = self.headers.get("retry-after", "")
        return float(value) if value.isdecimal() else 0

    def closes_in_outage(self) -> bool:
        """Whether to leave the node. A healthy one also closes connections, when they are old."""
        return not self.keep_alive and (self.status == 503 or bool(OUTAGE.search(self.body)))

    def raise_for_gateway_error(self) -> None:
        """Raises `AttemptFailed` if this is a proxy's report that no node has answered it."""
        is_problem = isinstance(self.json, dict) and "may_have_counted" in self.json
        if self.status in PROXY_FAILURES and not is_problem:
            cause = ConnectionError(f"a proxy answered {self.status}")
            raise AttemptFailed(cause, sent=True, retry_after=self.retry_after)


class Endpoint:
    def __init__(self, url: str, token: str | None, tls: Tls) -> None:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname or "@" in parts.netloc:
            raise ValueError(f"invalid endpoint {url!r}: expected http[s]://host:port")
        if token and not (token.isascii() and token.isprintable()):
            raise ValueError("the token must be printable ASCII; strip any trailing newline")
        secure = parts.scheme == "https"
        self.url = url
        self.host = parts.hostname
        self.server_name = self.host.removesuffix(".")  # Names in TLS have no final dot (RFC 6066).
        self.port = parts.port or (443 if secure else 80)
        self._tls = (tls or ssl.create_default_context()) if secure else None
        self.address_order = AddressOrder()
        self._prefix = parts.path.rstrip("/")
        self._headers = f"Host: {parts.netloc}\r\n"
        if token:
            self._headers += f"Authorization: Bearer {token}\r\n"

    def _target(self, request: Request, deadline: float) -> str:
        if request.target == READINESS_PATH:
            return request.target  # It rejects `timeout_ms`.
        # The node gives up earlier than we do, so that its answer arrives.
        timeout_ms = min(max(int((deadline - monotonic()) * 800), 1), MAX_NODE_TIMEOUT_MS)
        query = f"timeout_ms={timeout_ms}"
        if request.wait_until is not None:
            query += f"&wait_ms={int(request.wait_left() * 1000)}"
        if waited_ms := int(request.waited() * 1000):
            query += f"&waited_ms={waited_ms}"
        separator = "&" if "?" in request.target else "?"
        return f"{request.target}{separator}{query}"

    def tls_context(self) -> ssl.SSLContext | None:
        """Returns the context for a new connection."""
        if not callable(self._tls):
            return self._tls
        try:
            context = self._tls()
            require_type("its result", context, ssl.SSLContext, "an ssl.SSLContext")
        except Exception as error:
            # As a rejected certificate, it also fails the rest of a batch, and opens no breaker.
            message = f"the tls function failed: {error}"
            raise ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, message) from error
        return context

    def encode(self, request: Request, deadline: float) -> bytes:
        return (
            f"{request.method} {self._prefix}{self._target(request, deadline)}"
            f" HTTP/1.1\r\n{self._headers}{request.headers}"
            f"Content-Length: {len(request.body)}\r\n\r\n"
        ).encode() + request.body

    def protocol_error(self, problem: object) -> ProtocolError:
        message = f"invalid response from {self.url}: {problem}; is it a node's HTTP address?"
        return ProtocolError(message, "protocol-error", may_have_counted=True)


class ResponseParser:
    """Parses one response. Nodes send a Content-Length, but a proxy may use chunks or EOF."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._buffer = b""
        self._received = 0
        self._response: Response | None = None

    def feed(self, data: bytes) -> Response | None:
        """Returns the response once it is complete. Empty `data` means the end of the stream."""
        self._buffer += data
        self._received += len(data)
        try:
            if self._received > MAX_RESPONSE_SIZE:
                raise ValueError("it is too large")
            if self._response is None:
                self._response = self._parse_head()
            response = self._response
            if response and self._parse_body(response, at_eof=not data):
                with suppress(ValueError, RecursionError):
                    response.json = json.loads(response.body.decode())

                # Surplus bytes would be mistaken for the start of the next response.
                response.keep_alive &= not self._buffer
                return response
        except ValueError as error:
            raise self._endpoint.protocol_error(error) from None
        if not data:
            raise ConnectionResetError("the connection closed before the response was complete")
        return None

    def _parse_head(self) -> Response | None:
        # A proxy may send "100 Continue" or "103 Early Hints" before the response.
        while interim := INTERIM_RESPONSE.match(self._buffer):
            self._buffer = self._buffer[interim.end() :]
        head, complete, rest = self._buffer.partition(b"\r\n\r\n")

        # Reject another protocol by its first bytes, even if fewer than seven have arrived.
        if not b"HTTP/1.".startswith(head[:7]) or len(head) > MAX_HEAD_SIZE:
            raise ValueError(f"expected HTTP, got {head[:40]!r}")
        if not complete:
            return None

        self._buffer = rest
        status_line, *lines = head.decode("latin-1").split("\r\n")
        headers = {}
        for line in lines:
            name, _, value = line.partition(":")
            headers[name.lower()] = value.strip()
        connection = headers.get("connection", "").lower()
        closes = status_line.startswith("HTTP/1.0") or "close" in connection
        return Response(int(status_line[9:12]), None, b"", headers, not closes)

    def _parse_body(self, response: Response, at_eof: bool) -> bool:
        if response.status == 204:
            return True
        if "transfer-encoding" in response.headers:
            return self._parse_chunks(response)
        if "content-length" not in response.headers:
            # The body ends when the connection closes.
            response.body = self._buffer
            response.keep_alive = False
            return at_eof
        length = int(response.headers["content-length"])
        if len(self._buffer) < length:
            return False
        response.body = self._buffer[:length]
        self._buffer = self._buffer[length:]
        return True

    def _parse_chunks(self, response: Response) -> bool:
        """Consumes chunks of the form `SIZE CRLF DATA CRLF`. Returns whether the last has come."""
        while True:
            line, complete, rest = self._buffer.partition(b"\r\n")
            if not complete:
                return False
            size = int(line.partition(b";")[0], 16)
            if size < 0:
                raise ValueError("a chunk has a negative size")
            if len(rest) < size + 2:
                return False
            response.body += rest[:size]
            self._buffer = rest[size + 2 :]
            if size == 0:
                response.keep_alive &= rest == b"\r\n"  # Trailers are left unread.
                return True
