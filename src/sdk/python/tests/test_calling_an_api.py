"""The guide "Calling a rate-limited API". The other SDKs' tests run their own blocks of it."""

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support import PIP_SETTINGS, ROOT, START_TIMEOUT, TIMEOUT

from distributed_rate_limiter import Client

BINARIES = Path(os.environ.get("RATELIMIT_BIN_DIR", ROOT / "target/debug"))
EXAMPLE = ROOT / "src/sdk/python/examples/calling_an_api"
GUIDE = (ROOT / "src/docs/guides/calling-an-api.md").read_text()


def blocks(language: str) -> list[str]:
    return re.findall(f"```{language}\n(.*?)```", GUIDE, re.DOTALL)


START, INSTALL, SCRIPT = blocks("sh")

FORKED_WORKERS = """
import multiprocessing, types
import workers
from openai.resources.chat import Completions
fork = multiprocessing.get_context("fork")
workers.multiprocessing = types.SimpleNamespace(get_context=lambda _: fork)
workers.main()
"""


@pytest.fixture
def endpoint(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Starts the guide's node on free ports, and exports what `tools/dev` would print."""
    program, *arguments = shlex.split(START)
    assert program == "tools/dev"
    command = [f"{BINARIES}/ratelimitd", "dev", *arguments, "--json", "--listen", "127.0.0.1:0"]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as dev:
        assert dev.stdout
        node = json.loads(dev.stdout.readline())
        monkeypatch.setenv("PATH", str(BINARIES), prepend=os.pathsep)
        monkeypatch.setenv("RATELIMIT_ENDPOINTS", ",".join(node["quic"] + node["endpoints"]))
        monkeypatch.setenv("RATELIMIT_CERTS", node["certs"])
        yield node["endpoints"][0]


def run(*command: str, cwd: Path = ROOT) -> str:
    return subprocess.check_output(command, cwd=cwd, text=True, timeout=START_TIMEOUT)


def run_workers(*options: str) -> str:
    """Runs the example with workers that are forked, and so need not each import `openai`."""
    return run(sys.executable, "-c", FORKED_WORKERS, *options, cwd=EXAMPLE)


def test_the_commands_print_what_the_guide_shows(
    endpoint: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "src").symlink_to(ROOT / "src")
    for name, value in PIP_SETTINGS.items():
        monkeypatch.setenv(name, value)
    run("sh", "-ec", INSTALL, cwd=tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path / "target/example/bin"), prepend=os.pathsep)

    # The example's margin holds for any delay, and so on a machine of any speed.
    for block in blocks("console"):
        command, output = block.removeprefix("$ ").replace("\\\n", "").split("\n", 1)
        assert run("sh", "-ec", command.replace("http://127.0.0.1:7480", endpoint)) == output
    assert run("sh", "-ec", SCRIPT).count("fetching") == 20


def test_streams_and_the_retries_of_openai_are_counted(endpoint: str) -> None:
    output = run_workers("--stream")
    assert output == "served: 24, busy: 1, over a limit: 0\n"
    with Client(endpoint, timeout=TIMEOUT) as limiter:
        _, daily = limiter.usage("provider-requests", "our-account").limits
    assert daily.used == 25


def test_a_pause_stops_all_workers(endpoint: str) -> None:
    output = run_workers("--retry-after", "3600")
    assert "gave up" in output

    output = run_workers()
    assert output.count("gave up: denied by provider-requests") == 4
    assert "served: 0, busy: 0, over a limit: 0" in output


@pytest.mark.parametrize(("language", "file"), [("toml", "limits.toml"), ("python", "throttle.py")])
def test_the_guide_quotes_the_example(language: str, file: str) -> None:
    assert blocks(language)[0] in (EXAMPLE / file).read_text()
