"""The test helper on a machine without `ratelimitd`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support import ROOT, TIMEOUT, Cluster

from distributed_rate_limiter import Client
from distributed_rate_limiter.testing import Node

BINARIES = Path(os.environ.get("RATELIMIT_BIN_DIR", ROOT / "target/debug"))
POLICIES = ROOT / "config/limits.toml"
# Under freezegun, the monotonic clock shows the Unix time.
FROZEN_TIME = 1_800_000_000.0

TESTS = f"""
import pytest
from distributed_rate_limiter import Client

limiter = Client(timeout={TIMEOUT})

def test_without_limits():
    pass

@pytest.mark.parametrize("round", [1, 2])
def test_with_limits(ratelimit_node, round):
    assert [limiter.check("own", "key").allowed for _ in range(2)] == [True, False]
"""


def run_pytest(project: Path, url: str, *options: str) -> str:
    (project / "limits.toml").write_text('policy.own.limit = "1/day"')
    (project / "pytest.ini").write_text("[pytest]\nratelimit_policies = limits.toml")
    (project / "test_app.py").write_text(TESTS)
    environment = os.environ | {"RATELIMIT_BIN_DIR": str(project), "RATELIMIT_TEST_URL": url}
    command = [sys.executable, "-m", "pytest", "--quiet", *options]
    return subprocess.run(
        command, cwd=project, env=environment, stdout=subprocess.PIPE, text=True, check=False
    ).stdout


def test_a_suite_takes_over_a_running_node(tmp_path: Path) -> None:
    with Node(POLICIES, binary=BINARIES / "ratelimitd") as running:
        running.reset()
        assert "3 tests collected" in run_pytest(tmp_path, running.endpoints[0], "--collect-only")
        assert "usage" in run_pytest(tmp_path, running.endpoints[0], "--help")
        running.reset()

        assert "3 passed" in run_pytest(tmp_path, running.endpoints[0])
        with pytest.raises(RuntimeError, match="one at a time"):
            running.reset()


def test_without_a_node_only_the_tests_that_need_one_fail(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, url="")
    assert "1 passed, 2 errors" in output
    assert "set RATELIMIT_TEST_URL" in output


def test_a_durable_node_is_not_reset(cluster: Cluster, key: str) -> None:
    with Client(cluster.endpoints, timeout=TIMEOUT) as client:
        assert client.check("inline", key, limit="1/day").allowed
        with pytest.raises(RuntimeError, match="not a test node"):
            Node(POLICIES, url=cluster.endpoints[0])
        assert not client.check("inline", key, limit="1/day").allowed


def test_a_wrong_url_gets_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distributed_rate_limiter.testing._CONNECT_TIMEOUT", 0)
    with pytest.raises(RuntimeError, match=r"cannot reach.*ratelimitd dev"):
        Node(POLICIES, url="http://127.0.0.1:2")
    with pytest.raises(ValueError, match="http://"):
        Node(POLICIES, url="localhost:7480")


def test_a_frozen_clock_does_not_hide_a_missing_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distributed_rate_limiter.testing._CONNECT_TIMEOUT", 0.05)
    monkeypatch.setattr("time.monotonic", lambda: FROZEN_TIME)
    with pytest.raises(RuntimeError, match="cannot reach"):
        Node(POLICIES, url="http://127.0.0.1:2")


def test_a_reset_discards_denials_that_were_cached_under_a_frozen_clock() -> None:
    with (
        Node(POLICIES, binary=BINARIES / "ratelimitd") as node,
        Client(node.endpoints, timeout=TIMEOUT, denial_cache_size=10) as client,
    ):
        for _ in range(2):
            node.reset()
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr("distributed_rate_limiter._cache.monotonic", lambda: FROZEN_TIME)
                patch.setattr("distributed_rate_limiter._core.monotonic", lambda: FROZEN_TIME)
                first, _second, third = (client.check("api", "key", cost=100) for _ in range(3))
            assert first.allowed
            assert third.source == "cached"
