"""Runs the Python examples of the manual and the READMEs, against a node of `tools/dev`."""

import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from markdown_it import MarkdownIt
from support import (
    LONG_DEFAULT_TIMEOUT,
    PIP_SETTINGS,
    ROOT,
    START_TIMEOUT,
    Cluster,
    eventually,
    start_cluster,
)

from distributed_rate_limiter.testing import Node

SDK = Path(__file__).parents[1]
POLICIES = ROOT / "config/limits.toml"
PAGES = ROOT / "src/docs/sdks"
FIRST_PAGE = (PAGES / "python.md").read_text()
CLIENT, RENEWAL, REST_OF_CLIENT = re.split(
    r"\n## (?:Renewing a client certificate|Errors)\n", (PAGES / "clients.md").read_text()
)
MIDDLEWARE = (PAGES / "middleware.md").read_text()
TESTING = (ROOT / "src/docs/guides/testing.md").read_text()
# The parts cover the whole of their page, and each has its test below.
FRAMEWORKS, REPLACING_REDIS = (
    (PAGES / "python-frameworks.md").read_text().split("\n## Replacing Redis\n")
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

def get_view(middleware=lambda view: view, **options):
    request = APIRequestFactory().get("/")
    force_authenticate(request, User(pk=7, username="bob"))
    return middleware(View.as_view(**options))(request)
"""

SEND_REQUESTS = """
import asyncio, contextlib, os, unittest, werkzeug.test
from fastapi.testclient import TestClient
from starlette.requests import ClientDisconnect

policies = TestClient(app).get("/", headers={"x-user": "bob"}).headers["RateLimit-Policy"]
assert '"api"' in policies and '"per-address' in policies

blocked = {"X-Forwarded-For": "10.0.0.1, 203.0.113.9"}
assert flask_app.test_client().get("/").status_code == 404
assert flask_app.test_client().get("/", headers=blocked).status_code == 429

site = werkzeug.test.Client(application)
assert site.get("/", environ_base={"REMOTE_ADDR": "203.0.113.9"}).status_code == 429

from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string
with unittest.TestCase().assertRaisesRegex(ImproperlyConfigured, MIDDLEWARE[0]):
    get_view(throttle_classes=[ApiThrottle])
throttled = get_view(import_string(MIDDLEWARE[0]), throttle_classes=[ApiThrottle])
assert '"api"' in throttled.headers["RateLimit-Policy"]

assert TestClient(app).post("/login").json() == "welcome"
assert TestClient(app).get("/words?customer=bob").text == "hello world"

async def hang_up_after_one_word():
    async def send(message):
        if message.get("body"):
            raise OSError

    scope = {"type": "http", "method": "GET", "path": "/chat", "query_string": b"customer=gone"}
    scope |= {"asgi": {"spec_version": "2.4"}, "headers": [], "client": ("192.0.2.1", 4711)}
    with contextlib.suppress(ClientDisconnect):
        await app(scope, asyncio.Queue().get, send)
    _, tokens, permits = (await limiter.usage("llm", "gone")).limits
    assert (tokens.used, permits.used) == (1, 0)

asyncio.run(hang_up_after_one_word())
Client(token=os.environ["ADMIN_TOKEN"]).block("llm", "gone")
assert TestClient(app).get("/chat?customer=gone").status_code == 429

reachable = limiter
limiter = AsyncClient(["http://127.0.0.1:2"], timeout=0.05)
with unittest.TestCase().assertLogs("distributed_rate_limiter", "WARNING"):
    assert TestClient(app).get("/chat?customer=bob").status_code == 503
limiter = reachable

async def build_report():
    raise OSError

failing = TestClient(app, raise_server_exceptions=False)
assert failing.get("/report", headers={"x-user": "unlucky"}).status_code == 500
assert Client().usage("api", "unlucky").limits[0].used == 0

assert TestClient(app).get("/search", headers={"x-user": "eve"}).status_code == 200
Client(token=os.environ["ADMIN_TOKEN"]).block("api", "eve")
with unittest.TestCase().assertLogs("denials") as logged:
    denied = TestClient(app).get("/search", headers={"x-user": "eve"})
assert logged.output == ["WARNING:denials:denied policy=api key='eve' cause=admin_block"]
assert denied.json()["detail"].startswith("Access is blocked.")
"""

RENEW = """
import asyncio, shutil, sys, unittest
from distributed_rate_limiter import AsyncClient, UnauthorizedError

raises = unittest.TestCase().assertRaises
async_limiter = AsyncClient(tls=lambda: tls)
raises(UnauthorizedError, limiter.check, "load", "k")
shutil.copy(sys.argv[1] + "/client.pem", "certs")
raises(ssl.SSLError, load_certificate)
shutil.copy(sys.argv[1] + "/client.key", "certs")
load_certificate()
assert limiter.check("load", "k")
assert asyncio.run(async_limiter.check("load", "k"))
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
key = ":1:throttle_user_pk_7"
assert RATELIMIT_CLIENT.check("rest-framework", key, cost=999, limit="1000/day")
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


@pytest.fixture(scope="module")
def cluster_with_all_policies() -> Iterator[Cluster]:
    with start_cluster("--dev", "--policies", str(POLICIES)) as cluster:
        yield cluster


def all_blocks(text: str) -> list[str]:
    return [token.content for token in MarkdownIt().parse(text) if token.tag == "code"]


def code_blocks(text: str, language: str = "python") -> list[str]:
    tokens = MarkdownIt().parse(text)
    return [token.content for token in tokens if token.tag == "code" and token.info == language]


def languages(text: str) -> set[str]:
    return {token.info for token in MarkdownIt().parse(text) if token.tag == "code"}


def with_endpoints(text: str, cluster: Cluster) -> str:
    """One node stands in for all three of `tools/dev`."""
    return re.sub(r"127\.0\.0\.1:748[0-2]", cluster.endpoints[0].removeprefix("http://"), text)


def without_our_variables() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if "RATELIMIT" not in name}


class Reader:
    """Follows a page's steps, in a shell that has neither this package nor our variables."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster = cluster
        self.directory = directory
        self.environment = without_our_variables() | PIP_SETTINGS

    def run(self, *command: str) -> str:
        return subprocess.check_output(command, cwd=self.directory, env=self.environment, text=True)

    def install(self, commands: str) -> None:
        """Runs `commands`, and keeps the directory and the `PATH` that they leave behind."""
        script = commands.replace("/path/to/clone", str(ROOT)) + 'echo "$PWD"; echo "$PATH"'
        *_, directory, path = self.run("sh", "-ec", script).splitlines()
        self.directory = Path(directory)
        self.environment["PATH"] = path

    def save(self, name: str, code: str) -> None:
        code = LONG_DEFAULT_TIMEOUT + with_endpoints(code, self.cluster)
        (self.directory / name).write_text(code)

    def run_python(self, code: str) -> str:
        self.save("example.py", code)
        return self.run("python", "example.py")

    def serve_and_call(self, application: str, start: str, call: str) -> str:
        """Returns the output of `call`, which must get ten grants and then a denial."""
        self.save("app.py", application)
        with socket.create_server(("127.0.0.1", 0)) as unused:
            port = unused.getsockname()[1]

        def is_listening() -> bool:
            assert server.poll() is None
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        command = [*start.split(), "--port", str(port)]
        with subprocess.Popen(command, cwd=self.directory, env=self.environment) as server:
            try:
                eventually(is_listening, START_TIMEOUT)
                output = self.run("sh", "-ec", call.replace(":8000", f":{port}"))
            finally:
                server.kill()
        assert [line[-3:] for line in output.splitlines()] == ["200"] * 10 + ["429"]
        return output


def assert_shown(output: str, shown: str) -> None:
    """In `shown`, a line of dots stands for any lines, and a retry time for any time."""
    pattern = re.escape(shown).replace(re.escape("...\n"), r"(.*\n)*")
    pattern = re.sub(r"(?<=etry\\ in\\ )\d+", r"(about )?\\d+", pattern)
    assert re.fullmatch(pattern, output), output


def run_examples(text: str, driver: str, cluster: Cluster, directory: Path) -> None:
    """Runs the commands in `text`, and then in the same shell its Python blocks and `driver`."""
    assert languages(text) <= {"sh", "python", "ts", "go"}  # The other SDKs run their own tabs.
    text = with_endpoints(text, cluster)
    (directory / "example.py").write_text("\n".join([LONG_DEFAULT_TIMEOUT, *code_blocks(text)]))
    (directory / "driver.py").write_text(driver)
    (directory / "settings.py").write_text(DJANGO_SETTINGS)

    environment = without_our_variables() | {
        "ADMIN_TOKEN": cluster.admin_token,
        "DJANGO_SETTINGS_MODULE": "settings",
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": f"{directory}:{os.environ.get('PYTHONPATH', '')}",
    }
    script = "".join(code_blocks(text, "sh")) + 'python "$@"'
    files = [SDK / "tests/run_example.py", directory / "example.py", directory / "driver.py"]
    command = ["sh", "-euc", script, "sh", *map(str, files)]
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    # An example whose client fails open would otherwise pass without a node.
    assert "rate limiter check failed" not in result.stderr


def test_the_front_page_can_be_followed(dev_cluster: Cluster, tmp_path: Path) -> None:
    page = (ROOT / "README.md").read_text()
    blocks = all_blocks(page)
    (application,) = code_blocks(page)
    first_checks = next(block for block in blocks if "/v1/check/demo" in block)
    statuses = blocks[blocks.index(first_checks) + 1]
    index = blocks.index(application)
    install, _, start, call = blocks[index - 1 : index + 3]

    (tmp_path / "src").symlink_to(ROOT / "src")
    reader = Reader(dev_cluster, tmp_path)
    first_checks = with_endpoints(first_checks, dev_cluster)
    assert reader.run("sh", "-ec", first_checks).split() == statuses.split()
    reader.install(install)
    reader.serve_and_call(application, start, call)
    assert sorted(os.listdir(tmp_path)) == ["src", "target"]


def test_the_first_page_can_be_followed(dev_cluster: Cluster, tmp_path: Path) -> None:
    install, check, checked, *protect, wait, waited = all_blocks(FIRST_PAGE)
    install_fastapi, application, start, call, responses = protect

    reader = Reader(dev_cluster, tmp_path)
    reader.install(install)
    assert_shown(reader.run_python(check), checked)
    reader.install(install_fastapi)
    assert_shown(reader.serve_and_call(application, start, call), responses)
    assert_shown(reader.run_python(wait), waited)


def test_the_readme_quotes_the_first_page() -> None:
    assert all_blocks((SDK / "README.md").read_text()) == all_blocks(FIRST_PAGE)[:2]


def test_the_examples_of_the_client_run(cluster_with_all_policies: Cluster, tmp_path: Path) -> None:
    run_examples(
        CLIENT + REST_OF_CLIENT, "assert decision.allowed", cluster_with_all_policies, tmp_path
    )


def test_a_certificate_is_renewed_without_a_restart(tmp_path: Path) -> None:
    with start_cluster("--secure", "--mutual") as node:
        # A certificate from another CA stands for one that has expired.
        ctl = Path(os.environ["RATELIMIT_BIN_DIR"], "ratelimitctl")
        certs = tmp_path / "certs"
        subprocess.run([ctl, "certs", "init", "--dir", certs], check=True)
        subprocess.run([ctl, "certs", "client", "old", "--dir", certs, "--force"], check=True)
        shutil.copy(f"{node.certs}/ca.pem", certs)
        [example] = code_blocks(RENEWAL)
        environment = without_our_variables() | {
            "RATELIMIT_ENDPOINTS": node.endpoints[0],
            "RATELIMIT_TOKEN": node.admin_token,
        }
        command = [sys.executable, "-c", LONG_DEFAULT_TIMEOUT + example + RENEW, node.certs]
        subprocess.run(command, cwd=tmp_path, env=environment, check=True)


def test_the_examples_of_frameworks_run(cluster_with_all_policies: Cluster, tmp_path: Path) -> None:
    pages = f"{FRAMEWORKS}\n{MIDDLEWARE}"
    run_examples(pages, DJANGO_VIEW + SEND_REQUESTS, cluster_with_all_policies, tmp_path)


def test_the_examples_of_replacing_redis_run(dev_cluster: Cluster, tmp_path: Path) -> None:
    for section in re.split(r"\n##+ ", REPLACING_REDIS):
        if languages(section):
            heading = section.splitlines()[0]
            run_examples(section, HOST_DRIVERS[heading], dev_cluster, tmp_path)


def test_the_fixture_resets_the_node_and_the_denial_cache(tmp_path: Path) -> None:
    [application] = [block for block in code_blocks(FRAMEWORKS) if "app = FastAPI(" in block]
    [settings] = code_blocks(TESTING, "toml")
    [test] = code_blocks(TESTING)
    lasting_cache = "import distributed_rate_limiter._cache as cache\ncache.MAX_AGE = 3600\n"
    files = {
        "limits.toml": POLICIES.read_text(),
        "pyproject.toml": settings,
        "conftest.py": f"{LONG_DEFAULT_TIMEOUT}{lasting_cache}import main",
        "main.py": application.replace("AsyncClient()", "AsyncClient(denial_cache_size=10)"),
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
