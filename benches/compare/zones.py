"""Measures the latency of a replicated check across three zones, beside Redis with `WAIT 1`.

Writes zones.md, and the raw data to target/bench/zones.json. Takes about 20 minutes, and needs
root for its network namespaces. See src/docs/reference/benchmarks.md for the method.
"""

import argparse
import dataclasses
import datetime
import json
import signal
import sys
from functools import partial
from pathlib import Path
from statistics import mean, median

import harness
import install
import sdks
from compare import version
from harness import PROGRAMS, BenchError, require_all_granted
from network import ZONES, Network
from systems import IncrexWithoutWait, IncrexWithWait, Load, ReplicatedRedisPort
from tables import table
from tolerance import TolerantRedisPort

LOADS = {
    "Idle: one check at a time": Load(connections=1, in_flight=1),
    "Busy: open loop, 250 checks/s from one client": Load(connections=1, in_flight=64, rate=250),
}
# A client needs about a second to find its nearest nodes, and more to open its connections.
WARM_UP_SECONDS = 3
# `WAIT` blocks its connection, so concurrent checks need a pool. With this many connections, a
# check does not wait for another.
REDIS_POOL_SIZE = 32


class Nodes(ReplicatedRedisPort):
    """Our nodes, spread over the zones. The `measure_` methods return a mean latency in ms."""

    hosts = ZONES

    def __init__(self, programs, network, nodes):
        self.nodes = nodes
        super().__init__(programs, Load.limit)
        self.network = network

    def spawn_node(self, index, *options):
        zone = ZONES[index % len(ZONES)]
        with self.network.enter(zone):
            # Without `--insecure`, the Redis port would need a token beyond loopback.
            super().spawn_node(index, *options, "--zone", zone, "--insecure")

    def start(self):
        super().start()
        # Opens the connections over which the nodes forward checks.
        self.load("--route", "others", "--concurrency", 8, "--duration", "1s")

    def measure_sdk(self, generator, client, _zone, load, seconds):
        urls = [f"http://{address}" for address in self.http_addresses]
        program = self.programs[generator]
        _, report = sdks.run_generator(program, client, urls, load, WARM_UP_SECONDS, seconds)
        require_all_granted(report)
        return 1000 * report["total_latency_seconds"] / report["checks"]

    def measure_rust_client(self, route, zone, load, seconds):
        endpoints = [self.addresses[ZONES.index(zone)]] if route == "endpoints" else self.addresses
        # The report has no mean and includes the warm-up, so use the history.
        history = self.directory / "history.jsonl"
        report = self.run_ctl(
            *("debug", "load", "--policy", "load", "--certs", "certs", "-o", "json"),
            *("--endpoints", ",".join(endpoints), "--history", history),
            *(("--route", route) if route else ()),
            *("--connections", 1, "--concurrency", load.in_flight, "--keys", load.keys),
            *("--duration", f"{round((WARM_UP_SECONDS + seconds) * 1000)}ms"),
            *(("--rate", load.rate) if load.rate else ()),
        )
        require_all_granted(json.loads(report))

        checks = [json.loads(line) for line in history.read_text().splitlines()]
        warm_from_ns = min(check["sent_ns"] for check in checks) + WARM_UP_SECONDS * 1e9
        measured = [check for check in checks if check["sent_ns"] >= warm_from_ns]
        if not measured:
            raise BenchError("no check was decided after the warm-up")
        return mean(check["received_ns"] - check["sent_ns"] for check in measured) / 1e6

    def measure_redis_port(self, zone, load, seconds):
        addresses = [self.resp_addresses[ZONES.index(zone)]]
        self.generate(load, WARM_UP_SECONDS, addresses)
        report = self.generate(load, seconds, addresses)
        require_all_granted(report)
        return report["latency_us"]["mean"] / 1000


class TolerantNodes(Nodes, TolerantRedisPort):
    pass


class Redis(IncrexWithWait):
    """A primary in the first zone, and a replica in each of the others."""

    host = ZONES[0]
    replica_hosts = ZONES[1:]

    def __init__(self, programs, network):
        super().__init__(programs, Load.limit)
        self.network = network

    def spawn_redis(self, host, port, *options):
        with self.network.enter(host):
            super().spawn_redis(host, port, *options, "--protected-mode", "no")

    def measure_pool(self, protocol, _zone, load, seconds):
        self.protocol = protocol
        pooled = dataclasses.replace(load, connections=min(load.in_flight, REDIS_POOL_SIZE))
        self.generate(pooled, WARM_UP_SECONDS)
        report = self.generate(pooled, seconds)
        require_all_granted(report)
        return report["latency_us"]["mean"] / 1000


def list_clients(nodes, tolerant, redis):
    """Returns a function of the zone, the load and the seconds for each row of the results."""
    return {
        "Python SDK, threads": partial(nodes.measure_sdk, "python", "sdk"),
        "Python SDK, asyncio": partial(nodes.measure_sdk, "python", "async-sdk"),
        "TypeScript SDK": partial(nodes.measure_sdk, "typescript", "sdk"),
        "Go SDK": partial(nodes.measure_sdk, "go", "sdk"),
        "Rust client, with its defaults": partial(nodes.measure_rust_client, None),
        "Rust client, always to the owner": partial(nodes.measure_rust_client, "owners"),
        "Rust client, through one node of its zone": partial(nodes.measure_rust_client, "endpoints"),
        "Redis port of a node in its zone, one connection": nodes.measure_redis_port,
        "Python SDK, threads, with a tolerance": partial(tolerant.measure_sdk, "python", "sdk"),
        "Rust client, with a tolerance": partial(tolerant.measure_rust_client, None),
        "Redis port, with a tolerance": tolerant.measure_redis_port,
        Redis.name: partial(redis.measure_pool, IncrexWithWait.protocol),
        IncrexWithoutWait.name: partial(redis.measure_pool, IncrexWithoutWait.protocol),
    }


def rotated(clients, round_index, rounds):
    """Starts each round further down the list, since the first client finds the nodes cold."""
    order = list(clients.items())
    first = round_index * len(order) // rounds
    return dict(order[first:] + order[:first])


def run_round(network, clients, seconds, results):
    for title, load in LOADS.items():
        results["link_ms"].append(network.measure_round_trip_ms())
        for name, measure in clients.items():
            by_zone = []
            for zone in ZONES:
                with network.enter(zone):
                    by_zone.append(measure(zone, load, seconds))
            results["latency_ms"][title].setdefault(name, []).append(by_zone)
            print(f"{title:46} {name:48} {mean(by_zone):5.1f} ms", file=sys.stderr)


def median_by_zone(rounds):
    """Keeps the zones apart, since a median over them would hide Redis's fastest zone."""
    return [median(latencies) for latencies in zip(*rounds)]


def render_load(title, rounds_by_client, link_ms):
    redis_ms = mean(median_by_zone(rounds_by_client[Redis.name]))
    rows = []
    for name, rounds in rounds_by_client.items():
        by_zone = median_by_zone(rounds)
        latency_ms = mean(by_zone)
        rows.append({
            "client": name,
            "latency, ms": f"{latency_ms:.1f}",
            "in round trips": f"{latency_ms / link_ms:.2f}",
            "from each zone": ", ".join(f"{ms / link_ms:.2f}" for ms in by_zone),
            "ratio to Redis": f"{latency_ms / redis_ms:.2f}",
        })  # fmt: skip
    return f"## {title}\n\n{table(rows)}\n"


def render(results):
    link_ms = median(results["link_ms"])
    heading = f"""# {results["nodes"]} nodes with three replicas in three zones

Written by `tools/bench zones` on {results["date"]}. See the [method](../../src/docs/reference/benchmarks.md).

{results["setup"]}
- Versions: ratelimitd {results["ratelimitd"]}, redis {results["redis"]}.
- Round trip between zones: {results["round_trip_ms"]:g} ms of delay, measured as **{link_ms:.2f} ms**, which is the unit below.
- Rounds: {results["rounds"]}, of {results["seconds"]:g} s with the client in each zone. Redis's primary is in the first zone.
- Each zone's figure is the median of the rounds' mean latencies. The other columns average the zones.
"""
    sections = [render_load(*load, link_ms) for load in results["latency_ms"].items()]
    return "\n".join([heading, *sections])


def positive(parse):
    def positive_number(text):
        if (number := parse(text)) <= 0:
            raise ValueError(text)
        return number

    return positive_number


def parse_arguments():
    parser = argparse.ArgumentParser(prog="tools/bench zones", description=__doc__)
    add = parser.add_argument
    path = {"type": lambda text: Path(text).resolve()}
    add("--quick", action="store_true", help="short measurements, to see that everything works")
    add("--out", **path, metavar="DIR", help="default: benches/results; with --quick, target/bench")
    add("--binaries", metavar="DIR", help="use ratelimitd and ratelimitctl from DIR; do not build")
    add("--sdks", **path, metavar="DIR", help="use the SDKs in DIR, the src/sdk of another commit")
    add("--redis", **path, metavar="PATH", help="use this Redis server")
    add("--nodes", type=int, choices=[3, 6, 9, 12], default=6, help="default: 6")
    add("--round-trip", type=positive(float), default=8, metavar="MS", help="default: 8")
    add("--rounds", type=positive(int), metavar="N", help="default: 3; with --quick, 1")
    add("--seconds", type=positive(float), metavar="S", help="time in each zone; default: 2")
    args = parser.parse_args()
    args.out = args.out or (harness.RAW_RESULTS if args.quick else harness.RESULTS)
    args.seconds = args.seconds or (0.2 if args.quick else 2)
    args.rounds = args.rounds or (1 if args.quick else 3)
    return args


def find_programs(args):
    sources = install.copy_sdks(args.sdks, PROGRAMS) if args.sdks else install.SDKS
    return {
        "ratelimitd": harness.release_binaries(args.binaries) / "ratelimitd",
        "redis": args.redis or install.redis(PROGRAMS),
        "loadgen": install.load_generator(PROGRAMS),
        "python": install.python_generator(PROGRAMS, sources),
        "typescript": install.typescript_generator(PROGRAMS, sources),
        "go": install.go_generator(PROGRAMS, sources),
    }


def main():
    args = parse_arguments()
    # Unwind on SIGTERM, which stops the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    # The network comes first, so that a lack of privileges shows before the builds.
    with Network(args.round_trip) as network:
        programs = find_programs(args)
        results = {
            "date": datetime.date.today().isoformat(),
            "setup": harness.describe_setup(programs["ratelimitd"].parent),
            "ratelimitd": version(programs["ratelimitd"]),
            "redis": version(programs["redis"]),
            "nodes": args.nodes,
            "round_trip_ms": args.round_trip,
            "rounds": args.rounds,
            "seconds": args.seconds,
            "link_ms": [],
            # By load and client: for each round, the mean latency from each zone.
            "latency_ms": {title: {} for title in LOADS},
        }
        # All clients share one cluster, because forming one across zones takes several seconds.
        with network.enter(ZONES[0]), Nodes(programs, network, args.nodes) as nodes:
            with TolerantNodes(programs, network, args.nodes) as tolerant, Redis(programs, network) as redis:
                for index in range(args.rounds):
                    clients = rotated(list_clients(nodes, tolerant, redis), index, args.rounds)
                    run_round(network, clients, args.seconds, results)

    harness.write_raw_results("zones.json", results)
    page = render(results)
    args.out.mkdir(parents=True, exist_ok=True)
    (args.out / "zones.md").write_text(page)
    print(page)


if __name__ == "__main__":
    try:
        main()
    except (BenchError, OSError) as error:
        sys.exit(f"tools/bench zones: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
