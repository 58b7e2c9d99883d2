"""A stand-in for somebody else's API, which enforces its limits by itself."""

import random
import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

REQUESTS_PER_SECOND = 10
TOKENS_PER_SECOND = 2500
CONCURRENT_CALLS = 2


class Provider(ThreadingHTTPServer):
    """If `is_busy`, it refuses the first call although that is within the limits."""

    def __init__(self, is_busy: bool) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.results: Counter[str] = Counter()
        self._is_busy = is_busy
        self._lock = threading.Lock()
        self._calls: list[tuple[float, int]] = []  # the time and the tokens of each
        self._running = 0

    def generate(self, tokens: int) -> bool:
        """Serves a call, or returns False to refuse it."""
        with self._lock:
            result = self._admit(tokens)
            self.results[result] += 1
        if result != "served":
            return False

        time.sleep(0.05)
        with self._lock:
            self._running -= 1
        return True

    def _admit(self, tokens: int) -> str:
        if self._is_busy:
            self._is_busy = False
            return "busy"

        now = time.monotonic()
        recent = [cost for at, cost in self._calls if now - at < 1]
        if (
            len(recent) >= REQUESTS_PER_SECOND
            or sum(recent) + tokens > TOKENS_PER_SECOND
            or self._running >= CONCURRENT_CALLS
        ):
            return "over a limit"

        self._calls.append((now, tokens))
        self._running += 1
        return "served"


class Handler(BaseHTTPRequestHandler):
    """The request's body is the most tokens to use, and the response's is the number used."""

    server: Provider

    def do_POST(self) -> None:
        max_tokens = int(self.rfile.read(int(self.headers["Content-Length"])))
        tokens = random.randint(max_tokens * 3 // 4, max_tokens)
        if self.server.generate(tokens):
            self.send_response_only(200)
            self.end_headers()
            self.wfile.write(str(tokens).encode())
        else:
            self.send_response_only(429)
            self.send_header("Retry-After", "2")
            self.end_headers()
