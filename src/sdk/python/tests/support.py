import asyncio
import inspect
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from distributed_rate_limiter import Client

ROOT = Path(__file__).resolve().parents[4]
TIMEOUT = 60.0
"""For a call or a condition that is expected to succeed."""
START_TIMEOUT = 300.0
"""For whatever has to wait until a program has started."""
LONG_DEFAULT_TIMEOUT = f"""
from distributed_rate_limiter._core import Core
Core.__init__.__kwdefaults__["timeout"] = {TIMEOUT}
"""  # Code to run before an example, so that it passes on an overloaded machine.
BURST = 128
"""The most checks that a test sends to a node together.

However slow a node is, it admits this many, but it may shed more; see tests/sdk/README.md.
"""
PIP_SETTINGS = {
    "PIP_CONSTRAINT": str(ROOT / "src/sdk/python/requirements-dev.txt"),
    "PIP_COMPILE": "0",
    "PIP_DISABLE_PIP_VERSION_CHECK": "1",
}
"""The environment in which a page's commands install the pinned versions, and do no more."""

# The commands for `serve` start with these. Gunicorn must not take a slow worker for a hung one.
UVICORN = "uvicorn --fd {fd}"
GUNICORN = "gunicorn --bind fd://{fd} --timeout 0 --graceful-timeout 1 --no-control-socket"

type Connect = Callable[..., Client]
type Cancellation = Future[Callable[[], object]]


@dataclass
class Cluster:
    endpoints: list[str]
    quic: list[str]
    certs: str
    admin_token: str
    pids: list[int] = field(default_factory=list)
    client_token: str | None = None
    control: str = ""


@contextmanager
def start_cluster(*arguments: str) -> Iterator[Cluster]:
    command = [sys.executable, str(ROOT / "tests/sdk/cluster.py"), *arguments]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout
        yield Cluster(**json.loads(process.stdout.readline()))


@contextmanager
def serve(command: str, cluster: Cluster) -> Iterator[int]:
    """Runs a web server, whose `command` has a place for `{fd}`, and yields its port."""
    listener = socket.create_server(("127.0.0.1", 0))
    port = listener.getsockname()[1]
    with serve_on(listener, command, cluster):
        yield port


@contextmanager
def serve_on(listener: socket.socket, command: str, cluster: Cluster) -> Iterator[None]:
    """Like `serve`, but hands `listener` over to the server."""
    with listener:
        fd = listener.fileno()
        server = subprocess.Popen(
            [sys.executable, "-m", *command.format(fd=fd).split()],
            cwd=Path(__file__).parent,
            env={**os.environ, "ENDPOINTS": ",".join(cluster.endpoints)},
            pass_fds=[fd],
        )
    with server:
        try:
            yield
        finally:
            server.send_signal(signal.SIGINT)


class Blocking:
    """Makes an asyncio object look like its blocking twin, so that one test covers both."""

    cancellation = ContextVar[Cancellation]("cancellation")
    """If set, it receives a function with which any thread can cancel the next call."""

    def __init__(self, target: Any, loop: asyncio.AbstractEventLoop) -> None:
        self.target = target
        self.loop = loop

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self.target, "aclose" if name == "close" else name)
        if not inspect.ismethod(attribute):
            return attribute

        def call(*args: Any, **kwargs: Any) -> Any:
            async def run() -> Any:
                task = asyncio.current_task()
                cancellation = self.cancellation.get(None)
                if task and cancellation and not cancellation.done():
                    cancellation.set_result(lambda: self.loop.call_soon_threadsafe(task.cancel))
                if inspect.isasyncgenfunction(attribute):
                    return [item async for item in attribute(*args, **kwargs)]
                result = attribute(*args, **kwargs)
                return await result if inspect.isawaitable(result) else result

            result = asyncio.run_coroutine_threadsafe(run(), self.loop).result()
            return Blocking(result, self.loop) if hasattr(result, "__aenter__") else result

        return call

    def __enter__(self) -> Any:
        return self.__getattr__("__aenter__")()

    def __exit__(self, *_: object) -> None:
        self.__getattr__("__aexit__")()


@contextmanager
def listen(handle: Callable[[socket.socket], object]) -> Iterator[str]:
    """Runs `handle` in a thread for each connection to the URL that this yields."""

    def serve(connection: socket.socket) -> None:
        with connection, suppress(OSError):
            handle(connection)

    def accept() -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=serve, args=[server.accept()[0]], daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=accept)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.getsockname()[1]}"
        finally:
            server.shutdown(socket.SHUT_RDWR)
            thread.join()


def relay(endpoint: str, deliver: Callable[[bytes], bool]) -> Callable[[socket.socket], None]:
    """Forwards to a real node, but hangs up instead of answering if `deliver(request)` is false."""

    def handle(client: socket.socket) -> None:
        with socket.create_connection(("127.0.0.1", int(endpoint.rsplit(":")[-1]))) as node:
            while request := read_message(client):
                node.sendall(request)
                response = read_message(node)
                if not deliver(request):
                    return
                client.sendall(response)

    return handle


def read_message(connection: socket.socket) -> bytes:
    message = b""
    while data := connection.recv(65536):
        message += data
        head, complete, body = message.partition(b"\r\n\r\n")
        length = head.lower().partition(b"content-length: ")[2].partition(b"\r")[0]
        if complete and len(body) >= int(length or 0):
            break
    return message


def eventually(condition: Callable[[], object], timeout: float = TIMEOUT) -> None:
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.02)
