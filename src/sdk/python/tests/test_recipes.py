"""The frameworks as they are deployed: on a Unix socket, or called from another origin."""

import socket
import subprocess
import sys
from contextlib import ExitStack

import httpx2
import pytest
from support import GUNICORN, ROOT, START_TIMEOUT, TIMEOUT, UVICORN, Cluster, serve, serve_on

ASGI_SERVER = f"{UVICORN} --factory recipe_apps:%s"
WSGI_SERVER = f"{GUNICORN} --threads 4 recipe_apps:%s()"
SERVERS = {
    "fastapi": ASGI_SERVER % "with_fastapi",
    "asgi": ASGI_SERVER % "with_asgi",
    "flask": WSGI_SERVER % "with_flask",
    "django": WSGI_SERVER % "with_django",
    "rest_framework": WSGI_SERVER % "with_rest_framework",
}


def test_a_page_on_another_origin_is_served(cluster: Cluster) -> None:
    origin = {"Origin": "https://app.example.com"}
    asks_for_method = {"Access-Control-Request-Method": "PUT"}
    with (
        ExitStack() as servers,
        httpx2.Client(headers={"X-Api-Key": "page"}, timeout=TIMEOUT, trust_env=False) as http,
    ):
        urls = {
            framework: f"http://127.0.0.1:{servers.enter_context(serve(command, cluster))}/"
            for framework, command in SERVERS.items()
        }
        subprocess.run([sys.executable, ROOT / "tests/sdk/browser.py", *urls.values()], check=True)

        # Posing as a preflight does not get the spent key to the handler.
        for framework, url in urls.items():
            for headers in (origin | asks_for_method, origin, asks_for_method, {}):
                assert http.put(url, headers=headers).status_code == 429, framework
                assert "served" not in http.options(url, headers=headers).text, framework


@pytest.mark.parametrize("framework", SERVERS)
def test_a_limit_by_address_on_a_unix_socket_says_what_to_configure(
    framework: str,
    cluster: Cluster,
    tmp_path_factory: pytest.TempPathFactory,
    capfd: pytest.CaptureFixture[str],
) -> None:
    path = str(tmp_path_factory.mktemp("unix") / "socket")
    listener = socket.create_server(path, family=socket.AF_UNIX)
    with (
        serve_on(listener, SERVERS[framework], cluster),
        httpx2.Client(transport=httpx2.HTTPTransport(uds=path), timeout=START_TIMEOUT) as http,
    ):
        assert http.put("http://app/").status_code == 500
    assert "listen on a TCP port" in capfd.readouterr().err
