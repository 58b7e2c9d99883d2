"""Runs every code block of the README, against the cluster of `tools/dev`."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from markdown_it import MarkdownIt
from support import LONG_DEFAULT_TIMEOUT, ROOT, TIMEOUT, Cluster, start_cluster

from distributed_rate_limiter import Client
from distributed_rate_limiter.testing import Node

SDK = Path(__file__).parents[1]
POLICIES = ROOT / "config/limits.toml"
README = (ROOT / "src/docs/sdks/python.md").read_text()
# The three parts cover the whole page, and each has its test below.
USAGE, TESTING, REPLACING_REDIS = re.split(
    r"\n## (?:Testing your application|Replacing Redis)\n", README
)

DJANGO_SETTINGS = """
SECRET_KEY = "example"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes"]
"""

DJANGO_VIEW = """
import django
django.setup()
from django.contrib.auth.models import User
from rest_framework.response import Response
from rest_framework.test import APIRequestFactory, force_authenticate
from rest_framework.views import APIView

class View(APIView):
    def get(self, request):
        return Response()

def get_view(**options):
    request = APIRequestFactory().get("/")
    force_authenticate(request, User(pk=7, username="bob"))
    return View.as_view(**options)(request)
"""

SEND_REQUESTS = """
import asyncio, contextlib
from fastapi.testclient import TestClient
from starlette.requests import ClientDisconnect
from examples.fastapi_app import app as example

for each in (example, app):
    policies = TestClient(each).get("/", headers={"x-user": "bob"}).headers["RateLimit-Policy"]
    assert '"api"' in policies and '"per-address' in policies

blocked = {"X-Forwarded-For": "10.0.0.1, 203.0.113.9"}
assert flask_app.test_client().get("/").status_code == 404
assert flask_app.test_client().get("/", headers=blocked).status_code == 429

assert '"api"' in get_view(throttle_classes=[ApiThrottle]).headers["RateLimit-Policy"]
assert TestClient(app).post("/login").json() == "welcome"
assert TestClient(app).get("/words?customer=bob").text == "hello world"

with Client().reserve("llm", "forgetful", max_hold=0.001, on_renewal_error=on_error):
    assert lost.wait(60)

async def hang_up_after_one_word():
    async def send(message):
        if message.get("body"):
            raise OSError

    scope = {"type": "http", "method": "GET", "path": "/chat", "query_string": b"customer=gone"}
    scope |= {"asgi": {"spec_version": "2.4"}, "headers": []}
    with contextlib.suppress(ClientDisconnect):
        await app(scope, asyncio.Queue().get, send)
    _, tokens, permits = (await limiter.usage("llm", "gone")).limits
    assert (tokens.used, permits.used) == (1, 0)

asyncio.run(hang_up_after_one_word())
admin.block("llm", "gone")
assert TestClient(app).get("/chat?customer=gone").status_code == 429
"""

# What uses the example in each section of "Replacing Redis".
HOST_DRIVERS = {
    "`limits`": """
strategy = limits.strategies.MovingWindowRateLimiter(storage)
assert [strategy.hit(limits.parse("1/hour"), "bob") for _ in range(2)] == [True, False]
""",
    "Flask-Limiter": """
app.get("/")(limiter.limit("1/hour")(lambda: "hello"))
assert [app.test_client().get("/").status_code for _ in range(2)] == [200, 429]
""",
    "Django REST framework": f"""
{DJANGO_SETTINGS}
from django.conf import settings
settings.configure(**{{name: value for name, value in globals().items() if name.isupper()}})
{DJANGO_VIEW}
assert get_view().status_code == 200
assert RATELIMIT_CLIENT.check("rest-framework", ":1:throttle_user_7", cost=999, limit="1000/day")
assert get_view().status_code == 429
""",
}


@pytest.fixture(autouse=True)
def binaries(monkeypatch: pytest.MonkeyPatch) -> None:
    if "RATELIMIT_BIN_DIR" not in os.environ:
        monkeypatch.setenv("RATELIMIT_BIN_DIR", str(ROOT / "target/debug"))


@pytest.fixture(scope="module")
def dev_cluster() -> Iterator[Cluster]:
    with start_cluster("--dev") as cluster:
        yield cluster


def code_blocks(text: str, language: str = "python") -> list[str]:
    tokens = MarkdownIt().parse(text)
    return [token.content for token in tokens if token.tag == "code" and token.info == language]


def languages(text: str) -> set[str]:
    return {token.info for token in MarkdownIt().parse(text) if token.tag == "code"}


def run_examples(text: str, driver: str, cluster: Cluster, directory: Path) -> None:
    """Runs the commands in `text`, and then in the same shell its Python blocks and `driver`."""
    assert languages(text) <= {"sh", "python"}
    for port, endpoint in enumerate(cluster.endpoints, start=7480):
        text = text.replace(f"127.0.0.1:{port}", endpoint.removeprefix("http://"))
    (directory / "example.py").write_text("\n".join([LONG_DEFAULT_TIMEOUT, *code_blocks(text)]))
    (directory / "driver.py").write_text(driver)
    (directory / "settings.py").write_text(DJANGO_SETTINGS)

    inherited = {name: value for name, value in os.environ.items() if "RATELIMIT" not in name}
    environment = inherited | {
        "ADMIN_TOKEN": cluster.admin_token,
        "DJANGO_SETTINGS_MODULE": "settings",
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PACKAGES": str(directory),
        "PYTHONPATH": f"{directory}:{SDK}:{os.environ.get('PYTHONPATH', '')}",
    }
    # pip must not replace the package that the other tests use.
    redirect_pip = 'pip() { command pip "$@" --target "$PACKAGES"; }\n'
    script = redirect_pip + "".join(code_blocks(text, "sh")) + 'python "$@"'
    files = [SDK / "tests/run_example.py", directory / "example.py", directory / "driver.py"]
    command = ["sh", "-euc", script, "sh", *map(str, files)]
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    # An example whose client fails open would otherwise pass without a node.
    assert "rate limiter check failed" not in result.stderr


def test_the_examples_run(dev_cluster: Cluster, tmp_path: Path) -> None:
    with Client(dev_cluster.endpoints, token=dev_cluster.admin_token, timeout=TIMEOUT) as admin:
        admin.set_usage("llm", "heavy-user", [None, 1_500_000, None])
    run_examples(USAGE, DJANGO_VIEW + SEND_REQUESTS, dev_cluster, tmp_path)


def test_the_examples_of_replacing_redis_run(dev_cluster: Cluster, tmp_path: Path) -> None:
    for section in re.split(r"\n##+ ", REPLACING_REDIS):
        if languages(section):
            heading = section.splitlines()[0]
            run_examples(section, HOST_DRIVERS[heading], dev_cluster, tmp_path)


def test_the_fixture_resets_the_node_and_the_denial_cache(tmp_path: Path) -> None:
    [application] = [block for block in code_blocks(USAGE) if "app = FastAPI(" in block]
    assert languages(TESTING) == {"toml", "python"}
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
