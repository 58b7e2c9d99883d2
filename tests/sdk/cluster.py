#!/usr/bin/env python3
"""Runs a cluster of real nodes for the SDK tests, until standard input is closed.

Once the cluster is ready, this prints one line of JSON:

    endpoints      each node's HTTP URL
    quic           each node's QUIC address
    pids           each node's process id; tests may kill or pause the nodes
    certs          a directory with ca.pem and the QUIC client and admin certificates
    admin_token    the token for admin requests
    client_token   with --secure, the token that every check needs
    control        without --secure, the URL that sets up fault cases; see README.md

With --secure the endpoints use HTTPS, with certificates from the same CA, and the nodes have a
probe port. The binaries are taken from $RATELIMIT_BIN_DIR, or else from target/debug.

With --dev this runs one node as tools/dev does instead, on free ports, for the examples in the
documentation. It then prints neither `pids` nor `control`.
"""

import argparse
import asyncio
import contextlib
import functools
import itertools
import json
import os
import random
import secrets
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from proxy import HANG_TIMEOUT_S, ExpectationError, Listener, Message, Proxy, send

HERE = Path(__file__).resolve().parent
BIN_DIR = Path(os.environ.get("RATELIMIT_BIN_DIR", HERE.parents[1] / "target/debug"))
POLICIES = (HERE / "limits.toml").read_text()
# For whatever starts a program, or makes many calls.
START_TIMEOUT_S = 300
# The kernel does not assign these itself. Each is tried once, since its node binds it only later.
UNTRIED_PORTS = random.sample(range(10_000, 32_000), 1000)


def free_port():
    """Returns a port that is free for TCP and UDP."""
    while True:
        port = UNTRIED_PORTS.pop()
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port


def ratelimitctl(*arguments, check=True):
    command = [BIN_DIR / "ratelimitctl", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=check)


def write_config(https, needs_token, needs_certificate, settings):
    """Writes certificates, tokens and node.toml to the current directory. Returns the tokens."""
    ratelimitctl("certs", "init", "--dir", "certs")
    for role in ("client", "admin"):
        ratelimitctl("certs", role, role, "--dir", "certs")
    ratelimitctl("certs", "node", "web", "--dir", "web", "--ca", "certs")
    tokens = {"admin": secrets.token_hex(16)}
    config = f'[http]\nlisten = "127.0.0.1:0"\ntimeout = "{HANG_TIMEOUT_S}s"\n'
    if needs_token:
        tokens["client"] = secrets.token_hex(16)
    if https:
        config += 'tls_cert = "web/node.pem"\ntls_key = "web/node.key"\n'
        config += 'probe_listen = "127.0.0.1:0"\n'
    if needs_certificate:
        config += 'tls_client_ca = "certs/ca.pem"\n'
    for role, token in tokens.items():
        Path(f"{role}.token").write_text(token)
        config += f'[[http.tokens]]\nfile = "{role}.token"\nrole = "{role}"\n'
    Path("node.toml").write_text(config + settings)
    return tokens


def start_node(name, port, options):
    ratelimitctl("certs", "node", name, "--dir", f"{name}-certs", "--ca", "certs")
    command = [BIN_DIR / "ratelimitd", "serve", "--config", "node.toml"]
    command += ["--log-level", "error,ratelimit_audit=off"]
    command += ["--data-dir", name, "--certs", f"{name}-certs", "--workers", "1"]
    command += ["--listen", f"127.0.0.1:{port}", "--http", f"127.0.0.1:{port}", *options]
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)


def wait_until_ready(nodes, ports):
    """Waits until every node has joined, and every slot is served with its replicas in sync."""
    deadline = time.monotonic() + START_TIMEOUT_S

    def pause(seconds, reason):
        if time.monotonic() > deadline or any(node.poll() is not None for node in nodes):
            sys.exit(f"the cluster did not start: {reason}")
        time.sleep(seconds)

    # A node opens its HTTP port once it has joined. That is much cheaper to ask than the status.
    while not all(map(is_listening, ports)):
        pause(0.02, "a node has not opened its HTTP port")

    arguments = ["status", "--endpoints", f"127.0.0.1:{ports[0]}", "--certs", "certs", "-o", "json"]
    while True:
        status = ratelimitctl(*arguments, check=False)
        if status.stdout and is_ready(json.loads(status.stdout), len(nodes)):
            return
        pause(0.2 * len(nodes), status.stdout + status.stderr)


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def is_ready(status, node_count):
    is_serving = len(status["nodes"]) == node_count and status["unserved"] == 0
    return is_serving and (node_count == 1 or status["may_lose_one"])


@contextlib.contextmanager
def run_cluster(
    node_count,
    policies=POLICIES,
    https=False,
    needs_token=False,
    settings="",
    needs_certificate=False,
):
    """Runs a cluster, and yields its description once it is ready."""
    with contextlib.ExitStack() as cleanup:
        directory = cleanup.enter_context(tempfile.TemporaryDirectory())
        ports = [free_port() for _ in range(node_count)]
        quic = [f"127.0.0.1:{port}" for port in ports]
        create = ["--create", "--replicas", str(node_count)]
        join = ["--join", quic[0]]
        nodes = []

        with contextlib.chdir(directory):
            tokens = write_config(https, needs_token, needs_certificate, settings)
            Path("limits.toml").write_text(policies)
            for index, port in enumerate(ports):
                node = start_node(f"node-{index}", port, join if index else create)
                cleanup.callback(node.wait)
                cleanup.callback(node.kill)
                nodes.append(node)
            wait_until_ready(nodes, ports)

        scheme = "https" if https else "http"
        yield {
            "endpoints": [f"{scheme}://{address}" for address in quic],
            "quic": quic,
            "pids": [node.pid for node in nodes],
            "certs": f"{directory}/certs",
            **{f"{role}_token": token for role, token in tokens.items()},
        }


def exec_dev_cluster(policies):
    """Replaces this process with the command that `tools/dev --nodes 1` runs after building."""
    program = BIN_DIR / "ratelimitd"
    arguments = ["dev", "--listen", "127.0.0.1:0", "--json"]
    arguments += ["--log-level", "error,ratelimit_audit=off"]
    if policies:
        arguments += ["--policies", policies]
    os.execv(program, [program, *arguments])


def with_key_suffix(value, suffix):
    """Returns a copy of some steps in which the keys have a suffix."""
    if isinstance(value, list):
        return [with_key_suffix(item, suffix) for item in value]
    if not isinstance(value, dict):
        return value
    copy = {name: with_key_suffix(item, suffix) for name, item in value.items()}
    if copy.get("key") not in (None, "", "*"):
        copy["key"] += suffix
    return copy


class Control:
    """The HTTP API that gives each fault case a proxy, and runs the proxy's steps."""

    def __init__(self, cluster, cleanup):
        self._cluster = cluster
        self._cleanup = cleanup
        self._proxies = []
        self._starting = asyncio.Lock()
        self._crowded_cluster = None
        self.listener = Listener(self._respond, tls=None)

    async def _respond(self, request):
        body = json.loads(request.body)
        proxy_index = request.url.path.strip("/")
        if not proxy_index:
            return Message.response(200, json.dumps(await self._set_up(body)))

        proxy = self._proxies[int(proxy_index)]
        operations = {"fault": proxy.set_fault, "requests": proxy.expect_requests}
        try:
            await operations[body["op"]](body)
        except ExpectationError as error:
            return Message.response(417, str(error), "text/plain")
        return Message.response(200, "{}")

    async def _set_up(self, case):
        setup = case.get("setup")
        cluster = await self._cluster_for(setup)
        tls = self._tls_context() if setup == "untrusted-certificate" else None

        nodes = itertools.cycle(cluster["endpoints"])
        proxy = Proxy([next(nodes) for _ in range(case.get("endpoints", 1))], tls)
        await proxy.start()
        index = len(self._proxies)
        self._proxies.append(proxy)
        return {
            "endpoints": proxy.endpoints,
            "token": "wrong-secret" if setup == "wrong-credentials" else cluster["admin_token"],
            "proxy": f"{self.listener.url}/{index}",
            "steps": with_key_suffix(case.get("steps", []), f"-{index}"),
        }

    async def _cluster_for(self, setup):
        match setup:
            case "no-quorum":
                async with self._starting:
                    return await asyncio.to_thread(lambda: self._cluster_without_quorum)
            case "wrong-credentials":
                async with self._starting:
                    return await asyncio.to_thread(lambda: self._cluster_with_token)
            case "crowded":
                async with self._starting:
                    if not self._crowded_cluster:
                        self._crowded_cluster = await self._start_crowded_cluster()
                    return self._crowded_cluster
            case _:
                return self._cluster

    async def _start_crowded_cluster(self):
        """Starts a node that allows each caller one waiter, and uses up the client token's."""
        nodes = run_cluster(1, needs_token=True, settings="[waiters]\nmax_per_caller = 1\n")
        cluster = await asyncio.to_thread(self._cleanup.enter_context, nodes)

        [endpoint] = cluster["endpoints"]
        request = Message.get("/v1/check/five?key=k&cost=5&wait_ms=86400000")
        request.headers["authorization"] = f"Bearer {cluster['client_token']}"
        await send(endpoint, request)
        # The refusal of one waiter shows that the other is queued.
        waiters = [asyncio.create_task(send(endpoint, request)) for _ in range(2)]
        [refused], queued = await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
        assert refused.result().status == 409, refused.result()
        [waiter] = queued
        self._cleanup.callback(waiter.cancel)
        return cluster

    @functools.cached_property
    def _cluster_with_token(self):
        return self._cleanup.enter_context(run_cluster(1, needs_token=True))

    @functools.cached_property
    def _cluster_without_quorum(self):
        cluster = self._cleanup.enter_context(run_cluster(3))
        for pid in cluster["pids"][1:]:
            os.kill(pid, signal.SIGKILL)
        return {**cluster, "endpoints": cluster["endpoints"][:1]}

    def _tls_context(self):
        directory = Path(self._cluster["certs"]).with_name("web")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(directory / "node.pem", directory / "node.key")
        return context


async def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    parser.add_argument("--secure", action="store_true", help="use HTTPS and require a token")
    parser.add_argument(
        "--mutual", action="store_true", help="with --secure, require a certificate"
    )
    parser.add_argument("--dev", action="store_true", help="run a node of tools/dev")
    parser.add_argument("--policies", metavar="FILE", help="with --dev, serve these policies")
    options = parser.parse_args()
    if options.dev:
        exec_dev_cluster(options.policies)

    with contextlib.ExitStack() as cleanup:
        nodes = run_cluster(
            options.nodes,
            https=options.secure,
            needs_token=options.secure,
            needs_certificate=options.mutual,
        )
        cluster = cleanup.enter_context(nodes)
        if not options.secure:
            control = Control(cluster, cleanup)
            await control.listener.accept()
            cluster["control"] = control.listener.url
        print(json.dumps(cluster), flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main())
