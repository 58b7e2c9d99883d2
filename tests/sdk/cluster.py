#!/usr/bin/env python3
"""Runs a cluster of real nodes for the SDK tests, until standard input is closed.

Once the cluster is ready, this prints one line of JSON:

    endpoints      each node's HTTP URL
    quic           each node's QUIC address
    pids           each node's process id; tests may kill or pause the nodes
    certs          a directory with ca.pem and the QUIC client and admin certificates
    admin_token    the token for admin requests
    client_token   with --secure, the token that every check needs

With --secure the endpoints use HTTPS, with certificates from the same CA. The binaries are taken
from $RATELIMIT_BIN_DIR, or else from target/debug.
"""

import argparse
import json
import os
import random
import secrets
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
BIN_DIR = Path(os.environ.get("RATELIMIT_BIN_DIR", HERE.parents[1] / "target/debug"))
START_TIMEOUT_S = 120


def free_port():
    """Returns a port that is free for TCP and UDP, and that the kernel does not assign itself."""
    while True:
        port = random.randrange(10_000, 32_000)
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


def write_config(secure):
    """Writes certificates, tokens and node.toml to the current directory, and returns the tokens."""
    ratelimitctl("certs", "init", "--dir", "certs")
    for role in ("client", "admin"):
        ratelimitctl("certs", role, role, "--dir", "certs")
    tokens = {"admin": secrets.token_hex(16)}
    config = '[http]\nlisten = "127.0.0.1:0"\n'
    if secure:
        tokens["client"] = secrets.token_hex(16)
        ratelimitctl("certs", "node", "web", "--dir", "web", "--ca", "certs")
        config += 'tls_cert = "web/node.pem"\ntls_key = "web/node.key"\n'
    for role, token in tokens.items():
        Path(f"{role}.token").write_text(token)
        config += f'[[http.tokens]]\nfile = "{role}.token"\nrole = "{role}"\n'
    Path("node.toml").write_text(config)
    return tokens


def start_node(name, port, options):
    ratelimitctl("certs", "node", name, "--dir", f"{name}-certs", "--ca", "certs")
    command = [BIN_DIR / "ratelimitd", "serve", "--config", "node.toml", "--log-level", "error"]
    command += ["--data-dir", name, "--certs", f"{name}-certs", "--workers", "1"]
    command += ["--listen", f"127.0.0.1:{port}", "--http", f"127.0.0.1:{port}", *options]
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)


def wait_until_ready(nodes, address):
    """Waits until every node has joined, and every slot is served with its replicas in sync."""
    deadline = time.monotonic() + START_TIMEOUT_S
    while True:
        arguments = ["cluster", "status", "--endpoint", address, "--certs", "certs", "-o", "json"]
        status = ratelimitctl(*arguments, check=False)
        if status.stdout and is_ready(json.loads(status.stdout), len(nodes)):
            return
        if time.monotonic() > deadline or any(node.poll() is not None for node in nodes):
            sys.exit(f"the cluster did not start: {status.stdout}{status.stderr}")
        time.sleep(0.2)


def is_ready(status, node_count):
    is_serving = len(status["nodes"]) == node_count and status["unserved"] == 0
    return is_serving and (node_count == 1 or status["may_lose_one"])


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=3)
    parser.add_argument("--secure", action="store_true", help="use HTTPS and require a token")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        tokens = write_config(options.secure)
        Path("limits.toml").write_text((HERE / "limits.toml").read_text())
        ports = [free_port() for _ in range(options.nodes)]
        quic = [f"127.0.0.1:{port}" for port in ports]
        nodes = []
        try:
            create, join = ["--create", "--replicas", str(options.nodes)], ["--join", quic[0]]
            for index, port in enumerate(ports):
                nodes.append(start_node(f"node-{index}", port, join if index else create))
            wait_until_ready(nodes, quic[0])
            scheme = "https" if options.secure else "http"
            cluster = {
                "endpoints": [f"{scheme}://{address}" for address in quic],
                "quic": quic,
                "pids": [node.pid for node in nodes],
                "certs": os.path.abspath("certs"),
                **{f"{role}_token": token for role, token in tokens.items()},
            }
            print(json.dumps(cluster), flush=True)
            sys.stdin.read()
        finally:
            for node in nodes:
                node.kill()
                node.wait()


if __name__ == "__main__":
    main()
