"""A faulty HTTP/1.1 proxy in front of real nodes. README.md describes its faults and steps."""

import asyncio
import contextlib
import json
import math
import socket
from dataclasses import dataclass
from functools import partial
from http.client import responses
from urllib.parse import parse_qs, urlsplit

# For whatever is expected to succeed. It is also the longest timeout that a node accepts.
HANG_TIMEOUT_S = 60
MAY_HAVE_COUNTED = ("response-lost", "storage-failed", "deadline-exceeded", "internal")
STATUSES = {"deadline-exceeded": 504, "internal": 500, "key-overloaded": 409, "queue-full": 409}
TRANSPORT_FAULTS = ("hang", "drop", "gateway", "delay")


class ExpectationError(Exception):
    """The client or the application under test has misbehaved."""


@dataclass
class Message:
    """An HTTP request or response."""

    start_line: str
    headers: dict
    body: bytes = b""

    @classmethod
    async def read(cls, reader):
        head = await reader.readuntil(b"\r\n\r\n")
        start_line, *lines = head.decode().strip().split("\r\n")
        fields = (line.split(":", 1) for line in lines)
        headers = {name.lower(): value.strip() for name, value in fields}

        body = await reader.readexactly(int(headers.pop("content-length", 0)))
        if headers.pop("transfer-encoding", None) == "chunked":
            while size := int(await reader.readuntil(b"\r\n"), 16):
                body += await reader.readexactly(size)
                await reader.readline()
            await reader.readline()
        return cls(start_line, headers, body)

    @classmethod
    def response(cls, status, text, content_type="application/json"):
        start_line = f"HTTP/1.1 {status} {responses.get(status, 'Unknown')}"
        return cls(start_line, {"content-type": content_type}, text.encode())

    @classmethod
    def get(cls, target):
        return cls(f"GET {target} HTTP/1.1", {"host": "localhost"})

    @property
    def url(self):
        return urlsplit(self.start_line.split()[1])

    @property
    def status(self):
        return int(self.start_line.split()[1])

    def encode(self):
        headers = {**self.headers, "content-length": len(self.body)}
        fields = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        return f"{self.start_line}\r\n{fields}\r\n".encode() + self.body


async def connect(endpoint):
    url = urlsplit(endpoint)
    return await asyncio.open_connection(url.hostname, url.port)


async def send(endpoint, request):
    """Sends a request on a new connection, and returns the response."""
    reader, writer = await connect(endpoint)
    with contextlib.closing(writer):
        writer.write(request.encode())
        return await Message.read(reader)


@contextlib.contextmanager
def serving(writer):
    """Closes a connection afterwards. Neither a hang-up nor our own shutdown is an error."""
    with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
        yield


def kind_of(request):
    match request.url.path.split("/")[1:]:
        case ["healthz" | "readyz"]:
            return "probe"
        case ["v1", "check" | "batch", *_]:
            return "check"
        case ["v1", "charge"]:
            return "charge"
        case ["v1", "settlements"]:
            return "settle"
        case ["v1", "reservations"]:
            return "reserve"
        case ["v1", "reservations", _]:
            return "cancel"
        case ["v1", "reservations", _, action]:
            return action
        case _:
            return "other"


def keys_of(request):
    """Returns the first key of each call in a request, or None for a call without keys."""
    if request.url.path == "/v1/settlements":
        return [None for _ in json.loads(request.body)["requests"]]
    if kind_of(request) not in ("check", "charge", "reserve"):
        return [None]
    if not request.body:
        return parse_qs(request.url.query).get("key", [None])
    body = json.loads(request.body)
    calls = body.get("requests", [body])
    return [call.get("checks", [call])[0].get("key") for call in calls]


def problem_response(request, fault):
    """Returns what a node would answer if every call in the request had the fault's problem."""
    code = fault["code"]
    problem = {
        "type": f"/openapi.json#/x-problems/{code}",
        "title": code,
        "status": STATUSES.get(code, 503),
        "detail": "injected by the faulty proxy",
        "code": code,
        "may_have_counted": fault.get("may_have_counted", code in MAY_HAVE_COUNTED),
    }
    if "retry_after_ms" in fault:
        problem["retry_after_ms"] = fault["retry_after_ms"]
    if fault.get("lasting"):
        problem["lasting"] = True

    if request.url.path in ("/v1/batch", "/v1/settlements"):
        results = [problem for _ in keys_of(request)]
        return Message.response(200, json.dumps({"results": results}))

    response = Message.response(problem["status"], json.dumps(problem), "application/problem+json")
    if "retry_after_ms" in fault:
        response.headers["retry-after"] = math.ceil(fault["retry_after_ms"] / 1000)
    return response


class Listener:
    """A port that either accepts or refuses connections."""

    def __init__(self, respond, tls):
        self._respond = respond
        self._tls = tls
        self._server = None
        self._writers = []
        self._stale_writers = []
        self.connections = 0

        # This socket never listens. It keeps other processes off the port while we refuse.
        self._placeholder = socket.socket()
        self._placeholder.bind(("127.0.0.1", 0))
        self._placeholder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        self._port = self._placeholder.getsockname()[1]
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self._port}"

    async def accept(self):
        if not self._server:
            self._server = await asyncio.start_server(
                self._serve, "127.0.0.1", self._port, ssl=self._tls, reuse_port=True
            )

    def refuse(self):
        if self._server:
            self._server.close()
            self._server = None
        while self._writers:
            self._writers.pop().close()

    def make_stale(self):
        """Makes each open connection close at its next request."""
        self._stale_writers = list(self._writers)

    async def _serve(self, reader, writer):
        self.connections += 1
        self._writers.append(writer)
        with serving(writer):
            while response := await self._respond_to_next(reader, writer):
                writer.write(response.encode())
                if response.headers.get("connection") == "close":
                    return

    async def _respond_to_next(self, reader, writer):
        request = await Message.read(reader)
        if writer in self._stale_writers:
            return None
        if b"wait_ms" not in request.encode():
            return await self._respond(request)

        # The node must learn that a waiter has hung up.
        response = asyncio.create_task(self._respond(request))
        try:
            while not (response.done() or reader.at_eof() or reader.exception()):
                await asyncio.wait([response], timeout=0.01)
            return response.result() if response.done() else None
        finally:
            response.cancel()


class Proxy:
    """One endpoint for each of `nodes`. They share a fault and a record of requests."""

    def __init__(self, nodes, tls=None):
        self._nodes = nodes
        self._listeners = [
            Listener(partial(self._respond, endpoint), tls) for endpoint in range(len(nodes))
        ]
        self._requests = []
        self._requests_before_fault = 0
        self._fault = {"fault": "none"}
        self._faulted_keys = []
        self._fault_replaced = asyncio.Event()
        self.endpoints = [listener.url for listener in self._listeners]

    async def start(self):
        for listener in self._listeners:
            await listener.accept()

    async def set_fault(self, fault):
        """Runs a `fault` step."""
        self._fault = fault
        self._requests_before_fault = len(self._requests)
        self._faulted_keys = []
        self._fault_replaced.set()
        self._fault_replaced = asyncio.Event()
        for endpoint, listener in enumerate(self._listeners):
            if fault["fault"] == "stale" and self._is_faulty(endpoint):
                listener.make_stale()
            if fault["fault"] == "refuse" and self._is_faulty(endpoint):
                listener.refuse()
            else:
                await listener.accept()

    def requests(self, since_fault=False, **fields):
        """Returns the requests so far that have the given `kind`, `key` and `endpoint`."""
        start = self._requests_before_fault if since_fault else 0
        return [request for request in self._requests[start:] if fields.items() <= request.items()]

    async def expect_requests(self, step):
        """Runs a `requests` step."""
        selectors = ("kind", "key", "endpoint", "since_fault")
        fields = {name: step[name] for name in selectors if name in step}
        minimum = step.get("min", 0)
        maximum = step.get("max", math.inf)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HANG_TIMEOUT_S):
                while len(self.requests(**fields)) < minimum:
                    await asyncio.sleep(0.01)

        requests = self.requests(**fields)
        endpoints = [request["endpoint"] for request in requests]
        is_spread = len(set(endpoints)) >= step.get("min_endpoints", 0)
        if not (minimum <= len(endpoints) <= maximum and is_spread):
            raise ExpectationError(
                f"expected {step}, got {len(endpoints)} at endpoints {endpoints}"
            )

        connections = sum(listener.connections for listener in self._listeners)
        if connections > step.get("max_connections", math.inf):
            raise ExpectationError(f"expected {step}, got {connections} connections")

        is_batched = any(request["batch"] > 1 for request in requests)
        if is_batched != step.get("batched", is_batched):
            raise ExpectationError(f"expected {step}, but `batched` is {is_batched}")

    def _is_faulty(self, endpoint):
        return endpoint in self._fault.get("endpoints", [endpoint])

    def _choose_fault(self, endpoint, kind, key):
        fault = self._fault
        if not self._is_faulty(endpoint):
            return "none"
        if kind == "probe":
            affects_probes = fault["fault"] in TRANSPORT_FAULTS and "count" not in fault
            return fault["fault"] if affects_probes else "none"
        if self._faulted_keys.count(key) >= fault.get("count", math.inf):
            return fault.get("then", "none")
        self._faulted_keys.append(key)
        return fault["fault"]

    async def _respond(self, endpoint, request):
        """Returns the response, or None to close the connection without one."""
        node = self._nodes[endpoint]
        kind = kind_of(request)
        keys = keys_of(request)
        fault_replaced = self._fault_replaced
        self._requests += [
            {"endpoint": endpoint, "kind": kind, "key": key, "batch": len(keys)} for key in keys
        ]

        if request.url.path == "/readyz" and endpoint in self._fault.get("not_ready", []):
            return problem_response(request, {"code": "not-ready"})

        match self._choose_fault(endpoint, kind, keys[0]):
            case "none" | "stale":
                return await send(node, request)
            case "refuse":
                return None
            case "hang":
                await fault_replaced.wait()
                return None
            case "drop":
                await send(node, request)
                return None
            case "hold":
                response = await send(node, request)
                await fault_replaced.wait()
                return response
            case "delay":
                await asyncio.sleep(self._fault["ms"] / 1000)
                return await send(node, request)
            case "answer":
                return problem_response(request, self._fault)
            case "gateway":
                return Message.response(self._fault["status"], "<h1>Error</h1>", "text/html")
            case "close":
                response = await send(node, request)
                response.headers["connection"] = "close"
                return response
            case unknown:
                raise ValueError(f"unknown fault `{unknown}`")
