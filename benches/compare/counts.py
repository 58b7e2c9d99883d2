"""Counts what the servers do for a check. Unlike times, counts hardly vary from run to run.

System calls are counted by `perf`, which must be allowed to read the kernel's tracepoints.
"""

import contextlib
import re
import subprocess

from harness import loopback_traffic

# The fields that `measure` adds to a report, and their headings.
COUNTS = {
    "packets": "packets",
    "network_bytes": "network bytes",
    "system_calls": "system calls",
    "log_writes": "log writes",
}


@contextlib.contextmanager
def count_events(pids, event, *options):
    """Yields a function that stops counting a tracepoint, and returns its count or None."""
    # perf starts the shell once it has attached, and prints the count when the shell ends.
    command = ["perf", "stat", "-x,", "-e", event, *options, "-p", ",".join(map(str, pids))]
    command += ["--", "sh", "-c", "echo; cat"]
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    try:
        perf = subprocess.Popen(command, text=True, **pipes)
    except FileNotFoundError:
        yield lambda: None
        return

    def stop():
        # Warnings may come before the line with the count.
        count = re.search(r"^(\d+),", perf.communicate()[1], re.MULTILINE)
        return int(count[1]) if count else None

    with perf:
        perf.stdout.readline()
        yield stop


def measure(server, generate):
    """Calls `generate`, and adds the counts per check to its report. An unknown count is None."""
    with (
        server.count_log_writes() as log_writes,
        count_events(server.pids, "raw_syscalls:sys_enter") as system_calls,
    ):
        before = loopback_traffic()
        report = generate()
        after = loopback_traffic()
        totals = {
            "packets": after.packets - before.packets,
            "network_bytes": after.bytes - before.bytes,
            "system_calls": system_calls(),
            "log_writes": log_writes(),
        }
    checks = report["checks"]
    return report | {name: total and total / checks for name, total in totals.items()}
