"""Checks each line of the input as a key, through the guide's example, and prints the outcome."""

import runpy
import sys

is_allowed = runpy.run_path(sys.argv[1])["is_allowed"]
for line in sys.stdin:
    try:
        print("allowed" if is_allowed(line.rstrip("\n")) else "denied", flush=True)
    except Exception as error:
        print(f"error: {error!r}", flush=True)
