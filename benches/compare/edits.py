"""Measures what it costs to change a window, and to change it back, with a million active keys."""

import argparse
import sys
import time

import harness
from harness import BenchError
from scaling import Node

KEYS = 1_000_000
# The node starts with the first. The edit retires its window in every key, and the last step undoes
# that. Each key is checked twice under each, and the first of those checks converts it.
STEPS = ["1000/day", "1000/hour", "1000/day"]


def check_all_keys(node: Node) -> str:
    """Checks each key once, and describes the cost."""
    cpu_before = harness.cpu_seconds(node.pids)
    started = time.monotonic()
    node.fill(KEYS)
    seconds = time.monotonic() - started
    cpu_us = (harness.cpu_seconds(node.pids) - cpu_before) * 1e6 / KEYS
    megabytes = harness.rss_bytes(node.pids) / 1e6
    return f"{KEYS / seconds:9,.0f} checks/s, {cpu_us:4.1f} µs of CPU each, {megabytes:4.0f} MB"


def apply(node: Node, limit: str) -> float:
    """Changes the limit, and returns how many seconds that took."""
    path = node.directory / "edited.toml"
    path.write_text(f'[policy.load]\nlimit = "{limit}"\ndurability = "{node.level}"\n')
    started = time.monotonic()
    node.ctl("policy", "apply", path, "--yes")
    return time.monotonic() - started


def main() -> None:
    parser = argparse.ArgumentParser(prog="tools/bench edits", description=__doc__)
    parser.add_argument("--binaries", metavar="DIR", help="use these instead of building them")
    binaries = harness.release_binaries(parser.parse_args().binaries)
    print(harness.describe_setup(binaries))
    node = Node(binaries, KEYS)
    node.policy = f'limit = "{STEPS[0]}"'
    with node:
        print(f"{STEPS[0]}: {check_all_keys(node)}")
        for limit in STEPS[1:]:
            print(f"applied {limit} in {apply(node, limit):.2f} s")
            print(f"  first check:  {check_all_keys(node)}")
            print(f"  second check: {check_all_keys(node)}", flush=True)


if __name__ == "__main__":
    try:
        main()
    except BenchError as error:
        sys.exit(f"tools/bench edits: {error}")
