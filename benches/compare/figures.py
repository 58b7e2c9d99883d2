"""Copies the figures in benches/results into the README and the manual.

A page marks each generated block with `<!-- figures: NAME -->` and `<!-- end of figures -->`.
"""

import argparse
import math
import re

from envoy import EnvoyRatelimit, ReplicatedGrpc
from harness import RESULTS, ROOT
from systems import IncrexWithWait, ReplicatedHttp, ReplicatedRedisPort, ThreeReplicas
from tables import table
from tolerance import TolerantGrpc, TolerantHttp
from workloads import (
    MANY_CLIENTS, ONE_AT_A_TIME, PIPELINED, STEADY_LOADS, TOLERANCE_WORKLOADS, TOLERANT_MANY_CLIENTS,
    TOLERANT_ONE_AT_A_TIME, TOLERANT_SKEWED, TOLERANT_STEADY,
)  # fmt: skip

PAGES = [ROOT / "README.md", ROOT / "src/docs/operations/capacity.md"]
BLOCK = re.compile(r"(<!-- figures: (\S+) -->\n).*?(<!-- end of figures -->)", re.DOTALL)

SERVER_CPU = "server CPU per check, ns"
# A cluster gets this many times the CPU time that was measured.
HEADROOM = 2
# The memory of a process varies from run to run.
MEMORY_MARGIN = 1.1


def read_table(page, heading):
    """Returns the cells of the table in a section of the results, by their row and their column."""
    sections = (RESULTS / page).read_text().split("\n## ")
    (section,) = (text for text in sections if text.startswith(f"{heading}\n"))
    lines = [line for line in section.splitlines() if line.startswith("| ")]
    columns, *rows = (line.strip("| ").split(" | ") for line in lines)
    return {row[0]: dict(zip(columns, row)) for row in rows}


def number(cell):
    """Returns the first number in a cell. In "1,200 (1,100 to 1,500)", that is the median."""
    return float(cell.split()[0].replace(",", ""))


def replicas(workload, system, column):
    page = "tolerance.md" if workload in TOLERANCE_WORKLOADS else "replicas.md"
    return number(read_table(page, workload.title)[system.name][column])


def round_up(value, step):
    return math.ceil(value / step) * step


def row(way, measure, values, unit, best, decimals=0):
    cells = [f"{value:,.{decimals}f} {unit}" for value in values]
    winner = values.index(best(values))
    cells[winner] = f"**{cells[winner]}**"
    return {"Interface": way, "Measure": measure, "This project": cells[0], "Alternative": cells[1]}


def throughput(way, measure, workload, systems):
    values = [round(replicas(workload, system, "checks/s"), -3) for system in systems]
    return row(way, measure, values, "checks/s", max)


def latency(way, workload, systems):
    values = [replicas(workload, system, "p50, µs") for system in systems]
    return row(way, "Latency, one at a time", values, "µs", min)


def cpu(way, load, workload, systems):
    values = [replicas(workload, system, SERVER_CPU) / 1000 for system in systems]
    return row(way, f"CPU per check, {load}", values, "µs", min)


def across_zones(client):
    zones = read_table("zones.md", "Idle: one check at a time")
    values = [number(zones[name]["latency, ms"]) for name in (client, IncrexWithWait.name)]
    return row("Python SDK", "Latency, [zones 8 ms apart][zones]", values, "ms", min, decimals=1)


def comparison():
    http = (ReplicatedHttp, IncrexWithWait)
    grpc = (ReplicatedGrpc, EnvoyRatelimit)
    resp = (ReplicatedRedisPort, IncrexWithWait)
    return table([
        throughput("HTTP", "Throughput, 48 in flight", MANY_CLIENTS, http),
        cpu("HTTP", "1,000 a second, four workers", STEADY_LOADS[1000], http),
        latency("HTTP", ONE_AT_A_TIME, http),
        across_zones("Python SDK, threads"),
        cpu("Envoy's gRPC", "48 in flight", MANY_CLIENTS, grpc),
        cpu("Envoy's gRPC", "1,000 a second, four workers", STEADY_LOADS[1000], grpc),
        throughput("Redis protocol", "Throughput, pipelined", PIPELINED, resp),
    ])  # fmt: skip


def with_tolerance() -> str:
    http = (TolerantHttp, IncrexWithWait)
    grpc = (TolerantGrpc, EnvoyRatelimit)
    return table([
        throughput("HTTP", "Throughput, 48 in flight", TOLERANT_MANY_CLIENTS, http),
        throughput("HTTP", "The same, with skewed keys", TOLERANT_SKEWED, http),
        cpu("HTTP", "1,000 a second, one worker", TOLERANT_STEADY, http),
        latency("HTTP", TOLERANT_ONE_AT_A_TIME, http),
        across_zones("Python SDK, threads, with a tolerance"),
        throughput("Envoy's gRPC", "Throughput, 48 in flight", TOLERANT_MANY_CLIENTS, grpc),
        throughput("Envoy's gRPC", "The same, with skewed keys", TOLERANT_SKEWED, grpc),
        latency("Envoy's gRPC", TOLERANT_ONE_AT_A_TIME, grpc),
    ])  # fmt: skip


def cores():
    ways = [
        ("An SDK for Python, TypeScript or Go", ReplicatedHttp, "Built in"),
        ("nginx, or another proxy over HTTP", ReplicatedHttp, "2,000 for each core"),
        ("Envoy, with two descriptors", ReplicatedGrpc, "2,000 for each core"),
        ("A Redis client", ReplicatedRedisPort, "The size of its pool"),
        ("The Rust client", ThreeReplicas, "Built in"),
    ]
    rows = []
    for way, system, bound in ways:
        row = {"Interface": way}
        for rate, workload in STEADY_LOADS.items():
            used = rate * replicas(workload, system, SERVER_CPU) / 1e9
            row[f"{rate:,} checks/s"] = f"{round_up(HEADROOM * used, 0.1):.1f} cores"
        rows.append(row | {"Bound on checks in flight": bound})
    return table(rows)


def traffic():
    ways = {
        "HTTP": ReplicatedHttp,
        "Envoy, with two descriptors": ReplicatedGrpc,
        "A Redis client": ReplicatedRedisPort,
        "The Rust client": ThreeReplicas,
    }
    rows = []
    for way, system in ways.items():
        size = replicas(ONE_AT_A_TIME, system, "network bytes")
        rows.append({"Interface": way, "Traffic per check": f"{round_up(size, 100):,} bytes"})
    return table(rows)


def memory():
    rows = []
    for policy, cells in read_table("scaling.md", "Memory").items():
        in_table = number(cells["table, bytes per key"])
        total = max(in_table, number(cells["process, bytes per further key"]))
        rows.append({
            "Policy": policy.capitalize(),
            "Total per key": f"{round_up(MEMORY_MARGIN * total, 10)} bytes",
            "Part that counts towards `max_memory`": f"{round_up(in_table, 10)} bytes",
        })  # fmt: skip
    return table(rows)


def recovery():
    page = (RESULTS / "keys.md").read_text()

    def seconds(phase):
        cell = re.search(rf"^{phase} +(\S+)", page, re.MULTILINE)[1]
        return f"{math.ceil(number(cell))} s"

    return table([{
        "Keys": re.search(r"^(\S+) keys with", page, re.MULTILINE)[1],
        "Return after a crash": seconds("return"),
        "Restart": seconds("restart"),
        "Join of a fourth node": seconds("join"),
    }])  # fmt: skip


BLOCKS = {block.__name__: block for block in (comparison, with_tolerance, cores, traffic, memory, recovery)}


def with_current_figures(text):
    return BLOCK.sub(lambda found: f"{found[1]}\n{BLOCKS[found[2]]()}\n\n{found[3]}", text)


def main():
    argparse.ArgumentParser(prog="tools/bench figures", description=__doc__).parse_args()
    for page in PAGES:
        page.write_text(with_current_figures(page.read_text()))


if __name__ == "__main__":
    main()
