"""The ARM64 binaries work under emulation, and share their data with those for x86-64.

Usage: arm64.py X86_64_BINARIES ARM64_BINARIES

The script must be root in a new user namespace, where it registers the emulator.
"""

import gzip
import json
import os
import shutil
import subprocess
import sys
import uuid
from dataclasses import dataclass
from pathlib import Path

from support import (
    ROOT,
    SCRATCH,
    TIMEOUT_S,
    attempt,
    eventually,
    run,
    run_test,
    start_daemon,
    step,
    succeeds,
)


@dataclass(frozen=True)
class Processor:
    name: str
    binaries: Path


X86_64 = Processor("x86-64", Path(sys.argv[1]).resolve())
ARM64 = Processor("ARM64", Path(sys.argv[2]).resolve())

# tests/formats/write-fixtures writes each key twice. When it kills the node, one copy is in the
# checkpoint, and the other only in the WAL.
PLACES = ["checkpoint", "wal"]

# Unless a node serves the policies that it has read, it knows none of the fixtures' policies.
OTHER_POLICIES = '[policy.other]\nlimit = "1/min"\n'


def register_emulator():
    """Makes the kernel run ARM64 programs with QEMU, also when another program starts them."""
    # Outside a user namespace, the registration would apply to the whole machine.
    user_ids = Path("/proc/self/uid_map").read_text().split()
    assert user_ids == ["0", "0", "1"], "run this with tools/test --slow arm64"

    binfmt_misc = Path("/proc/sys/fs/binfmt_misc")
    run(["mount", "-t", "binfmt_misc", "none", binfmt_misc])
    # In an ELF header, the two bytes at offset 18 name the processor.
    rule = rf":arm64:M:18:\xb7\x00::{shutil.which('qemu-aarch64')}:"
    (binfmt_misc / "register").write_text(rule)


def move_to_another_machine():
    """Changes the boot ID, so that a node does not compare its clock with that of the writer."""
    boot_id = SCRATCH / f"boot-{uuid.uuid4()}"
    boot_id.write_text(f"{uuid.uuid4()}\n")
    run(["mount", "--bind", boot_id, "/proc/sys/kernel/random/boot_id"])


def new_directory(name):
    directory = SCRATCH / name
    directory.mkdir()
    return directory


class Node:
    """A running node. The x86-64 CLI makes all calls, whatever the node's processor."""

    def __init__(self, processor, directory, certs, address, options):
        self.processor = processor
        self.address = address
        self.cli = [X86_64.binaries / "ratelimitctl", "--endpoints", address, "--certs", certs]
        self.command = [processor.binaries / "ratelimitd", "serve", "--listen", address, *options]
        self.directory = directory
        self.start()

    def start(self):
        # Without a wall clock, the time before a reboot does not age counts, however old they are.
        environment = os.environ | {"RATELIMITD_CLOCK_MAX_ERROR": "off"}
        name = self.directory.name
        self.process = start_daemon(name, self.command, cwd=self.directory, env=environment)

    def kill(self):
        self.process.kill()
        self.process.wait(TIMEOUT_S)

    def assert_running(self):
        assert self.process.poll() is None, f"the node in {self.directory} has exited"

    def ask(self, *arguments, exit_codes=(0,)):
        """Returns the output of a command of the CLI, which is repeated during an outage."""

        def answer():
            self.assert_running()
            result = attempt([*self.cli, "--output", "json", *arguments], stderr=subprocess.PIPE)
            is_unavailable = result.returncode == 3
            if is_unavailable:
                return None
            assert result.returncode in exit_codes, f"{arguments}: {result.stdout}{result.stderr}"
            return json.loads(result.stdout)

        return eventually(f"{self.address} answers {arguments}", answer)

    def usage(self, *arguments):
        """Returns how much a key has used, and its limit."""
        (limit,) = self.ask("usage", *arguments)["limits"]
        return limit["used"], limit["limit"]


def assert_equal(actual, expected, subject):
    assert actual == expected, f"{subject}: expected {expected}, but got {actual}"


def start_single_node(processor, directory):
    (directory / "limits.toml").write_text(OTHER_POLICIES)
    # With data in the directory, --create only generates certificates.
    node = Node(processor, directory, directory / "data/certs", "127.0.0.1:7400", ["--create"])

    def is_serving():
        node.assert_running()
        return succeeds([*node.cli, "policy", "list"])

    eventually(f"the node in {directory} serves", is_serving)
    return node


def open_data_directory(processor, fixtures, directory):
    (directory / "data").mkdir()
    run(["tar", "-xzf", fixtures / "data.tar.gz", "-C", directory / "data"])
    return start_single_node(processor, directory)


def restore_backup(processor, fixtures, directory):
    backup = gzip.decompress((fixtures / "backup.gz").read_bytes())
    (directory / "backup").write_bytes(backup)
    restore = ["restore", "backup", "--data-dir", "data", "--accept-stale-usage"]
    run([processor.binaries / "ratelimitctl", *restore], cwd=directory)
    return start_single_node(processor, directory)


def assert_policies_and_overrides(node, fixtures):
    # This exits with 1 if the file differs from the active policies.
    diff = node.ask("policy", "diff", fixtures / "limits.toml", exit_codes=(0, 1))
    for change in diff["changes"]:
        # Version 1 stored its default durability as if the file had named it.
        assert_equal(change["details"], ["durability process → default"], change["policy"])

    plan = {"limits": ["7000/calendar-month"], "reset_day": 15, "timezone": "Europe/Berlin"}
    for place in PLACES:
        for policy, name, fields in [
            ("api", "pro", {"layer": "permanent", "tier": "pro"}),
            ("api", "blocked", {"layer": "block", "limits": ["blocked"]}),
            ("quota", "plan", {"layer": "permanent", **plan}),
        ]:
            key = f"{place}-{name}"
            expected = {"policy": policy, "key": key, **fields}
            assert_equal(node.ask("override", "get", policy, key), expected, key)


def assert_counts(node):
    for place in PLACES:
        for policy, name, used, limit in [
            ("api", "plain", 3, 100),
            ("api", "pro", 5, 500),
            ("api", "trial", 0, 200),
            ("bucket", "plain", 4, 20),
            ("jobs", "plain", 1, 5),
        ]:
            key = f"{place}-{name}"
            assert_equal(node.usage(policy, key), (used, limit), f"{policy} {key}")

        key = f"{place}-plain"
        assert_equal(node.usage("signup", key, "--limit", "9/day"), (2, 9), f"signup {key}")


def read_fixtures(processor, fixtures, name, *, are_fresh):
    move_to_another_machine()

    node = open_data_directory(processor, fixtures, new_directory(f"{name}-data"))
    assert_policies_and_overrides(node, fixtures)
    assert_counts(node)
    node.kill()

    node = restore_backup(processor, fixtures, new_directory(f"{name}-backup"))
    assert_policies_and_overrides(node, fixtures)
    # A restore ages counts by the age of the backup.
    if are_fresh:
        assert_counts(node)
    node.kill()


def read_the_fixtures_of_every_version():
    versions = sorted(ROOT.glob("tests/formats/*/fixtures"))
    assert versions, "tests/formats has no fixtures"
    for fixtures in versions:
        version = fixtures.parent.name
        step(f"ARM64 reads the fixtures of {version}")
        read_fixtures(ARM64, fixtures, version, are_fresh=False)


def exchange_files(writer, reader):
    step(f"{writer.name} writes a data directory and a backup")
    fixtures = SCRATCH / f"from-{writer.name}"
    run([ROOT / "tests/formats/write-fixtures", writer.binaries, fixtures])

    step(f"{reader.name} reads them")
    read_fixtures(reader, fixtures, fixtures.name, are_fresh=True)


def start_cluster(processors):
    certs = SCRATCH / "certs"
    issue = [X86_64.binaries / "ratelimitctl", "certs"]
    run([*issue, "init", "--dir", certs])
    run([*issue, "admin", "operator", "--dir", certs])

    addresses = [f"127.0.0.1:{7401 + index}" for index in range(len(processors))]
    options = ["--certs", "certs", "--join", ",".join(addresses)]
    nodes = []
    for index, processor in enumerate(processors):
        directory = new_directory(f"node-{index + 1}-{processor.name}")
        (directory / "limits.toml").write_text('[policy.api]\nlimit = "100/day"\n')
        run([*issue, "node", directory.name, "--dir", directory / "certs", "--ca", certs])
        nodes.append(Node(processor, directory, certs, addresses[index], options))

    run([*nodes[0].cli, "cluster", "init", "--wait", f"{TIMEOUT_S}s"])
    return nodes


def fail_over_in_a_mixed_cluster():
    step("Both processors form one cluster")
    survivor, *victims = start_cluster([X86_64, X86_64, ARM64])

    step("The cluster counts keys")
    # So many keys that each node almost certainly owns some.
    keys = [f"user-{number}" for number in range(20)]
    for key in keys:
        survivor.ask("check", "api", key, "--cost", "3")
    # A check whose answer was late has been repeated, and may have counted twice.
    counts = {key: survivor.usage("api", key) for key in keys}
    assert all(used >= 3 for used, _ in counts.values()), counts

    for victim in victims:
        eventually("the cluster is healthy", lambda: succeeds([*survivor.cli, "status"]))
        step(f"The counts survive the loss of an {victim.processor.name} node")
        victim.kill()
        for key in keys:
            assert_equal(survivor.usage("api", key), counts[key], key)
        victim.start()


def run_demo():
    step("The demo runs on ARM64")
    environment = os.environ | {"TMPDIR": str(SCRATCH)}
    print(run([ARM64.binaries / "ratelimitd", "demo"], env=environment))


def test():
    register_emulator()
    run_demo()
    read_the_fixtures_of_every_version()
    exchange_files(writer=X86_64, reader=ARM64)
    exchange_files(writer=ARM64, reader=X86_64)
    fail_over_in_a_mixed_cluster()


run_test(test)
