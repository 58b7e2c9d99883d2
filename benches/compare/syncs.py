"""Measures what it costs to sync every grant, on disks whose syncs take 2 ms."""

import argparse
import os
import statistics
import sys
from pathlib import Path

import harness
from harness import BenchError, Cluster, Server, require_all_granted

# Under the default durability, only the second is synced.
LIMITS = ["1000000/min", "1000000/day"]
IN_FLIGHT = [1, 48, 1000]
ROUNDS = 3


class SlowSyncs(Server):
    """A server whose syncs take 2 ms."""

    def spawn(self, *command: object) -> None:
        library = self.directory / "slow_sync.so"
        if not library.exists():
            source = Path(__file__).with_name("slow_sync.c")
            harness.run("gcc", "-shared", "-fPIC", "-o", library, source)
        super().spawn(*command, env=os.environ | {"LD_PRELOAD": str(library)})


class SlowDisks(SlowSyncs, Cluster):
    workers = 1
    level = None


def measure(cluster: Cluster, in_flight: int) -> str:
    """Describes the medians of a few short runs."""
    options = ("--threads", 1, "--concurrency", in_flight, "--duration", "2s", "--deadline", "10s")
    reports = [cluster.load(*options) for _ in range(ROUNDS)]
    for report in reports:
        require_all_granted(report)
    rate = statistics.median(report["checks_per_second"] for report in reports)
    latency = statistics.median(report["latency_us"]["p50"] for report in reports)
    cpu = statistics.median(report["server_cpu_ns"] for report in reports)
    return f"{rate:8,.0f} checks/s, median {latency / 1000:5.2f} ms, {cpu / 1000:4.0f} µs of CPU"


def main() -> None:
    parser = argparse.ArgumentParser(prog="tools/bench syncs", description=__doc__)
    parser.add_argument("--binaries", metavar="DIR", help="use these instead of building them")
    binaries = harness.release_binaries(parser.parse_args().binaries)
    print(harness.describe_setup(binaries))
    for nodes in (1, 3):
        for limit in LIMITS:
            with SlowDisks(binaries, nodes, nodes, limit) as cluster:
                for in_flight in IN_FLIGHT:
                    result = measure(cluster, in_flight)
                    print(f"nodes: {nodes}, {limit}, {in_flight:4} in flight: {result}", flush=True)


if __name__ == "__main__":
    try:
        main()
    except BenchError as error:
        sys.exit(f"tools/bench syncs: {error}")
