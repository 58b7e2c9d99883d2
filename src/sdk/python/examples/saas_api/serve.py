"""Serves app.py with a throwaway node. The arguments go to Uvicorn, as in `--port 8080`."""

import os
import sys
from pathlib import Path

import uvicorn

from distributed_rate_limiter.testing import Node

HERE = Path(__file__).parent

if __name__ == "__main__":
    with Node(HERE / "limits.toml") as node:
        os.environ["RATELIMIT_ENDPOINTS"] = ",".join(node.endpoints)
        os.environ["RATELIMIT_TOKEN"] = ""  # This node lets anybody check.
        os.environ["LIMITER_ADMIN_TOKEN"] = node.admin_token
        os.environ["BILLING_SECRET"] = "billing-secret"
        print(f"The limiter's console is at {node.endpoints[0]}")
        print(f"Its admin token is {node.admin_token}", flush=True)
        uvicorn.main(["app:app", "--app-dir", str(HERE), *sys.argv[1:]])
