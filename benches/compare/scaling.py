"""Measures how the cost of a check grows with nodes and keys, and the ceiling that commits set.

Writes scaling.md, and the raw data to target/bench/scaling.json. Takes about four minutes, and needs
4 GiB of memory and an otherwise idle machine: network traffic is read from the loopback interface's
counter.
"""

import argparse
import socket
import statistics
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
from harness import HOST, BenchError, Cluster, format_summary

# No check is denied, and no key expires during a run.
LIMIT = "1000000/h"
KEYS = 100_000
LOAD = ("--connections", 4, "--concurrency", 1024)
# In order of the size of the commits that they cause.
COMMIT_LOADS = [
    ("--connections", 1, "--concurrency", 1),
    ("--connections", 1, "--concurrency", 16),
    ("--connections", 1, "--concurrency", 256),
    ("--connections", 4, "--concurrency", 32, "--batch", 256),
]
# A key count gets one long run instead of several short ones, so that it includes checkpoints.
KEY_RUN_FACTOR = 5
# How many threads can encode one commit: RANGE_COUNT in src/engine/table/commit.rs.
MAX_ENCODERS = 8


class Node(Cluster):
    """A single node that holds `keys` keys in memory."""

    def __init__(self, binaries, keys):
        self.keys = keys
        self.http = f"{HOST}:{harness.free_ports(1)[0]}"
        options = ("--workers", 1, "--http", self.http)
        settings = f'[table]\nmax_keys = {max(2 * keys, KEYS)}\nmax_memory = "4GiB"\n'
        super().__init__(binaries, limit=LIMIT, options=options, settings=settings)

    def start(self):
        super().start()
        # `ratelimitctl load` draws keys at random, and would take much longer to reach them all.
        address = (HOST, self.resp_ports[0])
        with ThreadPoolExecutor() as pool, socket.create_connection(address, 60) as connection:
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
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.http}/metrics", timeout=60) as response:
            lines = response.read().decode().splitlines()
        samples = (line.split() for line in lines if line.startswith("rate") and "{" not in line)
        metrics = {name.removeprefix("ratelimit_"): float(value) for name, value in samples}
        if metrics["keys"] != self.keys or metrics["evictions_total"]:
            raise BenchError(
                f"the node holds {metrics['keys']:.0f} of {self.keys} keys in memory, "
                f"and has evicted {metrics['evictions_total']:.0f}"
            )
        return metrics


def loopback_bytes():
    lines = (line.partition(":") for line in Path("/proc/net/dev").read_text().splitlines())
    return next(int(counters.split()[0]) for name, _, counters in lines if name.strip() == "lo")


def load(cluster, seconds, *arguments):
    """Returns the report of a run in which every check was granted, with its network traffic."""
    before = loopback_bytes()
    duration = f"{seconds * 1000:.0f}ms"
    report = cluster.load("--threads", 1, "--deadline", "10s", "--duration", duration, *arguments)
    if report["allowed"] != report["checks"] or report["errors"]:
        raise BenchError(f"not every check was granted: {report}")
    return report | {"network_bytes": (loopback_bytes() - before) / report["checks"]}


def measure_cluster(binaries, nodes, replicas, args):
    runs = {"owners": []} if nodes == 1 else {"owners": [], "others": []}
    with Cluster(binaries, nodes, replicas, LIMIT, options=("--workers", 1)) as cluster:
        cluster.wait_until(cluster.is_balanced)
        # Creates most keys, and the connections between the nodes.
        load(cluster, args.seconds, *LOAD, "--keys", KEYS, "--route", list(runs)[-1])
        for _ in range(args.rounds):
            for route, reports in runs.items():
                reports.append(load(cluster, args.seconds, *LOAD, "--keys", KEYS, "--route", route))
    return [
        {"nodes": nodes, "replicas": replicas, "route": route, "runs": reports}
        for route, reports in runs.items()
    ]


def measure_keys(binaries, keys, args):
    with Node(binaries, keys) as node:
        report = load(node, KEY_RUN_FACTOR * args.seconds, *LOAD, "--keys", keys)
        return report | {"keys": keys, "table_bytes": node.resident_metrics()["table_bytes"]}


def measure_commits(binaries, args):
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


def derive_ceiling(commits):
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

    def estimate(cores):
        commit = append + encode / min(cores, MAX_ENCODERS)
        return {
            "cores": cores,
            "amdahl": 1e9 / (commit + max(total - append - encode, 0) / cores),
            "overlapped": 1e9 / max(commit, total / cores),
        }

    by_cores = [estimate(cores) for cores in (4, 16, 64)]
    return {"encode_ns": encode, "append_ns": append, "total_ns": total, "by_cores": by_cores}


def table(header, rows):
    def line(cells):
        return "| " + " | ".join(c if isinstance(c, str) else f"{c:,.0f}" for c in cells) + " |"

    return "\n".join([line(header), "|---" * len(header) + "|", *map(line, rows)])


def render(results):
    ceiling = results["ceiling"]
    clusters = table(
        ["nodes", "replicas", "route", "server CPU, ns", "client CPU, ns", "network bytes"],
        (
            [row["nodes"], row["replicas"], "routed" if row["route"] == "owners" else "proxied"]
            + [format_summary(values(row, "server_cpu_ns"))]
            + [median(row, "client_cpu_ns"), median(row, "network_bytes")]
            for row in results["clusters"]
        ),
    )
    keys = table(
        ["keys", "server CPU, ns", "table, bytes per key", "process, MB", "process, bytes per key"],
        (
            [row["keys"], row["server_cpu_ns"], row["table_bytes"] / row["keys"]]
            + [row["rss_bytes"] / 1e6, row["rss_bytes"] / row["keys"]]
            for row in results["keys"]
        ),
    )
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
    cores = table(
        ["cores", "grants/s by Amdahl's law", "grants/s if other work overlaps commits"],
        (
            [row["cores"], round(row["amdahl"], -4), round(row["overlapped"], -4)]
            for row in ceiling["by_cores"]
        ),
    )
    return f"""# Scaling

Written by `tools/bench scaling` for {results["version"]}, on {results["machine"]}.
The nodes have one worker thread each, and share the machine with the load generator. Every check is
granted. CPU time and bytes are per check, summed over all nodes, and medians (with ranges) of
{results["rounds"]} runs of {results["seconds"]} s. Network bytes include both directions and the traffic between nodes.

## Nodes

`{" ".join(map(str, LOAD))}`, over {KEYS:,} keys. A routed check goes to its owner, and a
proxied one to another node. The total load is fixed, so with more nodes each packet and each commit
carries fewer checks.

{clusters}

## Keys

One node under the same load, for one run of {KEY_RUN_FACTOR * results["seconds"]} s. All keys are in memory before and after it.

{keys}

## Commits

Up to {MAX_ENCODERS} threads encode a commit, and one appends it to the log. Here a single thread does both.
Commit times are elapsed times, so they include any time for which that thread was preempted.

{commits}

One more grant in a large commit takes {ceiling["encode_ns"]:,.0f} ns to encode, and {ceiling["append_ns"]:,.0f} ns to append. \
The append is serial,
and {ceiling["append_ns"] / ceiling["total_ns"]:.0%} of the grant's CPU time. \
That gives these ceilings for one node without replicas. They are
**extrapolated**: they ignore contention between cores, and assume that waiting threads join each
commit at once. They apply to grants for distinct keys: a denial commits nothing, and a key is
written once per commit.

{cores}
"""


def parse_arguments():
    parser = argparse.ArgumentParser(prog="tools/bench scaling", description=__doc__)
    add = parser.add_argument
    add("--binaries", help="directory of ratelimitd and ratelimitctl (default: build them)")
    add("--out", type=Path, default=harness.ROOT / "benches/results", help="directory to write")
    add("--rounds", type=int, default=3, help="runs per row (default: 3)")
    add("--seconds", type=float, default=1.5, help="duration of a run (default: 1.5)")
    add("--nodes", type=int, nargs="+", default=[1, 3, 5, 10], help="sizes with one replica")
    add("--keys", type=int, nargs="+", default=[10**n for n in range(3, 8)], help="key counts")
    return parser.parse_args()


def main():
    args = parse_arguments()
    binaries = harness.release_binaries(args.binaries)
    results = {
        "version": harness.run(binaries / "ratelimitd", "--version").strip(),
        "machine": harness.describe_machine(),
        "rounds": args.rounds,
        "seconds": args.seconds,
        "clusters": [],
        "keys": [],
    }
    print("commits", file=sys.stderr)
    results["commits"] = measure_commits(binaries, args)
    results["ceiling"] = derive_ceiling(results["commits"])
    for nodes, replicas in [*((nodes, 1) for nodes in args.nodes), (3, 3)]:
        print(f"nodes: {nodes}, replicas: {replicas}", file=sys.stderr)
        results["clusters"] += measure_cluster(binaries, nodes, replicas, args)
    for keys in args.keys:
        print(f"keys: {keys:,}", file=sys.stderr)
        results["keys"].append(measure_keys(binaries, keys, args))
    args.out.mkdir(parents=True, exist_ok=True)
    harness.write_raw_results("scaling.json", results)
    (args.out / "scaling.md").write_text(render(results))
    print(render(results))


if __name__ == "__main__":
    try:
        main()
    except (BenchError, OSError) as error:
        sys.exit(f"tools/bench scaling: {error}")
