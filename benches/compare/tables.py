"""Renders the results as Markdown."""

from statistics import median

from counts import COUNTS
from harness import format_summary
from workloads import SUITES, with_baseline

UNITS = {
    "throughput": "checks/s",
    "latency": "µs",
    "client-cpu": "ns of client CPU",
    "server-cpu": "ns of server CPU",
    "accuracy": "% of the limit",
    "failover": "ms",
    "commands": "ms in all",
}
RATIO_NAMES = {
    "throughput": "Throughput",
    "latency": "Median latency",
    "client-cpu": "Client CPU",
    "server-cpu": "Server CPU",
}


def main_value(kind, report):
    """Returns the figure by which a report is judged, in the unit that `UNITS` gives."""
    if kind == "failover":
        return report["longest_wait_ms"]
    if kind == "commands":
        return 1000 * sum(command["seconds"] for command in report["commands"].values())
    if kind == "throughput":
        return report["checks_per_second"]
    if kind == "latency":
        return report["latency_us"]["p50"]
    if kind == "client-cpu":
        return report["client_cpu_ns"]
    if kind == "server-cpu":
        return report["server_cpu_ns"]
    return 100 * report["admitted"] / report["limit"]


def headline(kind, report):
    return f"{main_value(kind, report):,.0f} {UNITS[kind]}"


def successes(reports):
    return [report for report in reports if "failure" not in report]


def describe_versions(results):
    return ", ".join(f"{name} {version}" for name, version in results["versions"].items())


def describe_load(results):
    """Much more than the number of cores shows that the machine had other work."""
    return ", ".join(f"{load:.1f}" for load in results["load_averages"])


def cells(kind, reports):
    """Returns one system's cells, by column heading."""

    def summary(value):
        return format_summary([value(report) for report in reports])

    def total(field):
        return sum(report[field] for report in reports)

    def count(field):
        known = [report[field] for report in reports if report[field] is not None]
        if not known:
            return "unknown"
        return format(median(known), ".3g" if median(known) < 100 else ",.0f")

    if kind == "failover":
        return {
            "longest wait, ms": summary(lambda r: r["longest_wait_ms"]),
            "failed checks": f"{total('errors'):,}",
        }
    if kind == "accuracy":
        worst = max(main_value(kind, report) for report in reports)
        return {
            "most admitted in one window": summary(lambda r: r["admitted"]),
            "worst round, of the limit": f"{worst:.1f} %",
        }
    row = {"checks/s": summary(lambda r: r["checks_per_second"])}
    granted = f"{100 * total('allowed') / total('checks'):.0f} %"
    if kind == "client-cpu":
        return row | {
            "client CPU per check, ns": summary(lambda r: r["client_cpu_ns"]),
            "server CPU per check, ns": summary(lambda r: r["server_cpu_ns"]),
            "granted": granted,
        }
    if kind == "latency":
        row["p50, µs"] = summary(lambda r: r["latency_us"]["p50"])
    counts = {heading: count(field) for field, heading in COUNTS.items() if field in reports[0]}
    if kind in ("latency", "server-cpu") or counts:
        row["p99, µs"] = summary(lambda r: r["latency_us"]["p99"])
    return row | {
        "server CPU per check, ns": summary(lambda r: r["server_cpu_ns"]),
        "client CPU, ns": f"{median(r['client_cpu_ns'] for r in reports):,.0f}",
        **counts,
        "granted": granted + from_memory(reports),
        "failed or not sent": f"{total('errors') + total('not_sent'):,}",
    }


def from_memory(reports: list[dict[str, float]]) -> str:
    shares = [report["from_memory"] for report in reports if "from_memory" in report]
    return f", {100 * median(shares):.0f} % of them from memory" if shares else ""


def command_rows(reports):
    for command in reports[0]["commands"]:
        runs = [report["commands"][command] for report in reports]
        yield {
            "command": f"`{command}`",
            "seconds": format_summary([run["seconds"] for run in runs], ".2f"),
            "its CPU time, s": format_summary([run["cpu_seconds"] for run in runs], ".2f"),
            "its peak memory, MB": format_summary([run["peak_rss_bytes"] / 1e6 for run in runs]),
        }


def table(rows):
    lines = [f"| {' | '.join(row)} |" for row in [rows[0].keys(), *(r.values() for r in rows)]]
    return "\n".join([lines[0], "|---" * len(rows[0]) + "|", *lines[1:]])


def compare_middleware(ours, theirs, by_system):
    """Subtracts medians, since the difference within one round can be all noise."""
    systems = (ours, theirs, ours.bare)
    times = [[report["client_cpu_ns"] for report in successes(by_system[s.name])] for s in systems]
    if not all(times):
        return
    with_ours, with_theirs, bare = (median(each) / 1000 for each in times)
    yield (
        f"*{ours.name}* adds {with_ours - bare:.0f} µs of CPU time to a request, and "
        f"*{theirs.name}* adds {with_theirs - bare:.0f} µs."
    )


def comparisons(workload, by_system):
    """Yields a sentence for each of the workload's pairs that was measured."""
    for subject, baseline in workload.pairs:
        rounds = zip(by_system.get(subject.name, []), by_system.get(baseline.name, []))
        rounds = [pair for pair in rounds if len(successes(pair)) == 2]
        if not rounds:
            continue
        if getattr(subject, "bare", None):
            yield from compare_middleware(subject, baseline, by_system)
            continue
        kind = workload.kind
        ratios = [main_value(kind, ours) / main_value(kind, theirs) for ours, theirs in rounds]
        sentence = (
            f"{RATIO_NAMES[kind]} of *{subject.name}* divided by that of "
            f"*{baseline.name}*, round by round: {format_summary(ratios, '.2f')}."
        )
        if kind == "throughput" or baseline.program == "baseline":
            ratios = [ours["server_cpu_ns"] / theirs["server_cpu_ns"] for ours, theirs in rounds]
            sentence += f" For server CPU: {format_summary(ratios, '.2f')}."
        yield sentence


def section(workload, by_system):
    rows = []
    failures = []
    for name, reports in by_system.items():
        passed = successes(reports)
        if passed and workload.kind == "commands":
            rows += command_rows(passed)
        elif passed:
            rows.append({"system": name} | cells(workload.kind, passed))
        if reasons := [report["failure"] for report in reports if "failure" in report]:
            count = f"{len(reasons)} of {len(reports)} rounds"
            failures.append(f"**Failed** in {count}: {name}: `{reasons[0]}`")
    blocks = [f"## {workload.title}", *([table(rows)] if rows else [])]
    return [*blocks, *comparisons(workload, by_system), *failures]


def render(results):
    suite = SUITES[results["suite"]]
    workloads = [workload for workload in suite.workloads if workload.name in results["workloads"]]
    if "baseline" in results["versions"]:
        workloads = [with_baseline(workload) for workload in workloads]
    blocks = [
        f"# {suite.title}",
        f"Written by `tools/bench {results['suite']}` on {results['date']}. See the "
        "[method](../../src/docs/reference/benchmarks.md).",
        f"{results['setup']}\n"
        f"- Versions: {describe_versions(results)}.\n"
        f"- Load average before the first round and after each: {describe_load(results)}.\n"
        f"- Rounds: {results['rounds']}, of {results['seconds']:g} s per measurement. "
        "Cells show the median and the range."
        + "".join(f"\n- **Not measured: {n}** ({why})." for n, why in results["missing"].items()),
    ]
    if suite.has_chart:
        blocks.append("![Throughput, latency and accuracy](chart.svg)")
    for workload in workloads:
        blocks += section(workload, results["workloads"][workload.name])
    systems = {s.name: s for w in workloads for s in w.systems if s.program in results["versions"]}
    descriptions = [
        {
            "system": system.name,
            "its definition of the limit": system.definition,
            "counts survive `kill -9`": system.durability,
            "transport": system.transport,
        }
        for system in sorted(systems.values(), key=lambda s: (s.program != "ratelimitd", s.name))
    ]
    blocks.append("## The systems")
    if any(workload.kind == "accuracy" for workload in workloads):
        blocks.append(
            "The accuracy tables apply our definition of a limit. A system that admits more at a "
            "window's edge may well be keeping to its own."
        )
    blocks.append(table(descriptions))
    return "\n\n".join(blocks) + "\n"
