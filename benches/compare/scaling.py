"""Measures how the cost of a check grows with nodes and keys, and the cost of commits.

Writes scaling.md, and the raw data to target/bench/scaling.json. Takes a few minutes, and needs
4 GiB of memory and an otherwise idle machine: network traffic is read from the loopback interface's
counter.
"""

import argparse
import datetime
import signal
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
from harness import BenchError, Cluster, connect_tcp, format_summary, loopback_traffic

# No check is denied, and no key expires during a run.
LIMIT = "1000000/h"
KEYS = 100_000
LOAD = ("--connections", 4, "--concurrency", 1024)
# To load each node equally in clusters of any size, a batch has this many checks for each node. The
# rate is low so that many nodes fit on a small machine.
BATCH_PER_NODE = 16
RATE_PER_NODE = 400
# Runs at that rate are longer, so that the client's handshakes count for little.
LIGHT_RUN_FACTOR = 3
# How long the traffic of forming a cluster may take to die down.
SETTLE_SECONDS = 10
# In order of the size of the commits that they cause.
COMMIT_LOADS = [
    ("--connections", 1, "--concurrency", 1),
    ("--connections", 1, "--concurrency", 16),
    ("--connections", 1, "--concurrency", 256),
    ("--connections", 4, "--concurrency", 32, "--batch", 256),
]
# A key count gets one long run instead of several short ones, so that it includes checkpoints.
KEY_RUN_FACTOR = 5
# The fields of each policy whose memory is measured. No key expires during a run.
MEMORY_POLICIES = {
    "a sliding window": 'limit = "1000/day"',
    "two sliding windows": 'limits = ["100/h", "1000/day"]',
    "a token bucket": 'limit = "1/day burst 100"',
    "a calendar quota": 'limit = "1000/calendar-month"',
    "a window and a quota": 'limits = ["100/h", "1000/calendar-month"]',
    "a window and a quota, with `store_keys`": (
        'limits = ["100/h", "1000/calendar-month"]\nstore_keys = true'
    ),
}
# The difference between these leaves out what a node needs anyway. The table doubles as it grows,
# so it is equally full at both.
MEMORY_KEYS = (1_000_000, 4_000_000)
# An idle node uses so little CPU time that a short run would amount to a few clock ticks.
IDLE_RUN_FACTOR = 5
# How many threads can encode one commit: RANGE_COUNT in src/engine/table/commit.rs.
MAX_ENCODERS = 8


class Node(Cluster):
    """A single node that holds `keys` keys in memory."""

    def __init__(self, binaries, keys):
        self.keys = keys
        options = ("--workers", 1)
        settings = f'[table]\nmax_keys = {max(8 * keys, KEYS)}\nmax_memory = "4GiB"\n'
        super().__init__(binaries, limit=LIMIT, options=options, settings=settings)

    def start(self):
        super().start()
        self.fill(self.keys)

    def fill(self, keys):
        """Checks each of the first `keys` keys once."""
        self.keys = keys
        # `debug load` draws keys at random, and would take much longer to reach them all.
        address = self.resp_addresses[0]
        with ThreadPoolExecutor() as pool, connect_tcp(address, timeout=60) as connection:
            pool.submit(self.check_every_key, connection)
            tail = b""
            while not tail.endswith(b"+PONG\r\n") and (received := connection.recv(1 << 20)):
                tail = tail[-8:] + received[-8:]
        self.resident_metrics()

    def check_every_key(self, connection):
        command = b"*3\r\n$9\r\nRATELIMIT\r\n$4\r\nload\r\n$%d\r\n%b\r\n"
        for first in range(0, self.keys, 10_000):
            keys = (b"key-%d" % n for n in range(first, min(first + 10_000, self.keys)))
            connection.sendall(b"".join(command % (len(key), key) for key in keys))
        connection.sendall(b"*1\r\n$4\r\nPING\r\n")

    def resident_metrics(self):
        """Returns the metrics without labels. Fails unless exactly the node's keys are in memory."""
        metrics = self.metrics(self.http_addresses[0])
        if metrics["keys"] != self.keys or metrics["evictions_total"]:
            raise BenchError(
                f"the node holds {metrics['keys']:.0f} of {self.keys} keys in memory, "
                f"and has evicted {metrics['evictions_total']:.0f}"
            )
        return metrics


def load(cluster, seconds, *arguments):
    duration = f"{seconds * 1000:.0f}ms"
    options = ("--threads", 1, "--deadline", "10s", "--duration", duration, *arguments)
    return measure_grants(cluster.load, *options)


def measure_grants(generate, *arguments):
    """Returns the report of a run in which every check was granted, with its network traffic."""
    before = loopback_traffic()
    report = generate(*arguments)
    if report["allowed"] != report["checks"] or report["errors"]:
        raise BenchError(f"not every check was granted: {report}")
    after = loopback_traffic()
    return report | {
        "network_bytes": (after.bytes - before.bytes) / report["checks"],
        "packets": (after.packets - before.packets) / report["checks"],
    }


def measure_idle(cluster, seconds):
    """Returns what one node sends and spends in a second without checks."""
    before = loopback_traffic()
    cpu_before = harness.cpu_seconds(cluster.pids)
    time.sleep(seconds)
    after = loopback_traffic()
    cpu_seconds = harness.cpu_seconds(cluster.pids) - cpu_before

    node_seconds = len(cluster.pids) * seconds
    return {
        "idle_packets": (after.packets - before.packets) / node_seconds,
        "idle_bytes": (after.bytes - before.bytes) / node_seconds,
        "idle_cpu_ms": 1000 * cpu_seconds / node_seconds,
    }


def measure_cluster_size(binaries, nodes, args):
    print(f"nodes: {nodes}", file=sys.stderr)
    options = (
        *("--connections", 1, "--keys", KEYS),
        *("--batch", BATCH_PER_NODE * nodes, "--rate", RATE_PER_NODE * nodes),
    )
    runs = []
    with Cluster(binaries, nodes, 3, LIMIT, options=("--workers", 1)) as cluster:
        load(cluster, SETTLE_SECONDS, *options)
        for _ in range(args.rounds):
            report = load(cluster, LIGHT_RUN_FACTOR * args.seconds, *options)
            runs.append(report | measure_idle(cluster, IDLE_RUN_FACTOR * args.seconds))
    return {"nodes": nodes, "runs": runs}


def measure_nodes(binaries, args):
    rows = []
    for nodes in args.nodes:
        try:
            rows.append(measure_cluster_size(binaries, nodes, args))
        except BenchError as error:
            # A cluster may be too large for the machine. The other sizes are still of use.
            rows.append({"nodes": nodes, "failure": str(error)})
    return rows


def measure_routes(binaries, nodes, replicas, args):
    print(f"nodes: {nodes}, replicas: {replicas}", file=sys.stderr)
    runs = {"owners": []} if nodes == 1 else {"owners": [], "others": []}
    with Cluster(binaries, nodes, replicas, LIMIT, options=("--workers", 1)) as cluster:
        # Creates most keys, and the connections between the nodes.
        load(cluster, args.seconds, *LOAD, "--keys", KEYS, "--route", list(runs)[-1])
        for _ in range(args.rounds):
            for route, reports in runs.items():
                reports.append(load(cluster, args.seconds, *LOAD, "--keys", KEYS, "--route", route))
    return [
        {"nodes": nodes, "replicas": replicas, "route": route, "runs": reports}
        for route, reports in runs.items()
    ]


def measure_replicas(binaries, args):
    return [
        *measure_routes(binaries, nodes=1, replicas=1, args=args),
        *measure_routes(binaries, nodes=3, replicas=1, args=args),
        *measure_routes(binaries, nodes=3, replicas=3, args=args),
    ]


def measure_key_count(binaries, keys, args):
    print(f"keys: {keys:,}", file=sys.stderr)
    # A checkpoint takes longer with each million keys, and the run must include its whole cost.
    millions = max(1, keys // 1_000_000)
    seconds = KEY_RUN_FACTOR * args.seconds * millions
    with Node(binaries, keys) as node:
        report = load(node, seconds, *LOAD, "--keys", keys)
        return report | {"keys": keys, "table_bytes": node.resident_metrics()["table_bytes"]}


def measure_keys(binaries, args):
    return [measure_key_count(binaries, keys, args) for keys in args.keys]


def measure_policy_memory(binaries, name):
    print(f"memory: {name}", file=sys.stderr)
    few, many = MEMORY_KEYS
    node = Node(binaries, few)
    node.policy = MEMORY_POLICIES[name]
    with node:
        rss_before = harness.rss_bytes(node.pids)
        node.fill(many)
        return {
            "policy": name,
            "table_bytes": node.resident_metrics()["table_bytes"] / many,
            "process_bytes": (harness.rss_bytes(node.pids) - rss_before) / (many - few),
        }


def measure_memory(binaries, _args):
    return [measure_policy_memory(binaries, name) for name in MEMORY_POLICIES]


def measure_commits(binaries, args):
    print("commits", file=sys.stderr)
    rows = [{"load": " ".join(map(str, options)), "runs": []} for options in COMMIT_LOADS]
    with Node(binaries, KEYS) as node:
        for _ in range(args.rounds):
            for options, row in zip(COMMIT_LOADS, rows):
                before = node.resident_metrics()
                report = load(node, args.seconds, *options, "--keys", KEYS)
                change = {name: n - before[name] for name, n in node.resident_metrics().items()}
                checks = report["checks"]
                report["commit_size"] = checks / change["commits_total"]
                report["commit_ns"] = change["commit_duration_seconds_sum"] * 1e9 / checks
                report["append_ns"] = change["commit_write_duration_seconds_sum"] * 1e9 / checks
                report["log_bytes"] = change["commit_bytes_total"] / checks
                row["runs"].append(report)
    return rows


def values(row, field):
    return [report[field] for report in row["runs"]]


def median(row, field):
    return statistics.median(values(row, field))


def marginal_cost(commits):
    """Commits grow with the load, so their fixed cost vanishes and the marginal cost remains."""
    small = commits[0]
    large = commits[-1]
    sizes = [median(row, "commit_size") for row in (small, large)]

    def marginal(field):
        durations = [median(row, field) * size for row, size in zip((small, large), sizes)]
        return (durations[1] - durations[0]) / (sizes[1] - sizes[0])

    append = marginal("append_ns")
    total = median(large, "server_cpu_ns")
    encode = marginal("commit_ns") - append
    return {"encode_ns": encode, "append_ns": append, "total_ns": total}


def table(header, rows):
    def line(cells):
        return "| " + " | ".join(c if isinstance(c, str) else f"{c:,.0f}" for c in cells) + " |"

    return "\n".join([line(header), "|---" * len(header) + "|", *map(line, rows)])


def render_nodes(results):
    nodes = table(
        ["nodes", "checks/s per node", "server CPU, ns", "packets", "network bytes"]
        + ["idle packets/s per node", "idle bytes/s per node", "idle CPU per node, ms/s"],
        (
            [row["nodes"], median(row, "checks_per_second") / row["nodes"]]
            + [format_summary(values(row, "server_cpu_ns")), f"{median(row, 'packets'):.2f}"]
            + [median(row, "network_bytes")]
            + [median(row, field) for field in ("idle_packets", "idle_bytes", "idle_cpu_ms")]
            for row in results["nodes"]
            if "runs" in row
        ),
    )
    failures = "".join(
        f"\n\n**Failed** with {row['nodes']} nodes: `{row['failure']}`"
        for row in results["nodes"]
        if "failure" in row
    )
    return f"""## Nodes

Three replicas, and the same load on every node: {RATE_PER_NODE} checks per second, which arrive about {BATCH_PER_NODE} at a
time, in runs of {LIGHT_RUN_FACTOR * results["seconds"]:g} s. If the cost of a check stays flat, capacity grows in step with the nodes.
The load is light, so a check costs far more than on a busy node, and includes the idle cost.

{nodes}{failures}
"""


def render_replicas(results):
    clusters = table(
        ["nodes", "replicas", "route", "server CPU, ns", "client CPU, ns", "network bytes"],
        (
            [row["nodes"], row["replicas"], "routed" if row["route"] == "owners" else "forwarded"]
            + [format_summary(values(row, "server_cpu_ns"))]
            + [median(row, "client_cpu_ns"), median(row, "network_bytes")]
            for row in results["replicas"]
        ),
    )
    return f"""## Replicas and forwarding

`{" ".join(map(str, LOAD))}`, over {KEYS:,} keys. A routed check goes to its owner, and a
forwarded one to another node.

{clusters}
"""


def render_keys(results):
    keys = table(
        ["keys", "server CPU, ns", "table, bytes per key", "process, MB", "process, bytes per key"],
        (
            [row["keys"], row["server_cpu_ns"], row["table_bytes"] / row["keys"]]
            + [row["rss_bytes"] / 1e6, row["rss_bytes"] / row["keys"]]
            for row in results["keys"]
        ),
    )
    return f"""## Keys

One node with `{" ".join(map(str, LOAD))}`, for one run of {KEY_RUN_FACTOR * results["seconds"]:g} s, or that long per million
keys, so that it includes checkpoints. All keys are in memory before and after it.

{keys}
"""


def render_memory(results):
    few, many = MEMORY_KEYS
    policies = table(
        ["policy", "table, bytes per key", "process, bytes per further key"],
        ([row["policy"], row["table_bytes"], row["process_bytes"]] for row in results["memory"]),
    )
    return f"""## Memory

One node grows from {few:,} keys to {many:,}. Each has about 11 bytes, and was granted once or twice.
The table's figure is what counts towards `max_memory`.

{policies}
"""


def render_commits(results):
    cost = marginal_cost(results["commits"])
    commits = table(
        ["load", "checks per commit", "commit, ns", "of which appending, ns"]
        + ["server CPU, ns", "network bytes", "log bytes"],
        (
            [f"`{row['load']}`", median(row, "commit_size")]
            + [format_summary(values(row, "commit_ns")), median(row, "append_ns")]
            + [median(row, field) for field in ("server_cpu_ns", "network_bytes", "log_bytes")]
            for row in results["commits"]
        ),
    )
    return f"""## Commits

Up to {MAX_ENCODERS} threads encode a commit, and one appends it to the log. Here a single thread does both.
Commit times are elapsed times, so they include any time for which that thread was preempted.

{commits}

One more grant in a large commit takes {cost["encode_ns"]:,.0f} ns to encode, and {cost["append_ns"]:,.0f} ns to append. \
The append is serial,
and {cost["append_ns"] / cost["total_ns"]:.0%} of the grant's CPU time.
"""


# How to measure each section of the results, and how to render it.
SECTIONS = {
    "nodes": (measure_nodes, render_nodes),
    "replicas": (measure_replicas, render_replicas),
    "keys": (measure_keys, render_keys),
    "memory": (measure_memory, render_memory),
    "commits": (measure_commits, render_commits),
}


def render_heading(results):
    return f"""# Scaling

Written by `tools/bench scaling` on {results["date"]}. See the [method](../../src/docs/reference/benchmarks.md#scaling).

{results["setup"]}

Every check is granted. CPU time and bytes are per check, summed over all nodes, and medians (with ranges) of
{results["rounds"]} runs of {results["seconds"]} s. Network bytes include both directions and the traffic between nodes.
"""


def parse_arguments():
    parser = argparse.ArgumentParser(prog="tools/bench scaling", description=__doc__)
    add = parser.add_argument
    add("--binaries", help="directory of ratelimitd and ratelimitctl (default: build them)")
    add("--out", type=Path, help="default: benches/results; with --only, target/bench")
    add("--only", nargs="+", choices=SECTIONS, metavar="SECTION", help="some of: %(choices)s")
    add("--rounds", type=int, default=3, help="runs per row (default: 3)")
    add("--seconds", type=float, default=1.5, help="duration of a run (default: 1.5)")
    add("--nodes", type=int, nargs="+", default=[3, 6, 12, 24], help="cluster sizes, from 3 to 32")
    add("--keys", type=int, nargs="+", default=[10**n for n in range(3, 8)], help="key counts")
    args = parser.parse_args()
    # Three replicas need three nodes, and `--join` takes at most 32.
    if not all(3 <= nodes <= 32 for nodes in args.nodes):
        parser.error("--nodes: each size must be from 3 to 32")
    args.out = args.out or (harness.RAW_RESULTS if args.only else harness.RESULTS)
    return args


def main():
    args = parse_arguments()
    # Unwind on SIGTERM, which stops the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    binaries = harness.release_binaries(args.binaries)
    results = {
        "date": datetime.date.today().isoformat(),
        "setup": harness.describe_setup(binaries, workers=1),
        "rounds": args.rounds,
        "seconds": args.seconds,
    }
    blocks = [render_heading(results)]
    for name in args.only or SECTIONS:
        measure, render = SECTIONS[name]
        results[name] = measure(binaries, args)
        harness.write_raw_results("scaling.json", results)
        blocks.append(render(results))
        print(blocks[-1], flush=True)

    args.out.mkdir(parents=True, exist_ok=True)
    (args.out / "scaling.md").write_text("\n".join(blocks))


if __name__ == "__main__":
    try:
        main()
    except (BenchError, OSError) as error:
        sys.exit(f"tools/bench scaling: {error}")
