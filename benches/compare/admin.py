"""The time and memory that the admin commands take for a number of keys."""

import json
import subprocess
import time
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone

from harness import BenchError
from scaling import Node

# Each is run in this order, in the node's directory.
COMMANDS = [
    "usage load",
    "usage load -o csv",
    "usage load -o json",
    "override import overrides.jsonl",
    "override export",
    "policy replay access.log --limit 100/min",
]


class AdminCli:
    name = "ratelimitctl"
    program = "ratelimitd"
    generator = "ratelimitctl"
    other_programs = ()
    definition = "at most the limit in every window"
    durability = "yes: write-ahead log"
    transport = "QUIC, mutual TLS"


@dataclass(frozen=True)
class AdminWorkload:
    name: str
    keys: int
    kind = "commands"
    systems = (AdminCli,)
    pairs = ()

    @property
    def title(self):
        return f"Admin commands, with {self.keys:,} keys"

    def measure(self, system, programs, _seconds):
        node = Node(programs[system.program].parent, self.keys)
        node.policy += "\nstore_keys = true"
        with node:
            write_inputs(node.directory, self.keys)
            return {"commands": {command: measure_command(node, command) for command in COMMANDS}}


def write_inputs(directory, keys):
    """Writes an override for each key, and a log with one request from as many addresses."""
    start = datetime(2025, 1, 1, tzinfo=timezone.utc)
    with open(directory / "overrides.jsonl", "w") as overrides, open(directory / "access.log", "w") as log:
        for number in range(keys):
            override = {"policy": "load", "key": f"key-{number}", "limits": ["2000000/h"]}
            print(json.dumps(override), file=overrides)
            address = ".".join(map(str, (10 << 24 | number).to_bytes(4, "big")))
            moment = start + timedelta(seconds=number // 100)
            print(f'{address} - - [{moment:%d/%b/%Y:%H:%M:%S %z}] "GET / HTTP/1.1" 200 2', file=log)


def measure_command(node, command):
    connection = ["--endpoints", node.addresses[0], "--certs", "certs"]
    # A child's peak memory starts at that of its parent, so a small program has to start it.
    timer = ["time", "--format", "%U %S %M", "--output", "resources"]
    words = [*timer, node.binaries / "ratelimitctl", *command.split(), *connection]
    started = time.monotonic()
    done = subprocess.run(words, cwd=node.directory, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    seconds = time.monotonic() - started
    if done.returncode != 0:
        raise BenchError(f"`{command}` exited with {done.returncode}: {' '.join(done.stderr.split())[-300:]}")
    user, system, kibibytes = map(float, (node.directory / "resources").read_text().split())
    return {"seconds": seconds, "cpu_seconds": user + system, "peak_rss_bytes": 1024 * kibibytes}
