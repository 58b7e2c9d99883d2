"""Compares this rate limiter with Redis, envoyproxy/ratelimit, ThrottleCrab and Gubernator.

Writes a page of results for the suite, and the raw data to target/bench/SUITE.json.
See src/docs/reference/benchmarks.md for the method.
"""

import argparse
import contextlib
import datetime
import json
import os
import re
import signal
import sys
import time
from pathlib import Path

import chart
import install
import tables
from harness import (
    PROGRAMS, RAW_RESULTS, ROOT, BenchError, describe_setup, release_binaries,
    run, write_raw_results,
)  # fmt: skip
from workloads import SUITES, with_baseline

ALTERNATIVES = {
    "redis": install.redis,
    "envoy-ratelimit": install.envoy_ratelimit,
    "throttlecrab": install.throttlecrab,
    "gubernator": install.gubernator,
}
GENERATORS = {
    "loadgen": install.load_generator,
    "flood": install.flood_generator,
    "python": install.python_generator,
    "typescript": install.typescript_generator,
    "go": install.go_generator,
}
DEFAULT_ROUNDS = 3


def parse_arguments():
    parser = argparse.ArgumentParser(prog="tools/bench", description=__doc__)
    add = parser.add_argument
    path = {"type": lambda text: Path(text).resolve()}
    add("suite", nargs="?", choices=SUITES, default="single",
        help="one node (the default), three replicas, those with a tolerance, plans, or the SDKs; "
        "see also `tools/bench limit`, `tools/bench zones` and `tools/bench scaling`")
    add("--quick", action="store_true", help="one short round, to see that everything works")
    add("--out", **path, metavar="DIR", help="default: benches/results; for a partial run, target/bench")
    add("--binaries", metavar="DIR", help="use ratelimitd and ratelimitctl from DIR; do not build")
    add("--baseline", **path, metavar="DIR", help="also measure the binaries in DIR, and compare")
    add("--programs", **path, metavar="DIR", default=PROGRAMS,
        help="where the alternatives are installed; default: target/bench-programs")
    for name in ALTERNATIVES:
        add(f"--{name}", **path, metavar="PATH", help=f"use this {name} server")
    add("--rounds", type=int, metavar="N", help="default: 3")
    add("--seconds", type=float, metavar="S", help="length of each measurement; default: 2, or 4 for replicas")
    names = [workload.name for suite in SUITES.values() for workload in suite.workloads]
    add("--only", nargs="+", choices=names, metavar="WORKLOAD", help="some of: %(choices)s")
    add("--render", action="store_true", help="only rewrite the tables and chart of the last run")
    arguments = parser.parse_args()

    suite = SUITES[arguments.suite]
    workloads = {workload.name: workload for workload in suite.workloads}
    for name in arguments.only or []:
        if name not in workloads:
            parser.error(f"the suite `{arguments.suite}` has no {name}, only: {', '.join(workloads)}")
    arguments.workloads = [workloads[name] for name in arguments.only or workloads]
    if arguments.baseline:
        arguments.workloads = [with_baseline(workload) for workload in arguments.workloads]

    is_partial = arguments.quick or arguments.only or arguments.baseline
    arguments.out = arguments.out or ROOT / ("target/bench" if is_partial else "benches/results")
    arguments.seconds = arguments.seconds or (0.5 if arguments.quick else suite.seconds)
    arguments.rounds = arguments.rounds or (1 if arguments.quick else DEFAULT_ROUNDS)
    return arguments


def programs_of(system):
    return {system.program, system.generator, *system.other_programs}


def install_program(name, arguments):
    if name in GENERATORS:
        return GENERATORS[name](arguments.programs)
    path = getattr(arguments, name.replace("-", "_")) or ALTERNATIVES[name](arguments.programs)
    if not os.access(path, os.X_OK):
        raise BenchError(f"{path} is not an executable file")
    return path


def find_programs(arguments):
    """Installs what the workloads need. Returns the programs, and why any others are missing."""
    binaries = release_binaries(arguments.binaries)
    programs = {name: binaries / name for name in ("ratelimitd", "ratelimitctl")}
    if arguments.baseline:
        programs["baseline"] = arguments.baseline / "ratelimitd"
    for path in programs.values():
        if not path.exists():
            raise BenchError(f"{path} does not exist")

    systems = [system for workload in arguments.workloads for system in workload.systems]
    needed = {name for system in systems for name in programs_of(system)}
    missing = {}
    for name in sorted(needed - programs.keys()):
        try:
            programs[name] = install_program(name, arguments)
        except BenchError as error:
            missing[name] = str(error)
            print(f"MISSING: {name}: {error}", file=sys.stderr)
    return programs, missing


def version(program):
    """Returns the version that Go or Cargo recorded, or else that from `--version`."""
    # Gubernator ignores `--version` and starts.
    recorded = rb"\nmod\t\S+\tv(\d+\.\d+\.\d+\S*)|throttlecrab(?:-server)?-(\d+\.\d+\.\d+)"
    if match := re.search(recorded, program.read_bytes()):
        return (match[1] or match[2]).decode()
    with contextlib.suppress(BenchError):
        if match := re.search(r"\d+\.\d+\.\d+", run(program, "--version", timeout=5)):
            return match[0]
    return "(unknown version)"


def describe_run(arguments, programs, missing):
    servers = ["ratelimitd", "baseline", *ALTERNATIVES]
    versions = {name: version(programs[name]) for name in servers if name in programs}
    return {
        "suite": arguments.suite,
        "date": datetime.date.today().isoformat(),
        "setup": describe_setup(programs["ratelimitd"].parent),
        "versions": versions,
        "missing": missing,
        "seconds": arguments.seconds,
        "rounds": 0,
        "load_averages": [os.getloadavg()[0]],
        # By workload and system: a report, or {"failure": reason}, for each round.
        "workloads": {},
    }


def run_round(arguments, programs, results):
    number = results["rounds"] + 1
    for workload in arguments.workloads:
        systems = [s for s in workload.systems if programs_of(s) <= programs.keys()]
        reports = results["workloads"].setdefault(workload.name, {s.name: [] for s in systems})
        for system in systems if number % 2 else reversed(systems):
            try:
                report = workload.measure(system, programs, arguments.seconds)
                outcome = tables.headline(workload.kind, report)
            except (BenchError, OSError) as error:
                report = {"failure": str(error)}
                outcome = f"FAILED: {error}"
            reports[system.name].append(report)
            print(f"round {number}  {workload.name:24} {system.name:44} {outcome}", file=sys.stderr)
    results["rounds"] = number
    results["load_averages"].append(os.getloadavg()[0])


def render(results, directory):
    suite = SUITES[results["suite"]]
    (directory / suite.page).write_text(tables.render(results))
    if suite.has_chart:
        (directory / "chart.svg").write_text(chart.render(results))


def main():
    arguments = parse_arguments()
    raw_name = f"{arguments.suite}.json"
    if arguments.render:
        return render(json.loads((RAW_RESULTS / raw_name).read_text()), arguments.out)

    # Unwind on SIGTERM, which stops the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    programs, missing = find_programs(arguments)
    results = describe_run(arguments, programs, missing)
    arguments.out.mkdir(parents=True, exist_ok=True)
    start = time.monotonic()
    for _ in range(arguments.rounds):
        run_round(arguments, programs, results)
        write_raw_results(raw_name, results)
        render(results, arguments.out)
    elapsed = time.monotonic() - start
    print(tables.render(results))
    print(f"wrote {arguments.out} in {elapsed:.0f} s", file=sys.stderr)


if __name__ == "__main__":
    try:
        main()
    except (BenchError, OSError) as error:
        sys.exit(f"tools/bench: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
