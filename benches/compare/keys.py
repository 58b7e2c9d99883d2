"""Fills a cluster with keys, and measures a light load at rest and through routine events.

Exits with 1 if a check of that load fails, or if a sampled key has the wrong count.
"""

import argparse
import contextlib
import http.client
import json
import os
import random
import re
import resource
import signal
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
from harness import HOST, BenchError, Cluster
from keys_load import PATIENCE_SECONDS, Ledger, Load, fill

EVENTS = ["rest", "kill", "restart", "policy", "backup", "join"]
SINGLE_NODE_EVENTS = ["rest", "restart"]
DOWN_SECONDS = 10
# The fill overloads the nodes. It leaves compactions to do, and for this long their failure
# detectors allow for its slow pings.
COOL_DOWN_SECONDS = 30
# A quick event is watched for this long, because it may leave work for the background.
SHORTEST_PHASE_SECONDS = 3
LONGEST_WAIT_SECONDS = 1800
SAMPLE = 2000
MIB = 2**20
ROW = "{:<8} {:>7} {:>7} {:>6} {:>8} {:>8} {:>8} {:>5} {:>8} {:>8}  {}"
HEADINGS = ["phase", "seconds", "checks", "failed", "p50 ms", "p99 ms", "max ms", "CPU"]
HEADINGS += ["RSS MiB", "peak MiB", "notes"]


def get(address, path):
    connection = http.client.HTTPConnection(address, timeout=PATIENCE_SECONDS)
    with contextlib.closing(connection):
        connection.request("GET", path)
        response = connection.getresponse()
        body = response.read().decode()
    if response.status != 200:
        raise BenchError(f"{path} returned {response.status}: {body}")
    return body


def node_settings(args):
    """Returns a node.toml with the defaults, unless the keys need more room."""
    max_keys = max(10_000_000, 2 * args.keys)
    max_memory = args.max_memory or f"{max(2048 * MIB, 1000 * args.keys)}B"
    settings = f'[table]\nmax_keys = {max_keys}\nmax_memory = "{max_memory}"\n'
    if args.timeout:
        settings += f'[http]\ntimeout = "{args.timeout}"\n'
    return settings


class Nodes(Cluster):
    """A cluster and its events, which may return a note. The last node is the one that stops."""

    def __init__(self, binaries, args):
        replicas = min(3, args.nodes)
        super().__init__(binaries, args.nodes, replicas, settings=node_settings(args))
        self.limits = args.limits
        self.policy = f"limits = {json.dumps(args.limits)}"
        self.logs = args.logs
        self.membership = ["--join", ",".join(self.addresses)] if args.nodes > 1 else []
        self.stopped_cpu_seconds = 0

    def spawn(self, *command):
        super().spawn(*command, env={"RUST_LOG": "info", **os.environ})

    def log_path(self, index):
        return self.logs / f"node-{index}.log" if self.logs else super().log_path(index)

    def cpu_seconds(self):
        return self.stopped_cpu_seconds + harness.cpu_seconds(self.pids)

    def take_peak_bytes(self):
        """Returns the most resident memory that a running node has had since the last call."""
        peaks = []
        for pid in self.pids:
            status = Path(f"/proc/{pid}/status").read_text()
            peaks.append(1024 * int(re.search(r"VmHWM:\s*(\d+)", status)[1]))
            # This resets the peak; see proc_pid_clear_refs(5).
            Path(f"/proc/{pid}/clear_refs").write_text("5")
        return max(peaks)

    def mean_rss_bytes(self):
        return harness.rss_bytes(self.pids) / len(self.pids)

    def usage_of_longest_limit(self, key):
        """Returns the key's usage of the limit that remembers a permit longest."""
        usage = get(self.http_addresses[0], f"/v1/keys/load/key-{key}?timeout_ms=60000")
        limits = json.loads(usage)["limits"]
        return max(limits, key=lambda limit: (limit["type"] != "token_bucket", limit["window_ms"]))

    def is_settled(self):
        # The probes come first, because they cost much less than a run of ratelimitctl.
        for address in reversed(self.http_addresses):
            get(address, "/readyz?in_sync=1")
        return self.replicas == 1 or (self.is_balanced() and self.ctl("status")["may_lose_one"])

    def settle(self):
        self.wait_until(self.is_settled, LONGEST_WAIT_SECONDS, interval=0.5)

    def stop_last(self, signal_number):
        process = self.processes[-1]
        before = os.times()
        process.send_signal(signal_number)
        code = process.wait(LONGEST_WAIT_SECONDS)
        after = os.times()
        self.stopped_cpu_seconds += after.children_user - before.children_user
        self.stopped_cpu_seconds += after.children_system - before.children_system
        self.processes.pop()
        if signal_number == signal.SIGTERM and code != 0:
            raise BenchError(f"a node exited with {code} after SIGTERM")

    def start_last(self):
        began = time.monotonic()
        address = self.http_addresses[-1]
        self.spawn_node(len(self.processes), *self.membership)
        self.wait_until(lambda: get(address, "/readyz") is not None, LONGEST_WAIT_SECONDS, 0.1)
        ready = time.monotonic() - began
        self.settle()
        return f"started in {ready:.1f} s"

    def kill_last(self):
        self.stop_last(signal.SIGKILL)
        time.sleep(DOWN_SECONDS)

    def restart(self):
        began = time.monotonic()
        self.stop_last(signal.SIGTERM)
        stopped = time.monotonic() - began
        return f"stopped in {stopped:.1f} s; {self.start_last()}"

    def change_policy(self):
        """Doubles the permits of every limit, which keeps the counts."""
        limits = [
            re.sub(r"^[\d_]+", lambda permits: str(2 * int(permits[0])), limit)
            for limit in self.limits
        ]
        path = self.directory / "doubled.toml"
        path.write_text(f'[policy.load]\ndurability = "{self.level}"\nlimits = {json.dumps(limits)}\n')
        self.ctl("policy", "apply", path, "--yes")

    def back_up(self):
        path = self.directory / "keys.backup"
        self.ctl("backup", path, timeout=LONGEST_WAIT_SECONDS)
        return f"wrote {path.stat().st_size / MIB:,.0f} MiB"

    def join(self):
        ports = harness.free_ports(3)
        for addresses in (self.addresses, self.resp_addresses, self.http_addresses):
            addresses.append(f"{HOST}:{ports.pop()}")
        return self.start_last()


def list_phases(nodes, args):
    phases = {
        "rest": [("rest", lambda: time.sleep(args.rest))],
        "kill": [("kill", nodes.kill_last), ("return", nodes.start_last)],
        "restart": [("restart", nodes.restart)],
        "policy": [("policy", nodes.change_policy)],
        "backup": [("backup", nodes.back_up)],
        "join": [("join", nodes.join)],
    }
    cool_down = ("cool", lambda: time.sleep(COOL_DOWN_SECONDS))
    return [cool_down, *(phase for event in args.events for phase in phases[event])]


def describe(counts):
    return ", ".join(f"{count:,} {name}" for name, count in counts.most_common())


def run_phase(nodes, load, name, event, is_last):
    """Prints the phase's row, and returns its checks."""
    began = time.monotonic()
    cpu_before = nodes.cpu_seconds()
    notes = [event()]
    took = time.monotonic() - began
    if took < SHORTEST_PHASE_SECONDS:
        notes.append(f"done in {took:.1f} s")
        time.sleep(SHORTEST_PHASE_SECONDS - took)
    if any(process.poll() is not None for process in nodes.processes):
        raise BenchError(f"a node died in the phase `{name}`")
    seconds = time.monotonic() - began
    cpu = nodes.cpu_seconds() - cpu_before

    checks = load.collect(is_last)
    failures = Counter(check.failure for check in checks if check.failure)
    latencies = sorted(1000 * check.latency for check in checks)
    quantiles = [latencies[round(share * (len(checks) - 1))] for share in (0.5, 0.99, 1)]
    row = ROW.format(
        name,
        f"{seconds:.1f}",
        len(checks),
        sum(failures.values()),
        *(f"{latency:.2f}" for latency in quantiles),
        f"{cpu / seconds:.0%}",
        f"{nodes.mean_rss_bytes() / MIB:.0f}",
        f"{nodes.take_peak_bytes() / MIB:.0f}",
        "; ".join(filter(None, [*notes, describe(failures)])),
    )
    print(row.rstrip())
    return checks


def run_fill(nodes, keys, ledger):
    began = time.monotonic()
    errors = fill(nodes.resp_addresses, keys, ledger)
    seconds = time.monotonic() - began
    print(f"filled in {seconds:.1f} s ({keys / seconds:,.0f} keys/s); {describe(errors) or 'no errors'}")
    nodes.settle()
    print(f"peak during the fill: {nodes.take_peak_bytes() / MIB:,.0f} MiB")


def verify(nodes, keys, ledger):
    """Returns how many of a sample of the counts are right, too low and too high."""
    candidates = random.sample(range(keys), min(keys, SAMPLE))
    samples = {
        "only filled": [key for key in candidates if key not in ledger.granted],
        "checked by the load": random.sample(list(ledger.granted), min(len(ledger.granted), SAMPLE)),
    }
    total = Counter()
    for name, sample in samples.items():
        with ThreadPoolExecutor(16) as pool:
            counts = [limit["used"] for limit in pool.map(nodes.usage_of_longest_limit, sample)]
        verdicts = Counter()
        for key, used in zip(sample, counts):
            verdict = ledger.judge(key, used)
            verdicts[verdict] += 1
            if verdict != "right" and verdicts[verdict] <= 3:
                print(f"key-{key} has used {used}, but was granted {1 + ledger.granted[key]}")
        print(f"counts of keys that were {name}: {describe(verdicts) or 'none sampled'}")
        total += verdicts
    return total


def expiry(limit):
    """Returns the Unix time until which this limit certainly keeps a permit that is granted now."""
    if limit["type"] == "calendar_quota":
        return limit["resets_at_ms"] / 1000
    if limit["type"] == "sliding_window":
        return time.time() + limit["window_ms"] / 1000
    return time.time()


def run(nodes, args):
    """Runs the benchmark, and returns what went wrong."""
    problems = Counter()
    ledger = Ledger()
    counts_expire = expiry(nodes.usage_of_longest_limit(0))
    empty = nodes.mean_rss_bytes()
    keys_per_node = args.keys * nodes.replicas / args.nodes

    def print_bytes_per_key(moment):
        size = (nodes.mean_rss_bytes() - empty) / keys_per_node
        print(f"({size:,.0f} bytes per key {moment}, above an empty node's {empty / MIB:.0f} MiB)")

    run_fill(nodes, args.keys, ledger)
    print_bytes_per_key("after the fill")
    print(ROW.format(*HEADINGS))
    phases = list_phases(nodes, args)
    with contextlib.closing(Load(nodes.http_addresses[0], args.keys)) as load:
        for number, (name, event) in enumerate(phases, 1):
            is_outage = args.nodes == 1 and name == "restart"
            for check in run_phase(nodes, load, name, event, is_last=number == len(phases)):
                ledger.record(check)
                if check.failure and not is_outage:
                    problems["checks failed"] += 1
            if name == "rest" and len(nodes.pids) == args.nodes:
                print_bytes_per_key("at rest")

    verdicts = verify(nodes, args.keys, ledger)
    problems["counts are too high"] = verdicts["too high"]
    if time.time() < counts_expire:
        problems["counts were lost"] = verdicts["too low"]
    else:
        print("NOT VERIFIED: permits may have expired during the run, so a low count proves nothing")
    return +problems


def parse_arguments():
    parser = argparse.ArgumentParser(prog="tools/bench keys", description=__doc__)
    add = parser.add_argument
    add("--keys", type=int, default=1_000_000, help="default: %(default)s")
    add("--limits", nargs="+", default=["100/min", "10000/calendar-month"], help="default: %(default)s")
    add("--nodes", type=int, default=3, help="1, or at least 3 (default: 3)")
    add("--events", nargs="+", choices=EVENTS, help="run in the given order; kill includes the return")
    add("--rest", type=float, default=30, metavar="SECONDS", help="the time at rest (default: 30)")
    add("--timeout", help="the timeout of a check, such as 10s (default: the node's)")
    add("--max-memory", metavar="SIZE", help="such as 200MiB (default: enough for all keys)")
    add("--binaries", metavar="DIR", help="use these binaries instead of building them")
    add("--out", type=Path, metavar="DIR", default=harness.RAW_RESULTS, help="default: target/bench")
    add("--logs", type=Path, metavar="DIR", help="append each node's log to a file in this directory")
    args = parser.parse_args()
    if args.keys < 1 or args.nodes < 1 or args.nodes == 2:
        parser.error("--keys must be positive, and --nodes must be 1, or at least 3")
    possible = SINGLE_NODE_EVENTS if args.nodes == 1 else EVENTS
    args.events = args.events or possible
    if not set(args.events) <= set(possible):
        parser.error(f"a single node has only these events: {' '.join(possible)}")
    return args


def main():
    args = parse_arguments()
    # Unwind on SIGTERM, which stops the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    sys.stdout.reconfigure(line_buffering=True)
    # While a node stalls, every check needs a new connection.
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    if args.logs:
        args.logs.mkdir(parents=True, exist_ok=True)
    binaries = harness.release_binaries(args.binaries)
    setup = harness.describe_setup(binaries)
    method = "See the [method](../../src/docs/reference/benchmarks.md#many-keys)."
    with (
        harness.transcribed(args.out / "keys.md", "A cluster with many keys", setup, method),
        Nodes(binaries, args) as nodes,
    ):
        print(f"the nodes have the PIDs {nodes.pids}", file=sys.stderr)
        print(f"{args.keys:,} keys with {nodes.policy}")
        problems = run(nodes, args)
    if problems:
        raise BenchError(describe(problems))


if __name__ == "__main__":
    try:
        main()
    except (BenchError, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"tools/bench keys: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
