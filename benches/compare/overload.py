"""Offers three replicas more checks than they can decide, and shows what callers get.

The nodes share one core, and the load has the others. Exits with 1 if a key that has spent its limit
passes, a node applies `on_failure`, too few checks are decided, a slot moves, or the cluster does not
recover.

A generator's report has `seconds`, the number of `outcomes` by name, and the `latency_us` of the
decided checks. An outcome is `allowed`, `denied`, `degraded`, or the code of an error.
"""

import argparse
import contextlib
import http.client
import itertools
import json
import os
import resource
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import chart
import harness
import install
import proxy
from harness import BenchError, Cluster, run

KEYS = 15_000
SPENT_KEYS = 30
SPENT_LIMIT = 5
# Both policies fail open, so that an overload which looks like an outage lets spent keys pass.
POLICIES = f"""limit = "1000000/hour"
on_failure = "allow"

[policy.spent]
limit = "{SPENT_LIMIT}/hour"
on_failure = "allow"

[[envoy]]
domain = "edge"
rule = [
  {{ match = [{{ key = "load" }}], policy = "load" }},
  {{ match = [{{ key = "spent" }}], policy = "spent" }},
]"""

# The capacity is the better result with this many checks in flight, and with four times as many.
IN_FLIGHT = {"http": 192, "nginx": 192, "grpc": 192, "resp": 2048, "rust": 4096, "go": 4096}
TITLES = {
    "http": "HTTP/1",
    "nginx": "nginx with its recipe",
    "grpc": "gRPC",
    "resp": "Redis port",
    "rust": "Rust client",
    "go": "Go SDK",
}

# What a refusal costs, in decisions, for the formula in src/docs/concepts/floods.md. The other ways
# have a bound or much cheaper refusals, and so keep their capacity.
REFUSAL_COSTS = {"http": 0.45, "grpc": 0.45}

# A floor is this share of what the manual promises. The rest allows for a shared machine's speed.
FLOOR_SHARE = 0.5

# A key that floods is refused first, and keeps this share of the checks that a node admits. Since it
# has spent its limit, a decision gains it nothing, so that flood also has a floor for the bystanders.
HOT_KEY_SHARE = 1 / 8

# That is 2,000 requests for three nodes with a core each.
BURST_PER_CORE = 667

# Much shorter than the kernel's default, so that a quota acts like a slower core.
QUOTA_PERIOD_MICROS = 10_000

BYSTANDER_INTERVAL = 0.05
BYSTANDER_TIMEOUT = 3
# The cluster has recovered once all bystanders have been served this quickly for a second.
QUICK_SECONDS = 0.25
LONGEST_RECOVERY_SECONDS = 30

INTRODUCTION = """\
See the [method](../../src/docs/reference/benchmarks.md#overload). A `share` is what the nodes have
decided, as a share of their capacity. It can exceed 100 %, because a flood fills their batches.

![Decided checks against offered ones](overload.svg)"""

ROW = "{:<14} {:>8} {:>8} {:>5} {:>7} {:>7} {:>10} {:>6} {:>8}  {}"
HEADINGS = ["load", "offered", "decided", "share", "p50 ms", "p99 ms", "bystanders", "passed"]
HEADINGS += ["recovery", "errors"]


def check(address, policy, key):
    """Sends one check over HTTP, and returns its outcome."""
    connection = http.client.HTTPConnection(address, timeout=BYSTANDER_TIMEOUT)
    with contextlib.closing(connection):
        try:
            connection.request("GET", f"/v1/check/{policy}?key={key}")
            body = json.loads(connection.getresponse().read())
        except (OSError, ValueError, http.client.HTTPException):
            return "timeout"
    return body.get("code") or ("degraded" if body["source"] == "degraded" else "allowed")


def check_through_proxy(address, policy, key):
    return proxy.request(address, policy, key, BYSTANDER_TIMEOUT)


class Nodes(Cluster):
    def __init__(self, binaries, core, share):
        super().__init__(binaries, nodes=3, replicas=3)
        self.policy = POLICIES
        self.core = core
        self.share = share

    def spawn(self, *command):
        super().spawn("taskset", "--cpu-list", self.core, *command)

    @contextlib.contextmanager
    def quota(self):
        """Limits the nodes together to their share of the core. Unless that is 1, this needs root."""
        if self.share == 1:
            yield
            return
        root = Path("/sys/fs/cgroup")
        is_version_2 = (root / "cgroup.controllers").exists()
        group = (root if is_version_2 else root / "cpu") / f"ratelimit-bench-{os.getpid()}"
        micros = round(self.share * QUOTA_PERIOD_MICROS)
        group.mkdir()
        try:
            if is_version_2:
                (group / "cpu.max").write_text(f"{micros} {QUOTA_PERIOD_MICROS}")
            else:
                (group / "cpu.cfs_period_us").write_text(str(QUOTA_PERIOD_MICROS))
                (group / "cpu.cfs_quota_us").write_text(str(micros))
            for pid in self.pids:
                (group / "cgroup.procs").write_text(str(pid))
            yield
        finally:
            self.kill()
            group.rmdir()

    def spend_limits(self):
        for key, _ in itertools.product(range(SPENT_KEYS), range(SPENT_LIMIT)):
            if check(self.http_addresses[0], "spent", f"key-{key}") != "allowed":
                raise BenchError("an idle cluster has failed a check")

    def slots_by_node(self):
        return sorted((node["node"], node["slots"]) for node in self.ctl("ring")["nodes"])

    def settle(self):
        self.wait_until(lambda: self.is_balanced() and self.ctl("status")["may_lose_one"], 300, 1)


@dataclass
class Visit:
    """A bystander's check."""

    policy: str
    started: float
    latency: float
    outcome: str

    @property
    def is_decided(self):
        return self.outcome in ("allowed", "denied")


class Bystanders:
    """Checks keys that are far below their limit, and keys that have spent it, at a low rate."""

    def __init__(self, generator):
        self.addresses = generator.http_addresses
        self.check = check_through_proxy if generator.name == "nginx" else check
        self.visits = []
        self.is_done = threading.Event()
        self.thread = threading.Thread(target=self.run)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.is_done.set()
        self.thread.join()

    def run(self):
        with ThreadPoolExecutor(2 * round(BYSTANDER_TIMEOUT / BYSTANDER_INTERVAL)) as pool:
            for number in itertools.count():
                address = self.addresses[number % len(self.addresses)]
                pool.submit(self.visit, address, "load", f"bystander-{number}")
                # The first spent key is the one that floods.
                pool.submit(self.visit, address, "spent", f"key-{1 + number % (SPENT_KEYS - 1)}")
                if self.is_done.wait(BYSTANDER_INTERVAL):
                    return

    def visit(self, address, policy, key):
        started = time.monotonic()
        outcome = self.check(address, policy, key)
        self.visits.append(Visit(policy, started, time.monotonic() - started, outcome))

    def wait_for_recovery(self, flood_end):
        """Returns how long after `flood_end` the last bystander was disturbed, or None if that goes on."""
        while time.monotonic() < flood_end + LONGEST_RECOVERY_SECONDS:
            time.sleep(0.2)
            visits = list(self.visits)
            disturbed = [v.started for v in visits if not v.is_decided or v.latency > QUICK_SECONDS]
            quiet_since = max([flood_end, *disturbed])
            if any(visit.started > quiet_since + 1 for visit in visits):
                return quiet_since - flood_end
        return None


@dataclass
class Load:
    policy: str
    keys: int
    # Checks per second, or 0 to keep `in_flight` checks in flight instead.
    rate: int
    seconds: float
    in_flight: int = 0


class Generator:
    """Sends checks by one way in. Those over HTTP go to `http_addresses`, or else to all nodes."""

    def __init__(self, name, nodes, http_addresses=None):
        self.name = name
        self.nodes = nodes
        self.http_addresses = http_addresses or nodes.http_addresses
        if name == "go":
            self.program = install.go_generator(harness.PROGRAMS)
        elif name != "rust":
            self.program = install.load_generator(harness.PROGRAMS, "flood")

    def generate(self, load):
        generators = {"rust": self.generate_in_rust, "go": self.generate_in_go}
        return generators.get(self.name, self.generate_over_tcp)(load)

    def generate_over_tcp(self, load):
        addresses = self.nodes.resp_addresses if self.name == "resp" else self.http_addresses
        options = vars(load) | {
            "protocol": self.name,
            "addresses": ",".join(addresses),
        }
        return json.loads(run(*self.program, *(f"{k}={v}" for k, v in options.items()), timeout=120))

    def generate_in_go(self, load):
        options = vars(load) | {
            "client": "flood",
            "urls": [f"http://{address}" for address in self.nodes.http_addresses],
            "run_seconds": [load.seconds],
        }
        return json.loads(run(*self.program, json.dumps(options), timeout=120))

    def generate_in_rust(self, load):
        # With a worker for each check of a second, the schedule hardly ever waits.
        workers = min(load.rate, 65_536) or load.in_flight
        report = self.nodes.ctl(
            *("debug", "load", "--policy", load.policy, "--keys", load.keys, "--deadline", "3s"),
            *("--duration", f"{round(1000 * load.seconds)}ms", "--connections", 8),
            *("--concurrency", workers, *(["--rate", load.rate] if load.rate else [])),
        )
        outcomes = {name: report[name] for name in ("allowed", "denied", "not_sent")}
        outcomes |= report["errors_by_kind"]
        outcomes = {name.replace("_", "-"): count for name, count in outcomes.items()}
        return report | {"seconds": load.seconds, "outcomes": outcomes}


def decided_per_second(report):
    outcomes = Counter(report["outcomes"])
    return (outcomes["allowed"] + outcomes["denied"]) / report["seconds"]


def promised_share(way: str, factor: float) -> float:
    """Returns the share of the capacity that is decided if `factor` times as much is offered."""
    cost = REFUSAL_COSTS.get(way, 0)
    return min(factor, max(0, (1 - cost * factor) / (1 - cost)))


def floor_of(way: str, load: Load, capacity: float) -> float:
    """Returns how many checks a second must be decided."""
    if load.keys > 1:
        return FLOOR_SHARE * promised_share(way, load.rate / capacity) * capacity
    # nginx's local limit stops this key.
    return 0 if way == "nginx" else FLOOR_SHARE * HOT_KEY_SHARE * capacity


def measure(generator, load, capacity):
    """Offers the load while bystanders look on, and returns a row of the results."""
    with Bystanders(generator) as bystanders:
        flood_end = time.monotonic() + load.seconds
        report = generator.generate(load)
        recovery = bystanders.wait_for_recovery(flood_end)

    outcomes = Counter(report["outcomes"])
    during = [visit for visit in bystanders.visits if visit.started < flood_end]
    seen = Counter((visit.policy, visit.outcome) for visit in bystanders.visits)
    passed = seen["spent", "allowed"] + seen["spent", "degraded"]
    if load.policy == "spent":
        passed += outcomes["allowed"] + outcomes["degraded"]
    bystanders_floor = FLOOR_SHARE * promised_share(generator.name, load.rate / capacity)
    return {
        "capacity": capacity,
        "floor": floor_of(generator.name, load, capacity),
        "bystanders_floor": bystanders_floor if load.keys == 1 else 0,
        "offered": (outcomes.total() - outcomes["not-sent"]) / report["seconds"],
        "decided": decided_per_second(report),
        "latency_us": report["latency_us"],
        "errors": {name: n for name, n in outcomes.most_common() if n and name not in ("allowed", "denied")},
        "bystanders_served": sum(visit.is_decided for visit in during) / len(during),
        "spent_keys_passed": passed,
        "degraded": outcomes["degraded"] + seen["load", "degraded"],
        "recovery_seconds": recovery,
    }


def print_row(name, row):
    recovery = row["recovery_seconds"]
    line = ROW.format(
        name,
        f"{row['offered']:,.0f}",
        f"{row['decided']:,.0f}",
        f"{row['decided'] / row['capacity']:.0%}",
        *(f"{row['latency_us'][percentile] / 1000:,.0f}" for percentile in ("p50", "p99")),
        f"{row['bystanders_served']:.0%}",
        row["spent_keys_passed"],
        "never" if recovery is None else f"{recovery:.1f} s",
        ", ".join(f"{count:,} {name}" for name, count in row["errors"].items()),
    )
    print(line.rstrip())


def faults_of(row):
    return Counter(
        {
            "spent keys passed": row["spent_keys_passed"],
            "checks were degraded": row["degraded"],
            "hot keys crowded out the bystanders": row["bystanders_served"] < row["bystanders_floor"],
            "floods had no end": row["recovery_seconds"] is None,
        }
    )


def find_capacity(generator, policy, keys, seconds):
    loads = [Load(policy, keys, 0, seconds / 2, n * IN_FLIGHT[generator.name]) for n in (1, 4)]
    capacity = max(decided_per_second(generator.generate(load)) for load in loads)
    if not capacity:
        raise BenchError("no check was decided")
    return capacity


def sweep(generator, args, faults):
    """Returns the rows for many keys, after printing them and those for one spent key."""
    nodes = generator.nodes
    capacity = find_capacity(generator, "load", KEYS, args.seconds)
    print(f"\n{TITLES[generator.name]}: the capacity is {capacity:,.0f} checks a second")
    print(ROW.format(*HEADINGS))

    def flood(name, load, capacity):
        slots = nodes.slots_by_node()
        row = measure(generator, load, capacity)
        print_row(name, row)
        faults.update(faults_of(row))
        faults["floods moved slots"] += nodes.slots_by_node() != slots
        nodes.settle()

        # A shared machine can lose half of its speed within seconds, and then the capacity is stale.
        if row["floor"]:
            afterwards = find_capacity(generator, load.policy, load.keys, args.seconds)
            row["floor"] = floor_of(generator.name, load, min(capacity, afterwards))
        if row["decided"] < row["floor"]:
            print(f"That is below the floor of {row['floor']:,.0f}.")
            faults["floods got too few decisions"] += 1
        return row

    if generator.name == "nginx":
        size = round(BURST_PER_CORE * nodes.share)
        # The generator sends these at once, and its time is up before it can send more.
        burst = generator.generate(Load("load", KEYS, 0, 0.001, in_flight=size))["outcomes"]
        print(f"{'a burst':<14} {burst.get('allowed', 0):,} of {sum(burst.values()):,} requests were served")

    rows = []
    for factor in args.factors:
        load = Load("load", KEYS, round(factor * capacity), args.seconds)
        rows.append(flood(f"{factor:g} x", load, capacity))

    # A denial costs less than a grant, so one spent key has a capacity of its own.
    # Through nginx, that would only be the rate of the local limit.
    if generator.name != "nginx":
        capacity = find_capacity(generator, "spent", 1, args.seconds)
    flood("2 x, one key", Load("spent", 1, round(2 * capacity), args.seconds), capacity)
    return rows


def fail_over(generator, seconds):
    """Kills the last node at half of the capacity, right after a flood."""
    nodes = generator.nodes
    capacity = find_capacity(generator, "load", KEYS, seconds)
    generator.generate(Load("load", KEYS, round(2 * capacity), seconds))

    threading.Timer(2, nodes.processes[-1].kill).start()
    row = measure(generator, Load("load", KEYS, round(capacity / 2), 2 + seconds), capacity)
    print(f"\n{TITLES[generator.name]}, while a node is killed two seconds after a flood")
    print_row("0.5 x", row)
    return row


def parse_arguments():
    parser = argparse.ArgumentParser(
        prog="tools/bench overload", description=__doc__.rpartition("\n\n")[0]
    )
    add = parser.add_argument
    add("--ways", nargs="*", choices=TITLES, default=list(TITLES), help="the ways in (default: all)")
    add(
        *("--factors", "-x"),
        nargs="+",
        type=float,
        default=[0.5, 1, 1.5, 2, 4],
        help="the loads, as multiples of the capacity (default: 0.5 1 1.5 2 4)",
    )
    add("--seconds", type=float, default=5, help="the length of each run (default: 5)")
    add(
        "--share",
        type=float,
        default=1,
        help="the nodes' share of their core, so that nginx can flood them; needs root (default: 1)",
    )
    add("--binaries", metavar="DIR", help="use these binaries instead of building them")
    add("--out", type=Path, metavar="DIR", default=harness.RAW_RESULTS, help="default: target/bench")
    return parser.parse_args()


def main():
    args = parse_arguments()
    # Unwind on SIGTERM, which stops the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    sys.stdout.reconfigure(line_buffering=True)
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))

    binaries = harness.release_binaries(args.binaries)
    # On their one core, the nodes start one worker each.
    setup = harness.describe_setup(binaries, workers=1)
    node_core, *load_cores = sorted(os.sched_getaffinity(0))
    if not load_cores:
        raise BenchError("this needs two cores: one for the nodes, and one for the load")
    os.sched_setaffinity(0, load_cores)

    faults = Counter()
    with (
        harness.transcribed(args.out / "overload.md", "Three nodes in a flood", setup, INTRODUCTION),
        Nodes(binaries, node_core, args.share) as nodes,
        nodes.quota(),
        proxy.Nginx(nodes.http_addresses, args.share) as nginx,
    ):
        nodes.spend_limits()
        through_proxy = Generator("nginx", nodes, [nginx.address])
        generators = [through_proxy if name == "nginx" else Generator(name, nodes) for name in args.ways]
        sweeps = {TITLES[generator.name]: sweep(generator, args, faults) for generator in generators}
        failover = fail_over(through_proxy, args.seconds)
        faults["failovers got too few decisions"] += failover["decided"] < failover["floor"]
        problems = ", ".join(f"{count:,} {name}" for name, count in (+faults).items())
        print(f"\nFAILED: {problems}" if problems else "\nPassed.")

    harness.write_raw_results("overload.json", {"sweeps": sweeps, "failover": failover})
    plot = args.out / "overload.svg"
    plot.write_text(chart.render_overload(sweeps))
    print(f"\nThe plot is in {plot}.")
    if problems:
        raise BenchError(problems)


if __name__ == "__main__":
    try:
        main()
    except (BenchError, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"tools/bench overload: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
