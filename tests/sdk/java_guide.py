#!/usr/bin/env python3
"""Runs every example of the guide to calling without an SDK, against real nodes.

The arguments select tests, as in `java_guide.py Libraries.test_spring_health_indicators_are_up`.
"""

import contextlib
import json
import os
import re
import select
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
import time
import unittest
import urllib.parse
import urllib.request
from pathlib import Path
from unittest import mock

from cluster import HERE, free_port, run_cluster

PAGE = (HERE.parents[1] / "src/docs/guides/other-languages.md").read_text()
LIBRARIES = HERE / "libraries"
VENV = HERE.parents[1] / "target/libraries-venv"
POLICIES = '[policy.api]\nlimit = "1/5s"\n'


def code_blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE)


URLLIB3, REDIS_PY = code_blocks("python")
JDK, SPRING, GENERATED = code_blocks("java")
EXAMPLES = {"urllib3": URLLIB3, "redis-py": REDIS_PY, "JDK": JDK, "Spring": SPRING}


def run(*command, directory=None):
    """Returns the output of a command, which must succeed."""
    result = subprocess.run(command, cwd=directory, stdout=subprocess.PIPE, text=True)
    assert result.returncode == 0, f"{command} failed:\n{result.stdout}"
    return result.stdout


@contextlib.contextmanager
def run_node(**options):
    """Runs a node, and yields its description with the port that each example needs."""
    redis_port = free_port()
    settings = f'[resp]\nlisten = "127.0.0.1:{redis_port}"\n'
    with run_cluster(1, POLICIES, settings=settings, **options) as node:
        http_port = urllib.parse.urlsplit(node["endpoints"][0]).port
        ports = dict.fromkeys(EXAMPLES, http_port) | {"redis-py": redis_port}
        yield node | {"ports": ports}


class Balancer(socketserver.ThreadingTCPServer):
    """Relays connections to a port. A fault hits the open connections, but not later ones."""

    daemon_threads = True

    def __init__(self, port):
        super().__init__(("127.0.0.1", 0), None)
        self.port = self.server_address[1]
        self._node = ("127.0.0.1", port)
        self._open = set()
        self._frozen = set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def freeze_connections(self):
        self._frozen = self._open.copy()

    def close_connections(self):
        for caller in self._open.copy():
            with contextlib.suppress(OSError):
                caller.shutdown(socket.SHUT_RDWR)

    def finish_request(self, caller, _address):
        self._open.add(caller)
        with socket.create_connection(self._node) as node, contextlib.suppress(OSError):
            while True:
                [source, *_], _, _ = select.select([caller, node], [], [])
                data = source.recv(65536)
                if not data:
                    return
                if caller not in self._frozen:
                    (node if source is caller else caller).sendall(data)


class Libraries(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        if not VENV.exists():
            run(sys.executable, "-m", "venv", VENV)
        pip = [VENV / "bin/pip", "install", "--quiet", "--disable-pip-version-check"]
        run(*pip, "--requirement", LIBRARIES / "requirements.txt")

        jars = cls.enterClassContext(tempfile.TemporaryDirectory())
        maven = ["mvn", "-q", "-f", LIBRARIES, "dependency:copy-dependencies"]
        run(*maven, f"-DoutputDirectory={jars}")
        cls.class_path = f"{jars}/*"

    @contextlib.contextmanager
    def run_example(self, name, port, token=None, ca=None):
        """Runs an example, and yields a function that checks a key and returns the outcome."""
        source = EXAMPLES[name].replace("ratelimit.example", "127.0.0.1")
        source = re.sub(r"\b(7479|7480)\b", str(port), source)
        if ca:
            source = source.replace("http://", "https://")

        environment = os.environ.copy()
        environment.pop("RATELIMIT_TOKEN", None)
        if token:
            environment["RATELIMIT_TOKEN"] = token

        with tempfile.TemporaryDirectory() as directory:
            if "class Limiter" in source:
                command = self.compile_java(source, directory, ca)
            else:
                Path(directory, "limiter.py").write_text(source)
                command = [VENV / "bin/python", LIBRARIES / "driver.py", "limiter.py"]

            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            with subprocess.Popen(command, cwd=directory, env=environment, **pipes) as driver:

                def check(key):
                    print(key, file=driver.stdin, flush=True)
                    if not select.select([driver.stdout], [], [], 60)[0]:
                        driver.kill()
                        self.fail("the check hangs")
                    return driver.stdout.readline().strip()

                # A program that is still loading its classes can exceed its own timeouts.
                any(check(f"{name} warm-up {attempt}") == "allowed" for attempt in range(5))
                yield check

    def compile_java(self, source, directory, ca):
        """Returns the command that runs the example in `directory`."""
        Path(directory, "Limiter.java").write_text(source)
        sources = ["Limiter.java", LIBRARIES / "Driver.java"]
        run("javac", "-Werror", "-cp", self.class_path, "-d", ".", *sources, directory=directory)

        # Without a configuration, Logback writes debug messages to the output.
        Path(directory, "logback.xml").write_text("<configuration/>")
        command = ["java", "-cp", f".:{self.class_path}"]
        if ca:
            store = ["-keystore", "trusted", "-storepass", "password"]
            run("keytool", "-importcert", "-noprompt", "-file", ca, *store, directory=directory)
            command += ["-Djavax.net.ssl.trustStore=trusted"]
            command += ["-Djavax.net.ssl.trustStorePassword=password"]
        return [*command, "Driver"]

    def test_a_denial_is_not_retried(self):
        with run_node(needs_token=True) as node:
            token = node["client_token"]
            for name, port in node["ports"].items():
                with self.subTest(name), self.run_example(name, port, token) as check:
                    key = f"{name} a+b&cost=0"
                    outcomes = [check(key) for _ in range(3)]
                    self.assertEqual(outcomes, ["allowed", "denied", "denied"])

                    query = urllib.parse.urlencode({"key": key})
                    url = f"{node['endpoints'][0]}/v1/peek/api?{query}"
                    peek = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"})
                    with urllib.request.urlopen(peek) as response:
                        self.assertFalse(json.load(response)["allowed"], "another key was counted")

                    self.assertRegex(check("too long" * 100), "^error")

    def test_a_closed_or_frozen_connection_is_replaced(self):
        with run_node() as node:
            for name, port in node["ports"].items():
                with (
                    self.subTest(name),
                    Balancer(port) as balancer,
                    self.run_example(name, balancer.port) as check,
                ):
                    # Over HTTP, a node announces the close in a response instead.
                    if name == "redis-py":
                        balancer.close_connections()
                    self.assertEqual(check(f"{name} before"), "allowed")

                    balancer.freeze_connections()
                    start = time.monotonic()
                    self.assertRegex(check(f"{name} frozen"), "(?i)^error.*time")
                    self.assertLess(time.monotonic() - start, 4.5)
                    self.assertEqual(check(f"{name} after"), "allowed")

    def test_old_https_connections_fail_no_check(self):
        with (
            mock.patch.dict(os.environ, RATELIMITD_HTTP_MAX_CONNECTION_AGE="1s"),
            run_node(https=True) as node,
            self.run_example("JDK", node["ports"]["JDK"], ca=f"{node['certs']}/ca.pem") as check,
        ):
            outcomes = set()
            for key in range(40):
                outcomes.add(check(key))
                time.sleep(0.25)
            self.assertEqual(outcomes, {"allowed"})

    def test_spring_health_indicators_are_up(self):
        with run_node() as node:
            port = str(node["ports"]["redis-py"])
            output = run("java", "-cp", self.class_path, LIBRARIES / "Health.java", port)
        self.assertEqual(output.splitlines()[-1], "UP UP", output)


class GeneratedClient(unittest.TestCase):
    def test_prints_what_the_guide_says(self):
        [policies] = code_blocks("toml")
        [expected] = code_blocks("text")
        start, *scripts = code_blocks("sh")
        self.assertEqual(start, "ratelimitd start --policies limits.toml\n")

        # The cluster, which has free ports, stands in for the guide's node.
        with run_cluster(1, policies) as cluster, tempfile.TemporaryDirectory() as directory:
            urls = ("http://127.0.0.1:7480", cluster["endpoints"][0])
            Path(directory, "Example.java").write_text(GENERATED.replace(*urls))
            Path(directory, "data").mkdir()
            Path(directory, "data/admin.token").write_text(cluster["admin_token"])

            for script in scripts:
                output = run("sh", "-ec", script.replace(*urls), directory=directory)

        self.assertEqual(output, expected)


if __name__ == "__main__":
    unittest.main(verbosity=2)
