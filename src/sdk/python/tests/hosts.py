"""Compares a host library on Redis with the same library on our store.

`UPDATE_MANUAL=1 pytest tests/test_host_*.py` rewrites the manual's tables from the results.
"""

import inspect
import os
import re
import secrets
import shutil
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

import redis
from django.core.exceptions import ImproperlyConfigured
from limits.errors import ConfigurationError
from support import ROOT, TIMEOUT, eventually

import distributed_rate_limiter.limits  # noqa: F401 (registers drl://)

PAGE = ROOT / "src/docs/sdks/python-frameworks.md"
HOUR = 3600

# What an end user might send to a key function or a cost function.
HOSTILE_KEYS = ["k" * 70_000, "\ud800", "\0", "é/1/1/second"]
HOSTILE_COSTS = [-1, "many", None, float("nan"), float("inf"), 10**30]

# The notes that several hosts share.
NO_RESET = "The method does not clear any counts."
FULL_KEY = "With `fixed-window`, a key that has no permits left is denied even if the cost is 0."
NOT_SWALLOWED = (
    "These options take effect only during an outage. A caller cannot use a malformed key or an "
    "invalid cost to get past the limit."
)


@contextmanager
def start_redis() -> Iterator[str]:
    """Yields the path of a Redis server's socket."""
    # Debian's redis-tools has the server under another name, and the name selects the program.
    program = shutil.which("redis-server") or shutil.which("redis-check-rdb")
    assert program, "Redis is not installed; run tools/test-sdks python"

    def is_ready() -> object:
        try:
            with redis.Redis(unix_socket_path=path) as client:
                return os.path.exists(path) and client.ping()
        except redis.RedisError:
            return False

    with tempfile.TemporaryDirectory() as directory:
        path = f"{directory}/socket"
        command = ["redis-server", "--port", "0", "--unixsocket", path, "--save", ""]
        with subprocess.Popen(command, executable=program, stdout=subprocess.DEVNULL) as server:
            try:
                eventually(is_ready)
                yield path
            finally:
                server.kill()


class Store:
    """Redis or the cluster, with a key prefix that nothing else uses."""

    def __init__(self, uri: str, cleanup: ExitStack) -> None:
        self.uri = uri
        self.is_ours = uri.startswith("drl")
        self.prefix = secrets.token_hex(8)
        self.options: dict[str, Any] = {"key_prefix": self.prefix, "socket_timeout": TIMEOUT}
        self.cleanup = cleanup

    def unreachable(self) -> Store:
        store = Store("drl://127.0.0.1:1" if self.is_ours else "redis://127.0.0.1:1", self.cleanup)
        store.options["socket_timeout"] = 0.02
        return store


class Answer(NamedTuple):
    admitted: bool
    details: object = None


Scenario = Callable[[Store], list[Answer]]


@dataclass
class Case:
    options: str
    """The options and methods that the scenario uses, separated by spaces."""
    scenario: Scenario
    note: str = ""
    """How ours differs. A case without a note must give the same answers on both stores."""


@dataclass
class Stores:
    redis: str
    ours: str

    def compare(self, case: Case) -> str | None:
        """Returns how ours differs in a case, if it does, and asserts that it admits no more."""
        with ExitStack() as cleanup:
            expected = case.scenario(Store(self.redis, cleanup))
            try:
                actual = case.scenario(Store(self.ours, cleanup))
            except ConfigurationError, ImproperlyConfigured:
                if not case.note:
                    raise
                return f"Not supported. {case.note}"

        for index, (ours, theirs) in enumerate(zip(actual, expected, strict=True)):
            context = f"{case.options}, answer {index}: {ours}, but {theirs} with Redis"
            assert theirs.admitted or not ours.admitted, context
            assert case.note or ours == theirs, context
        if not case.note:
            return None
        is_stricter = sum(a.admitted for a in actual) < sum(a.admitted for a in expected)
        assert is_stricter, f"{case.options} is not stricter; remove its note"
        return case.note

    def check_table(self, host: str, cases: list[Case], options: set[str]) -> None:
        """Runs `cases`, which must cover the host's `options`, and checks the manual's table."""
        listed = {option for case in cases for option in case.options.split()}
        assert options <= listed, f"no case covers {sorted(options - listed)}"

        differences = defaultdict[str, set[str]](set)
        for case in cases:
            if difference := self.compare(case):
                differences[difference].update(case.options.split())
        table = format_comparison(differences)

        text = PAGE.read_text()
        marker = f"<!-- Generated by src/sdk/python/tests/test_host_{host}.py -->\n\n"
        assert marker in text, f"the manual lacks {marker}"
        table_and_paragraph = r"(\|.*\n)+\n(.+\n)+"
        assert re.search(re.escape(marker) + table_and_paragraph, text), "the table is missing"
        updated = re.sub(re.escape(marker) + table_and_paragraph, lambda _: marker + table, text)
        if os.environ.get("UPDATE_MANUAL"):
            PAGE.write_text(updated)
        else:
            assert text == updated, f"the table is stale; run with UPDATE_MANUAL=1 for:\n{table}"


def format_comparison(differences: dict[str, set[str]]) -> str:
    """Returns a table of the `differences`, and the paragraph that follows it."""
    table = "| Option or method | Difference from Redis |\n|---|---|\n"
    for difference, names in differences.items():
        table += f"| {format_names(names)} | {difference} |\n"
    return f"{table}\nThe other options and methods work as they do with Redis.\n"


def format_names(names: set[str]) -> str:
    return ", ".join(f"`{name}`" for name in sorted(names))


def parameters(*functions: Callable[..., object]) -> set[str]:
    return {
        name
        for function in functions
        for name, parameter in inspect.signature(function).parameters.items()
        if parameter.kind != parameter.VAR_KEYWORD and name != "self"
    }


def members(*classes: type) -> set[str]:
    return {name for cls in classes for name in vars(cls) if not name.startswith("_")}


def http_answer(status: int, headers: Iterable[tuple[str, str]], body: object) -> Answer:
    """Describes a response under an hourly limit, without its times."""
    details = {name.lower(): value for name, value in headers}
    if retry_after := details.get("retry-after"):
        assert not retry_after.isdigit() or int(retry_after) <= HOUR, retry_after
        details["retry-after"] = "seconds" if retry_after.isdigit() else "a date"
    if "x-ratelimit-reset" in details:
        details["x-ratelimit-reset"] = "a time"
    return Answer(status != 429 and status < 500, (status, details, body))
