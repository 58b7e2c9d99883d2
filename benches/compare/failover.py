"""Measures what callers notice when one of three replicas fails."""

import time
from concurrent.futures import ThreadPoolExecutor

from harness import BenchError
from systems import RespConnection, encode_command

# The node that fails owns about a third of these.
KEYS = [f"key-{number}" for number in range(30)]
CHECK_INTERVAL_SECONDS = 0.025
SECONDS_BEFORE_FAULT = 2
SECONDS_AFTER_FAULT = 3


def probe(address, key, deadline):
    """Checks `key` until `deadline`. Returns the longest wait and the number of failed checks."""
    connection = RespConnection(address)
    longest_wait = 0
    errors = 0
    while (sent := time.monotonic()) < deadline:
        try:
            connection.call(encode_command("RATELIMIT", "load", key))
        except BenchError:
            errors += 1
        longest_wait = max(longest_wait, time.monotonic() - sent)
        time.sleep(CHECK_INTERVAL_SECONDS)
    return longest_wait, errors


def measure(cluster, signal):
    """Sends `signal` to the second node, while all keys are checked through the first."""
    deadline = time.monotonic() + SECONDS_BEFORE_FAULT + SECONDS_AFTER_FAULT
    with ThreadPoolExecutor(len(KEYS)) as pool:
        probes = [pool.submit(probe, cluster.address, key, deadline) for key in KEYS]
        time.sleep(SECONDS_BEFORE_FAULT)
        cluster.processes[1].send_signal(signal)

    waits, errors = zip(*(finished.result() for finished in probes))
    return {"longest_wait_ms": 1000 * max(waits), "errors": sum(errors)}
