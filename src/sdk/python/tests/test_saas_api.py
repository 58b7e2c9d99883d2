"""The guide "Building a SaaS API", and its example."""

import os
import re
import runpy
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from fastapi.testclient import TestClient
from support import LONG_DEFAULT_TIMEOUT, ROOT, START_TIMEOUT, TIMEOUT, Cluster, start_cluster

from distributed_rate_limiter import Client
from distributed_rate_limiter._core import Core

EXAMPLE = ROOT / "src/sdk/python/examples/saas_api"
GUIDE = (ROOT / "src/docs/guides/saas-api.md").read_text()
ALICE = {"x-api-key": "alice-key"}
BOB = {"x-api-key": "bob-key"}
CAROL = {"x-api-key": "carol-key"}


def blocks(language: str) -> list[str]:
    return re.findall(f"```{language}\n(.*?)```", GUIDE, re.DOTALL)


def without_dates(text: str) -> str:
    return re.sub(r"Retry in (about )?\d+ \w+|\d{4}-\d\d(?=-01T)", "", text)


@pytest.fixture(scope="module")
def node() -> Iterator[Cluster]:
    """Unlike the node of `run`, this one insists on a client token."""
    with start_cluster("--secure") as node:
        yield node


@pytest.fixture
def admin(node: Cluster) -> Iterator[Client]:
    tls = ssl.create_default_context(cafile=f"{node.certs}/ca.pem")
    with Client(node.endpoints, tls=tls, token=node.admin_token, timeout=TIMEOUT) as admin:
        # With windows of a minute, the results would depend on the speed of the machine.
        policies = (EXAMPLE / "limits.toml").read_text().replace("/min", "/day")
        admin.put_policies(policies, etag=admin.get_policies().etag)
        yield admin
        admin.reset("address", "testclient")
        admin.reset("user", "alice")


@pytest.fixture
def api(node: Cluster, admin: Client, monkeypatch: pytest.MonkeyPatch) -> Iterator[TestClient]:
    assert node.client_token
    assert Core.__init__.__kwdefaults__
    monkeypatch.setitem(Core.__init__.__kwdefaults__, "timeout", TIMEOUT)
    monkeypatch.setenv("SSL_CERT_FILE", f"{node.certs}/ca.pem")
    monkeypatch.setenv("RATELIMIT_ENDPOINTS", ",".join(node.endpoints))
    monkeypatch.setenv("RATELIMIT_TOKEN", node.client_token)
    monkeypatch.setenv("LIMITER_ADMIN_TOKEN", node.admin_token)
    monkeypatch.setenv("BILLING_SECRET", "secret")
    with TestClient(runpy.run_path(str(EXAMPLE / "app.py"))["app"]) as api:
        yield api


def test_the_guide_can_be_followed(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(LONG_DEFAULT_TIMEOUT)
    environment = {"RATELIMIT_BIN_DIR": str(ROOT / "target/debug"), **os.environ}
    environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment["PYTHONPATH"] = str(tmp_path)

    lines = "".join(blocks("console")).splitlines(keepends=True)
    script = "".join(line.removeprefix("$ ") for line in lines if line.startswith(("$ ", " ")))
    shown = "".join(line for line in lines if not line.startswith(("$ ", " ")))

    [start] = blocks("sh")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        script = script.replace(":8000", f":{listener.getsockname()[1]}")
        fd = listener.fileno()
        command = [start.strip(), "--fd", str(fd)]
        server = subprocess.Popen(command, cwd=ROOT, env=environment, pass_fds=[fd])
    with server:
        try:
            output = subprocess.check_output(
                ["sh", "-ec", script], text=True, timeout=START_TIMEOUT
            )
        finally:
            server.send_signal(signal.SIGINT)
    assert without_dates(output) == without_dates(shown)


@pytest.mark.parametrize(("language", "file"), [("toml", "limits.toml"), ("python", "app.py")])
def test_the_guide_quotes_the_example(language: str, file: str) -> None:
    assert blocks(language)
    for block in blocks(language):
        assert block in (EXAMPLE / file).read_text()


def test_a_users_denial_is_logged_and_costs_no_quota(
    api: TestClient, admin: Client, caplog: pytest.LogCaptureFixture
) -> None:
    admin.set_usage("user", "alice", [60])
    denied = api.get("/forecast", headers=ALICE)
    assert denied.json()["detail"].startswith("Rate limit exceeded: 60/day.")
    assert "user denied alice: 60/day" in caplog.text
    assert api.get("/usage", headers=BOB).json()["used"] == 0


def test_guessing_api_keys_is_limited_by_address(api: TestClient, admin: Client) -> None:
    admin.set_usage("address", "testclient", [299])
    guesses = [api.get("/forecast", headers={"x-api-key": "guess"}) for _ in range(2)]
    assert [guess.status_code for guess in guesses] == [401, 429]


def test_only_the_billing_system_changes_a_plan(api: TestClient) -> None:
    assert api.put("/customers/acme/plan", json={"plan": "pro"}, headers=ALICE).status_code == 403
    assert api.get("/usage", headers=ALICE).json()["plan"] == "free"

    # A billing system may repeat a message, so downgrading a free customer must succeed.
    billing = {"x-billing-secret": "secret"}
    assert api.put("/customers/acme/plan", json={"plan": "free"}, headers=billing).is_success


def test_a_blocked_customer_is_shown_no_quota(api: TestClient, admin: Client) -> None:
    admin.block("plan", "globex", note="unpaid invoice")
    denied = api.get("/forecast", headers=CAROL)
    assert denied.json() == {"detail": "Access is blocked."}
    assert denied.headers["RateLimit"] == '"plan";r=0;t=60;a=0;w=60'
    assert api.get("/usage", headers=CAROL).status_code == 403
