"""Compares this rate limiter with Redis, ThrottleCrab and Gubernator, in alternating rounds.

Writes README.md and chart.svg, and the raw data to target/bench/results.json.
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
    RAW_RESULTS, ROOT, BenchError, describe_machine, release_binaries, run, write_raw_results,
)  # fmt: skip
from workloads import WORKLOADS

ALTERNATIVES = {
    "redis": install.redis,
    "throttlecrab": install.throttlecrab,
    "gubernator": install.gubernator,
}
DEFAULT_ROUNDS = 3
TIME_BUDGET_SECONDS = 8 * 60


def parse_arguments():
    parser = argparse.ArgumentParser(prog="tools/bench", description=__doc__)
    add = parser.add_argument
    path = {"type": lambda text: Path(text).resolve()}
    add("--quick", action="store_true", help="one short round, to see that everything works")
    add("--out", **path, metavar="DIR", help="default: benches/results; for a partial run, target/bench")
    add("--binaries", metavar="DIR", help="use ratelimitd and ratelimitctl from DIR; do not build")
    add("--programs", **path, metavar="DIR", default=ROOT / "target/bench-programs",
        help="where the alternatives are installed; default: target/bench-programs")
    for name in ALTERNATIVES:
        add(f"--{name}", **path, metavar="PATH", help=f"use this {name} server")
    add("--rounds", type=int, metavar="N", help="default: 3, or as many as fit in 8 minutes")
    add("--seconds", type=float, metavar="S", help="length of each measurement; default: 2")
    add("--only", nargs="+", choices=[w.name for w in WORKLOADS], metavar="WORKLOAD",
        help="some of: %(choices)s")
    add("--render", action="store_true", help="only rewrite the tables and chart of the last run")
    arguments = parser.parse_args()
    is_partial = arguments.quick or arguments.only
    arguments.out = arguments.out or ROOT / ("target/bench" if is_partial else "benches/results")
    arguments.seconds = arguments.seconds or (0.5 if arguments.quick else 2)
    arguments.rounds = arguments.rounds or (1 if arguments.quick else None)
    return arguments


def find_programs(arguments):
    """Returns the paths of the available programs, and the reason why each other one is missing."""
    programs = {
        "ratelimitd": release_binaries(arguments.binaries) / "ratelimitd",
        "loadgen": install.load_generator(arguments.programs),
    }
    if not programs["ratelimitd"].exists():
        raise BenchError(f"{programs['ratelimitd']} does not exist")
    missing = {}
    for name, install_program in ALTERNATIVES.items():
        try:
            path = getattr(arguments, name) or install_program(arguments.programs)
            if not os.access(path, os.X_OK):
                raise BenchError(f"{path} is not an executable file")
            programs[name] = path
        except BenchError as error:
            missing[name] = str(error)
            print(f"MISSING: {name}: {error}", file=sys.stderr)
    return programs, missing


def version(program):
    """Returns the version that Go or Cargo recorded, or else that from `--version`."""
    # Gubernator ignores `--version` and starts.
    recorded = rb"\nmod\t\S+\tv(\d+\.\d+\.\d+)|throttlecrab(?:-server)?-(\d+\.\d+\.\d+)"
    if match := re.search(recorded, program.read_bytes()):
        return (match[1] or match[2]).decode()
    with contextlib.suppress(BenchError):
        if match := re.search(r"\d+\.\d+\.\d+", run(program, "--version", timeout=5)):
            return match[0]
    return "(unknown version)"


def describe_run(arguments, programs, missing):
    versions = {name: version(path) for name, path in programs.items() if name != "loadgen"}
    with contextlib.suppress(BenchError):
        commit = run("git", "describe", "--always", "--dirty", cwd=programs["ratelimitd"].parent)
        versions["ratelimitd"] += f" ({commit.strip()})"
    return {
        "date": datetime.date.today().isoformat(),
        "machine": describe_machine(),
        "versions": versions,
        "missing": missing,
        "seconds": arguments.seconds,
        "rounds": 0,
        # By workload and system: a report, or {"failure": reason}, for each round.
        "workloads": {},
    }


def run_round(arguments, programs, results):
    number = results["rounds"] + 1
    for workload in WORKLOADS:
        if arguments.only and workload.name not in arguments.only:
            continue
        systems = [system for system in workload.systems if system.program in programs]
        reports = results["workloads"].setdefault(workload.name, {s.name: [] for s in systems})
        for system in systems if number % 2 else reversed(systems):
            try:
                report = workload.measure(system, programs, arguments.seconds)
                outcome = tables.headline(workload.kind, report)
            except (BenchError, OSError) as error:
                report = {"failure": str(error)}
                outcome = f"FAILED: {error}"
            reports[system.name].append(report)
            print(f"round {number}  {workload.name:17} {system.name:27} {outcome}", file=sys.stderr)
    results["rounds"] = number


def render(results, directory):
    (directory / "README.md").write_text(tables.render(results))
    (directory / "chart.svg").write_text(chart.render(results))


def main():
    arguments = parse_arguments()
    if arguments.render:
        return render(json.loads((RAW_RESULTS / "results.json").read_text()), arguments.out)

    # Unwind on SIGTERM, which stops the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    programs, missing = find_programs(arguments)
    results = describe_run(arguments, programs, missing)
    arguments.out.mkdir(parents=True, exist_ok=True)
    start = time.monotonic()
    for rounds in range(1, (arguments.rounds or DEFAULT_ROUNDS) + 1):
        run_round(arguments, programs, results)
        write_raw_results("results.json", results)
        render(results, arguments.out)
        elapsed = time.monotonic() - start
        if not arguments.rounds and elapsed / rounds * (rounds + 1) > TIME_BUDGET_SECONDS:
            break
    print(tables.render(results))
    print(f"wrote {arguments.out}; rounds: {rounds}, in {elapsed:.0f} s", file=sys.stderr)


if __name__ == "__main__":
    try:
        main()
    except (BenchError, OSError) as error:
        sys.exit(f"tools/bench: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
