"""Runs the examples in processes of their own, with the policies that `tools/dev` serves."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support import LONG_DEFAULT_TIMEOUT, ROOT

from distributed_rate_limiter.testing import Node

SDK = Path(__file__).parents[1]
POLICIES = ROOT / "config/limits.toml"
README = (SDK / "README.md").read_text().partition("\n## Replacing Redis")[0]
USAGE, TESTING = README.split("\n## Testing your application")

DJANGO_SETTINGS = """
from django.conf import settings
settings.configure()
"""

SEND_REQUESTS = """
import asyncio, contextlib
from types import SimpleNamespace
from fastapi.testclient import TestClient
from starlette.requests import ClientDisconnect
from examples.fastapi_app import app as example

for each in (example, app):
    policies = TestClient(each).get("/", headers={"x-user": "bob"}).headers["RateLimit-Policy"]
    assert '"api"' in policies and '"per-address' in policies

blocked = {"X-Forwarded-For": "10.0.0.1, 203.0.113.9"}
assert flask_app.test_client().get("/").status_code == 404
assert flask_app.test_client().get("/", headers=blocked).status_code == 429

request = SimpleNamespace(META={}, user=SimpleNamespace(username="bob"))
assert ApiThrottle().allow_request(request, SimpleNamespace(headers={}))

async def hang_up_after_one_word():
    async def send(message):
        if message.get("body"):
            raise OSError

    scope = {"type": "http", "method": "GET", "path": "/chat", "query_string": b"customer=gone"}
    scope |= {"asgi": {"spec_version": "2.4"}, "headers": []}
    with contextlib.suppress(ClientDisconnect):
        await app(scope, asyncio.Queue().get, send)
    _, tokens, permits = await limiter.usage("llm", "gone")
    assert (tokens.used, permits.used) == (1, 0)

asyncio.run(hang_up_after_one_word())
admin.block("llm", "gone")
assert TestClient(app).get("/chat?customer=gone").status_code == 429
"""


@pytest.fixture(autouse=True)
def binaries(monkeypatch: pytest.MonkeyPatch) -> None:
    if "RATELIMIT_BIN_DIR" not in os.environ:
        monkeypatch.setenv("RATELIMIT_BIN_DIR", str(ROOT / "target/debug"))


def code_blocks(text: str, language: str = "python") -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", text, re.S)


def test_the_examples_run() -> None:
    with Node(POLICIES) as node:
        url = node.endpoints[0]
        parts = [LONG_DEFAULT_TIMEOUT, DJANGO_SETTINGS, *code_blocks(USAGE), SEND_REQUESTS]
        code = re.sub(r"http://127.0.0.1:748\d", url, "\n".join(parts))
        environment = {**os.environ, "RATELIMIT_ENDPOINTS": url, "ADMIN_TOKEN": node.admin_token}
        subprocess.run([sys.executable, "-c", code], cwd=SDK, env=environment, check=True)


def test_the_fixture_resets_the_node_and_the_denial_cache(tmp_path: Path) -> None:
    [application] = [block for block in code_blocks(USAGE) if "app = FastAPI(" in block]
    [settings] = code_blocks(TESTING, "toml")
    [test] = code_blocks(TESTING)
    lasting_cache = "import distributed_rate_limiter._cache as cache\ncache.MAX_AGE = 3600\n"
    files = {
        "limits.toml": POLICIES.read_text(),
        "pyproject.toml": settings,
        "conftest.py": f"{LONG_DEFAULT_TIMEOUT}{lasting_cache}import main",
        "main.py": application,
        "test_first.py": test,
        "test_second.py": test,
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    subprocess.run([sys.executable, "-m", "pytest", "--quiet"], cwd=tmp_path, check=True)


def test_a_node_says_why_it_cannot_start(tmp_path: Path) -> None:
    policies = tmp_path / "limits.toml"
    policies.write_text('policy.api.limit = "plenty"')
    with pytest.raises(RuntimeError, match="plenty"):
        Node(policies)
    with pytest.raises(FileNotFoundError, match="RATELIMIT_BIN_DIR"):
        Node(policies, binary=tmp_path / "missing")
