"""The load from which `tools/build-release` gets its profile: train.py DIRECTORY_OF_THE_BINARIES.

The compiler optimises code that this load never runs for size instead of speed. So the load covers
every way in and every type of limit, with grants, denials and a flood, and a restart.
"""

import resource
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import envoy
import harness
import install
import overload
import plans
import systems
import tolerance
from harness import BenchError, Cluster

SECONDS = 2
WAYS = ["http", "grpc", "resp", "rust"]
# Far more than the nodes decide in a second.
FLOOD_RATE = 100_000
LOADS = [systems.Load(1, 1), systems.Load(48, 48), systems.Load(18, 864)]

OTHER_LIMITS = """
[policy.bucket]
limit = "1000/s burst 1000"

[policy.quota]
limits = ["1000/min", "1000000/calendar-month"]
"""


def train_with_every_way(binaries):
    nodes = Cluster(binaries, nodes=3, replicas=3)
    nodes.policy = overload.POLICIES + OTHER_LIMITS
    with nodes:
        generators = [overload.Generator(way, nodes) for way in WAYS]
        for generator in generators:
            for in_flight in (1, 48, overload.IN_FLIGHT[generator.name]):
                generator.generate(overload.Load("load", overload.KEYS, 0, SECONDS, in_flight))
            generator.generate(overload.Load("spent", overload.SPENT_KEYS, 0, SECONDS, 48))

        for policy in ("bucket", "quota"):
            nodes.ctl("debug", "load", "--policy", policy, "--duration", f"{SECONDS}s")

        # The nodes replay their logs, and hand slots to each other.
        nodes.stop()
        nodes.start()

        for generator in generators:
            generator.generate(overload.Load("load", overload.KEYS, FLOOD_RATE, SECONDS))
        nodes.stop()


def train_with(system, programs):
    """Sends the requests of one of the systems of `tools/bench replicas`."""
    with system(programs, systems.Load.limit) as nodes:
        for load in LOADS:
            nodes.generate(load, SECONDS)
        nodes.stop()


def train_with_plans(programs: dict[str, object]) -> None:
    # With few keys, most checks are not a key's first.
    loads = [replace(load, keys=plans.KEYS) for load in LOADS]
    for system in (plans.Plan, plans.UnsyncedPlan, plans.UserAndCustomer):
        with system(programs, plans.WINDOW) as nodes:
            nodes.warm_up(loads[0], SECONDS)
            for load in loads:
                nodes.generate(load, SECONDS)
            nodes.stop()


def train_with_tolerance(programs: dict[str, object]) -> None:
    # With a short window, the answers from memory begin sooner.
    limit = systems.Limit(1000, 5)
    for system in (tolerance.TolerantHttp, tolerance.TolerantResp, tolerance.TolerantGrpc):
        way = system(programs, limit)
        for load in LOADS:
            way.generate(load, SECONDS)
    way.nodes.stop()


def main():
    # Unwind on SIGTERM, which stops the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))

    binaries = Path(sys.argv[1]).resolve()
    train_with_every_way(binaries)
    programs = {
        "ratelimitd": binaries / "ratelimitd",
        "loadgen": install.load_generator(harness.PROGRAMS),
        "flood": install.flood_generator(harness.PROGRAMS),
    }
    train_with(systems.ReplicatedHttp, programs)
    train_with(envoy.ReplicatedGrpc, programs)
    train_with_plans(programs)
    train_with_tolerance(programs)


if __name__ == "__main__":
    try:
        main()
    except (BenchError, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"tools/build-release: the training has failed: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
