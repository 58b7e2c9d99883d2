"""The example of the guide "Calling a rate-limited API"."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support import ROOT, TIMEOUT

from distributed_rate_limiter import Client
from distributed_rate_limiter.testing import Node

EXAMPLE = ROOT / "src/sdk/python/examples/calling_an_api"
GUIDE = (ROOT / "src/docs/guides/calling-an-api.md").read_text()


@pytest.fixture
def node() -> Iterator[Node]:
    binaries = Path(os.environ.get("RATELIMIT_BIN_DIR", ROOT / "target/debug"))
    with Node(EXAMPLE / "limits.toml", binary=binaries / "ratelimitd") as node:
        yield node


def run_workers(node: Node, *arguments: str) -> str:
    command = [sys.executable, str(EXAMPLE / "workers.py"), *arguments]
    environment = {**os.environ, "RATELIMIT_ENDPOINTS": node.endpoints[0]}
    return subprocess.check_output(command, env=environment, text=True, timeout=5 * TIMEOUT)


def test_workers_stay_within_the_limits(node: Node) -> None:
    # The example's margin holds for any delay, and so on a machine of any speed.
    output = run_workers(node, "--busy")
    assert output == "paused all workers for 2 s\nserved: 24, over a limit: 0\n"
    assert output in GUIDE


def test_a_pause_stops_all_workers(node: Node) -> None:
    with Client(node.endpoints, timeout=TIMEOUT) as limiter:
        limiter.pause("provider-requests", "our-account", 3600)
    output = run_workers(node)
    assert output.count("gave up") == 4
    assert "served: 0, over a limit: 0" in output


@pytest.mark.parametrize(("language", "file"), [("toml", "limits.toml"), ("python", "workers.py")])
def test_the_guide_quotes_the_example(language: str, file: str) -> None:
    [block] = re.findall(f"```{language}\n(.*?)```", GUIDE, re.DOTALL)
    assert block in (EXAMPLE / file).read_text()
