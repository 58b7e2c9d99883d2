"""A stand-in for OpenAI's chat completions, which enforces its limits by itself.

`python provider.py RETRY_AFTER` prints its URL, and serves until its standard input is closed.
"""

import json
import random
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

REQUESTS_PER_SECOND = 10
TOKENS_PER_SECOND = 2500
CONCURRENT_CALLS = 2


class Provider(ThreadingHTTPServer):
    """It refuses the first call although that is within the limits."""

    def __init__(self, retry_after: str) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.retry_after = retry_after
        self.results = {"served": 0, "busy": 0, "over a limit": 0}
        self._is_busy = True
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
    server: Provider

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        max_tokens = request["max_completion_tokens"]
        tokens = random.randint(max_tokens * 3 // 4, max_tokens)
        message = {"role": "assistant", "content": "Hello."}

        if not self.server.generate(tokens):
            self._respond(429, {"Retry-After": self.server.retry_after}, "too many requests")
        elif request.get("stream"):
            chunk = json.dumps({"choices": [{"delta": message}]})
            events = f"data: {chunk}\n\ndata: [DONE]\n\n"
            self._respond(200, {"Content-Type": "text/event-stream"}, events)
        else:
            completion = {"choices": [{"message": message}], "usage": {"total_tokens": tokens}}
            self._respond(200, {"Content-Type": "application/json"}, json.dumps(completion))

    def _respond(self, status: int, headers: dict[str, str], body: str) -> None:
        self.send_response_only(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body.encode())


if __name__ == "__main__":
    provider = Provider(retry_after=sys.argv[1])
    threading.Thread(target=provider.serve_forever, daemon=True).start()
    print(provider.url, flush=True)
    sys.stdin.read()
