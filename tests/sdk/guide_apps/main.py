"""Calls the functions of the guides for guides.py, and stands in for the reader's own code."""

import json
import os
import re
import sys
import time
from pathlib import Path
from types import SimpleNamespace

from distributed_rate_limiter import Client

MEGABYTE = bytes(1_000_000)


class RefusedError(Exception):
    pass


def work(name):
    if name == "failing":
        raise OSError("the work failed")
    if name == "refused":
        raise RefusedError("the work was refused")


def call_model(prompt, max_tokens, max_retries):
    assert (max_tokens, max_retries) == (1000, 0)
    work(prompt)
    return SimpleNamespace(text="Hi", prompt_tokens=0 if "unmetered" in prompt else 10, tokens=100)


def read_chunks(file):
    yield from [MEGABYTE] * (1 if file == "failing" else int(file))
    work(file)


def run_renderer(scene, _max_seconds):
    work(scene)
    return 45


def export_page(customer):
    time.sleep(0.01)
    return customer != "endless"


STUBS = {
    "RefusedError": RefusedError,
    "call_model": call_model,
    "export_page": export_page,
    "password_matches": lambda _account, password: password == "right",
    "read_chunks": read_chunks,
    "run_renderer": run_renderer,
    "send": lambda _chunk: None,
}
CLIENTS = {
    "ordinary": Client([os.environ["NODE_URL"]], timeout=60),
    "admin": Client([os.environ["NODE_URL"]], timeout=60, token=os.environ["ADMIN_TOKEN"]),
    "offline": Client([os.environ["OFFLINE_URL"]], timeout=0.1, on_unavailable="allow"),
}

for line in sys.stdin:
    call = json.loads(line)
    page = dict(STUBS)
    exec(Path(__file__).with_name(f"guide-{call['page']}.py").read_text(), page)
    function = page[re.sub("([A-Z])", r"_\1", call["name"]).lower()]
    try:
        result = function(CLIENTS[call["client"]], *call["args"])
    except Exception as error:
        result = {"error": getattr(error, "code", str(error))}
    print(json.dumps(result, default=str), flush=True)
