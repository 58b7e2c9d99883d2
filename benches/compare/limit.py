"""Measures who keeps to a limit under bursts, a partition and a crash, and draws the README's picture.

Writes benches/results/limit.md and src/docs/images/limit.svg, and the raw data to
target/bench/limit.json. Takes about ten minutes, and needs root for its network namespaces.
See src/docs/reference/benchmarks.md for the method.
"""

import argparse
import datetime
import json
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import accuracy
import chart
import harness
import install
import zones
from compare import version
from harness import PROGRAMS, RAW_RESULTS, ROOT, BenchError
from network import ZONES, Network
from systems import (
    KEY, Increx, Limit, LuaBucket, LuaCounter, LuaLog, RedisPort, RespConnection, encode_command,
)  # fmt: skip
from tolerance import TolerantRedisPort

# The whole run lies in one window, so any excess is due to the fault. The permits are those of the
# bursts, so that the picture has one scale.
FAULT_LIMIT = Limit(accuracy.EDGE_LIMIT.permits, 60)
CHECK_INTERVAL_SECONDS = 0.2
SECONDS_AFTER_FAULT = 25
ROUND_TRIP_MS = 2
WAIT_TIMEOUT_MS = 1000
WITH_TOLERANCE = f"{chart.OURS}, tolerance"


class Nodes(zones.Nodes):
    """One of our nodes in each zone. The key's owner takes the part of the primary."""

    def __init__(self, programs, network):
        super().__init__(programs, network, len(ZONES))
        self.policy = f'limit = "{FAULT_LIMIT}"'

    def find_primary(self):
        """Returns the index of its zone, which is also that of its process."""
        return self.addresses.index(self.ctl("inspect", KEY)["owner_address"])

    def connect_from(self, zone):
        connection = RespConnection(self.resp_addresses[ZONES.index(zone)])
        return lambda: connection.call(self.request())[0] == "0"


class TolerantNodes(Nodes, TolerantRedisPort):
    pass


class TolerantBursts(TolerantRedisPort):
    """Three replicas, since a tolerance has no effect on a single node."""

    window_seconds = accuracy.EDGE_LIMIT.seconds


class Sentinel(zones.Redis):
    """The exact script, with a Redis server and a Sentinel in each zone.

    The settings are those of https://redis.io/docs/latest/operate/oss_and_stack/management/sentinel/:
    its tutorial's, and the two that it advises for limiting the writes that a partition loses.
    """

    def spawn_redis(self, host, port, *options):
        advice = ("--min-replicas-to-write", 1, "--min-replicas-max-lag", 10)
        super().spawn_redis(host, port, *options, *advice)

    def start(self):
        super().start()
        for zone in ZONES:
            settings = self.directory / f"sentinel-{zone}.conf"
            settings.write_text(
                f"bind {zone}\nport {self.second_port}\nprotected-mode no\n"
                f"sentinel monitor limits {self.host} {self.port} 2\n"
                "sentinel down-after-milliseconds limits 5000\n"
                "sentinel failover-timeout limits 60000\n"
            )
            with self.network.enter(zone):
                self.spawn(self.programs["redis"], settings, "--sentinel")
        self.wait_until(self.can_fail_over, interval=0.2)

    def ask_sentinel(self, zone, question):
        sentinel = RespConnection(f"{zone}:{self.second_port}")
        return sentinel.call(encode_command("SENTINEL", question, "limits"))

    def can_fail_over(self):
        peers = [self.ask_sentinel(zone, kind) for zone in ZONES for kind in ("REPLICAS", "SENTINELS")]
        return all(len(known) == 2 for known in peers)

    def find_primary(self):
        return ZONES.index(self.ask_sentinel(self.host, "GET-MASTER-ADDR-BY-NAME")[0])

    def connect_from(self, zone):
        primary = ":".join(self.ask_sentinel(zone, "GET-MASTER-ADDR-BY-NAME"))
        return partial(self.check, RespConnection(primary))

    def check(self, connection):
        request = encode_command("EVAL", LuaLog.script, 1, KEY, FAULT_LIMIT.permits, FAULT_LIMIT.seconds)
        return connection.call(request) == ["1"]


class SentinelWithWait(Sentinel):
    """As with our three replicas, a request is admitted only once its grant has a second copy."""

    def check(self, connection):
        is_granted = super().check(connection)
        if is_granted and connection.call(encode_command("WAIT", 1, WAIT_TIMEOUT_MS)) == "0":
            raise BenchError("no replica has confirmed the grant")
        return is_granted


def call_from(zone, server, grants, stopping):
    """Sends checks until `stopping` is set, and returns whether one was denied. An error admits nothing."""
    was_denied = False
    check = None
    with server.network.enter(zone):
        while not stopping.wait(CHECK_INTERVAL_SECONDS):
            try:
                check = check or server.connect_from(zone)
                was_denied |= not accuracy.record(check, grants)
            except (OSError, BenchError):
                check = None
    return was_denied


def partition(server, primary):
    server.network.isolate(ZONES[primary])


def crash(server, primary):
    server.processes[primary].kill()


def admitted_across(fault, programs, system):
    """Strikes the primary when half of the limit is used, while a caller in each zone sends checks."""
    grants = []
    stopping = threading.Event()
    with Network(ROUND_TRIP_MS) as network, network.enter(ZONES[0]), system(programs, network) as server:
        primary = server.find_primary()
        with ThreadPoolExecutor(len(ZONES)) as pool:
            callers = {zone: pool.submit(call_from, zone, server, grants, stopping) for zone in ZONES}
            try:
                server.wait_until(lambda: len(grants) >= FAULT_LIMIT.permits // 2)
                fault(server, primary)
                time.sleep(SECONDS_AFTER_FAULT)
            finally:
                stopping.set()
    # Otherwise, a system that never recovers would pass.
    if not all(caller.result() for zone, caller in callers.items() if zone != ZONES[primary]):
        raise BenchError(f"{system.__name__} did not fail over and reach the limit")
    return accuracy.peak_admitted(grants, FAULT_LIMIT)["admitted"]


def measure_fault(fault, programs):
    systems = {
        chart.OURS: Nodes,
        WITH_TOLERANCE: TolerantNodes,
        "Redis, exact + WAIT": SentinelWithWait,
        "Redis, exact script": Sentinel,
    }
    # The load is light, and each system has a network of its own, so they can run side by side.
    with ThreadPoolExecutor(len(systems)) as pool:
        return dict(zip(systems, pool.map(partial(admitted_across, fault, programs), systems.values())))


def measure_bursts(programs):
    systems = {
        chart.OURS: RedisPort,
        WITH_TOLERANCE: TolerantBursts,
        "Redis, exact script": LuaLog,
        "Redis, approx. window": LuaCounter,
        "Redis, token bucket": LuaBucket,
        "Redis, fixed window": Increx,
    }
    admitted = {}
    for name, system in systems.items():
        with system(programs, accuracy.EDGE_LIMIT) as server:
            admitted[name] = accuracy.window_edges(server)["admitted"]
    return admitted


SCENARIOS = {
    "Bursts at the edge of a window": measure_bursts,
    "Failover: the network cuts off the primary": partial(measure_fault, partition),
    "Failover: the primary crashes": partial(measure_fault, crash),
}


def render_picture(results):
    worst = {
        title: {name: max(rounds) for name, rounds in rows.items()}
        for title, rows in results["admitted"].items()
    }
    notes = [
        "Buckets and fixed windows burst by design.",
        f"Worst of {results['rounds']} runs. Redis {results['redis']}, with Sentinel.",
    ]
    return chart.render_limit(worst, FAULT_LIMIT.permits, notes)


def render_page(results):
    lines = [
        "# Keeping to the limit",
        "",
        f"Written by `tools/bench limit` on {results['date']}. "
        "See the [method](../../src/docs/reference/benchmarks.md#keeping-to-the-limit).",
        "",
        results["setup"],
        f"- Versions: ratelimitd {results['ratelimitd']}, redis {results['redis']}.",
        f"- Limits: {accuracy.EDGE_LIMIT.permits} per second for the bursts, "
        f"and {FAULT_LIMIT.permits} per minute for the failovers.",
        "",
        "![The worst round of each row below, as a bar](../../src/docs/images/limit.svg)",
    ]
    for title, rows in results["admitted"].items():
        lines += ["", f"## {title}", "", "| System | Most admitted in one window, by round |", "|---|---|"]
        lines += [f"| {name} | {', '.join(map(str, rounds))} |" for name, rounds in rows.items()]
    return "\n".join(lines) + "\n"


def measure(args):
    binaries = harness.release_binaries(args.binaries)
    programs = {
        "ratelimitd": binaries / "ratelimitd",
        "redis": args.redis.resolve() if args.redis else install.redis(PROGRAMS),
    }
    admitted = {title: {} for title in SCENARIOS}
    for number in range(1, args.rounds + 1):
        for title, scenario in SCENARIOS.items():
            for name, count in scenario(programs).items():
                admitted[title].setdefault(name, []).append(count)
                print(f"round {number}  {title:44} {name:22} {count}", file=sys.stderr)
    return {
        "date": datetime.date.today().isoformat(),
        "setup": harness.describe_setup(binaries),
        **{name: version(program) for name, program in programs.items()},
        "rounds": args.rounds,
        # By scenario and system: a count for each round.
        "admitted": admitted,
    }


def parse_arguments():
    parser = argparse.ArgumentParser(prog="tools/bench limit", description=__doc__)
    add = parser.add_argument
    add("--binaries", metavar="DIR", help="use ratelimitd and ratelimitctl from DIR; do not build")
    add("--redis", type=Path, metavar="PATH", help="use this redis server")
    add("--rounds", type=int, default=3, metavar="N", help="default: %(default)s")
    add("--render", action="store_true", help="only rewrite the page and picture of the last run")
    return parser.parse_args()


def main():
    args = parse_arguments()
    # Unwind on SIGTERM, which stops the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    if not args.render:
        # Shows a lack of privileges before the build.
        with Network(ROUND_TRIP_MS):
            pass
        harness.write_raw_results("limit.json", measure(args))
    results = json.loads((RAW_RESULTS / "limit.json").read_text())
    page = render_page(results)
    (ROOT / "benches/results/limit.md").write_text(page)
    (ROOT / "src/docs/images/limit.svg").write_text(render_picture(results))
    print(page)


if __name__ == "__main__":
    try:
        main()
    except (BenchError, OSError) as error:
        sys.exit(f"tools/bench limit: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
