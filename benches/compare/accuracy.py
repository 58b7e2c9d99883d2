"""Measures the most that a system admits for one key in any window."""

import time
from concurrent.futures import ThreadPoolExecutor

from harness import BenchError
from systems import Limit

EDGE_LIMIT = Limit(100, 1)
# The whole run lies in one window, so any excess is due to the crash.
CRASH_LIMIT = Limit(1000, 3600)

# The server's clock may run faster than ours, so windows are taken to be this much shorter.
CLOCK_TOLERANCE = 0.001


def most_in_any_window(grants, window):
    """Returns the most grants that were certainly decided within one half-open window.

    A grant is a pair of times, (sent, received), and was decided somewhere between them. It counts
    only if both lie in the window, so a slow response can hide a violation but never cause one.
    """
    return max(
        (
            sum(start <= sent and received < start + window for sent, received in grants)
            for start, _ in grants
        ),
        default=0,
    )


def peak_admitted(grants, limit):
    admitted = most_in_any_window(grants, limit.seconds * (1 - CLOCK_TOLERANCE))
    return {"admitted": admitted, "limit": limit.permits, "grants": len(grants)}


def record(check, grants):
    """Sends one check, and appends its times to `grants` if it is granted."""
    sent = time.monotonic()
    is_granted = check()
    if is_granted:
        grants.append((sent, time.monotonic()))
    return is_granted


def window_edges(server):
    """Sends one check, and then checks without pause from 0.9 to 2.1 windows later."""
    window = EDGE_LIMIT.seconds
    check = server.connect()
    grants = []
    # Fixed windows begin either with the first check or with the wall clock. Make the two coincide.
    time.sleep(window - time.time() % window)
    start = time.monotonic()
    record(check, grants)
    time.sleep(0.9 * window)
    while time.monotonic() < start + 2.1 * window:
        record(check, grants)
    return peak_admitted(grants, EDGE_LIMIT)


def crash(server):
    """Kills and restarts the server when half of the limit is used, while checks keep coming."""
    grants = []
    denials = 0
    check = None
    restart = None
    deadline = time.monotonic() + 30

    def kill_and_restart():
        server.kill()
        server.start()

    with ThreadPoolExecutor(1) as executor:
        while denials < 200:
            if time.monotonic() > deadline:
                raise BenchError("the limit was not reached within 30 s")
            if not restart and len(grants) >= CRASH_LIMIT.permits // 2:
                restart = executor.submit(kill_and_restart)
            try:
                check = check or server.connect()
                if not record(check, grants) and restart and restart.done():
                    denials += 1
            except (OSError, BenchError):
                check = None
            time.sleep(0.0005)
        restart.result()
    return peak_admitted(grants, CRASH_LIMIT)
