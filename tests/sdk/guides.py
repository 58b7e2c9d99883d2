#!/usr/bin/env python3
"""Calls the functions in the guides' tabs, and expects the same results in every language.

`guides.py write LANGUAGE DIRECTORY` writes a program with the tabs in python, ts or go.
`guides.py run COMMAND...` tests that program against a real node. README.md specifies the program.
"""

import contextlib
import json
import os
import re
import select
import subprocess
import sys
import urllib.request
from datetime import datetime
from pathlib import Path

from cluster import HERE, run_cluster
from proxy import HANG_TIMEOUT_S

GUIDES = HERE.parents[1] / "src/docs/guides"
FUNCTION = re.compile(r"^(?:def|export async function|func) (\w+)", re.MULTILINE)
EXTENSIONS = {"python": "py", "ts": "ts", "go": "go"}
REFUSING = "http://127.0.0.1:2"

DENIED = {"error": "denied"}
UNAVAILABLE = {"error": "unavailable"}
UNKNOWN_RESERVATION = {"error": "unknown-reservation"}
FAILED = {"error": "the work failed"}
REFUSED = {"error": "the work was refused"}


def equal(actual, expected):
    assert actual == expected, f"got {actual!r}, but expected {expected!r}"


class Node:
    """Reads and prepares keys without the SDK under test."""

    def __init__(self, cluster):
        self.url = cluster["endpoints"][0]
        self.token = cluster["admin_token"]

    def request(self, method, path, body=None):
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        content = json.dumps(body).encode() if body else None
        request = urllib.request.Request(f"{self.url}/v1/{path}", content, headers, method=method)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            return json.loads(response.read() or "null")

    def usage(self, key, field="used"):
        return [limit.get(field) for limit in self.request("GET", f"keys/{key}")["limits"]]

    def set_usage(self, key, *used):
        self.request("PUT", f"keys/{key}", {"used": used})


def budgets(call, node):
    equal(call("ask", "research", "run-1", "Hello"), "Hi")
    real_cost = 10 * 2 + 100 * 8
    equal(node.usage("team/research"), [real_cost])
    equal(node.usage("run/run-1"), [real_cost])

    for prompt, result in [("failing", FAILED), ("unmetered €", "Hi")]:
        node.set_usage("run/run-1", 0)
        equal(call("ask", "research", "run-1", prompt), result)
        equal(node.usage("run/run-1"), [(len(prompt.encode()) + 500) * 2 + 1000 * 8])

    node.set_usage("run/run-2", 5_000_000 - real_cost)
    equal(call("ask", "sales", "run-2", "Hello"), DENIED)
    equal(node.usage("team/sales"), [0])
    node.request("PATCH", "overrides/run/run-2", {"limits": ["10_000_000/30day"]})
    equal(call("ask", "sales", "run-2", "Hello"), "Hi")
    equal(node.usage("run/run-2"), [5_000_000])
    equal(call("ask", "sales", "run-3", "Hello", client="offline"), UNAVAILABLE)


def charging(call, node):
    for megabytes, is_allowed in [("700", True), ("500", True), ("1", False)]:
        equal(call("download", "acme", megabytes), is_allowed)
    equal(node.usage("download-bytes/acme"), [1_200_000_002])
    equal(call("download", "globex", "failing"), FAILED)
    equal(call("download", "globex", "0"), True)
    equal(node.usage("download-bytes/globex"), [1_000_002])


def login(call, node):
    for number, account in enumerate(["alice", "Alice", " ALICE", "alice", "alice"]):
        equal(call("logIn", account, "right", "192.0.2.99"), True)
        equal(call("logIn", account, "wrong", f"192.0.2.{number}"), False)
    equal(call("logIn", "alice", "right", "192.0.2.99"), DENIED)
    equal(node.usage("login-address/192.0.2.99"), [0])
    node.request("DELETE", "keys/login-account/alice")
    equal(call("logIn", "alice", "right", "192.0.2.99"), True)

    node.set_usage("login-address/192.0.2.99", 50)
    equal(call("logIn", "bob", "right", "192.0.2.99"), DENIED)
    equal(call("logIn", "bob", "right", "192.0.2.1", client="offline"), UNAVAILABLE)


def overrides(call, node):
    def change(function, *arguments):
        equal(call(function, "acme", *arguments, client="admin"), None)
        return node.request("GET", "overrides/api/acme")

    node.set_usage("api/acme", 80, None)
    node.set_usage("api/globex", 79, None)
    equal(call("heavyUsers", client="admin"), ["acme"])

    equal(change("upgrade", 15)["tier"], "pro")
    equal(node.usage("api/acme")[0], 80)
    text, resets_at = call("monthlyUsage", "acme")
    equal(text, f"{node.usage('api/acme')[1]} of 100000 used")
    resets_at_ms = datetime.fromisoformat(resets_at).timestamp() * 1000
    equal(resets_at_ms, node.usage("api/acme", "resets_at_ms")[1])

    equal(round(change("startTrial")["expires_in_ms"] / 86_400_000), 1)
    equal(node.usage("api/acme", "limit"), [900, 200_000])
    block = change("ban", "Unpaid")
    equal((block["layer"], block["note"], block.get("expires_in_ms")), ("block", "Unpaid", None))
    for _ in range(2):  # The second call finds nothing to remove.
        equal(change("restorePlan")["layer"], "permanent")
    equal(change("resetUsage")["tier"], "pro")
    equal(node.usage("api/acme"), [0, 0])
    equal(change("downgrade")["reset_day"], 15)
    equal(node.usage("api/acme", "limit"), [100, 1000])


def reservations(call, node):
    endings = [("good", None, 45), ("refused", REFUSED, 0), ("failing", FAILED, 600)]
    for scene, result, used in endings:
        equal(call("render", scene, scene), result)
        equal(node.usage(f"render-seconds/{scene}"), [used])
    node.set_usage("render-seconds/globex", 3001)
    equal(call("render", "globex", "good"), DENIED)

    equal(call("exportReport", "acme", 3600), True)
    equal(node.usage("exports/acme"), [0])
    for _ in range(2):
        node.request("POST", "reservations", {"checks": [{"policy": "exports", "key": "acme"}]})
    equal(call("exportReport", "acme", 3600), DENIED)
    equal(call("exportReport", "endless", 1), False)

    token = call("startJob", "acme")
    equal(node.usage("render-seconds/acme"), [600])
    equal(call("finishJob", token, 45), None)
    equal(call("finishJob", token, 1), UNKNOWN_RESERVATION)
    equal(node.usage("render-seconds/acme"), [45])


def urgent_calls(call, node):
    node.set_usage("shared/our-account", 998)
    node.set_usage("background/our-account", 799)
    for is_urgent in (False, True):
        equal(call("mayCall", is_urgent), True)
        equal(call("mayCall", is_urgent), False)


def user_and_address(call, node):
    node.set_usage("user/alice", 99)
    node.set_usage("address/203.0.113.7", 997)
    for user, address, expected in [
        ("alice", "203.0.113.7", True),
        ("alice", "203.0.113.7", False),
        ("bob", "203.0.113.7", True),
        (None, "203.0.113.7", True),
        ("bob", "203.0.113.7", False),
        ("bob", "172.16.5.1", True),
    ]:
        is_allowed, headers = call("checkRequest", user, address)
        equal(is_allowed, expected)
        equal("retry-after" in map(str.lower, headers), not expected)
    equal(call("checkRequest", "bob", "2001:db8:bad::1")[0], False)


PAGES = {
    "budgets": budgets,
    "charging": charging,
    "login": login,
    "overrides": overrides,
    "reservations": reservations,
    "urgent-calls": urgent_calls,
    "user-and-address": user_and_address,
}


def code(page, language):
    """Joins a page's blocks. Those for the package `openai` have tests of their own."""
    blocks = re.findall(f"```{language}\n(.*?)```", (GUIDES / f"{page}.md").read_text(), re.DOTALL)
    return "\n".join(block for block in blocks if "openai" not in block)


def functions(page, language):
    """Returns the names of a page's functions, in camel case."""
    names = FUNCTION.findall(code(page, language))
    return {re.sub("_(.)", lambda match: match[1].upper(), name) for name in names}


def write(language, directory):
    directory = Path(directory)
    directory.mkdir(parents=True, exist_ok=True)
    extension = EXTENSIONS[language]
    program = (HERE / f"guide_apps/main.{extension}").read_text()
    for page in PAGES:
        if language == "go":  # The manual leaves out Go's imports, which main.go has.
            program += code(page, language)
            for name in sorted(functions(page, language)):
                program += f'\nfunc init() {{ functions["{name}"] = {name} }}\n'
        else:
            (directory / f"guide-{page}.{extension}").write_text(code(page, language))
    (directory / f"main.{extension}").write_text(program)


def run(*command):
    policies = "".join(code(page, "toml") for page in PAGES)
    # The month could end during the test.
    policies = policies.replace("500_000_000/calendar-month", "500_000_000/30day")
    with contextlib.ExitStack() as cleanup:
        node = Node(cleanup.enter_context(run_cluster(1, policies)))
        variables = {"NODE_URL": node.url, "OFFLINE_URL": REFUSING, "ADMIN_TOKEN": node.token}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        program = subprocess.Popen(command, env=os.environ | variables, text=True, **pipes)
        cleanup.enter_context(program)
        cleanup.callback(program.kill)
        called = set()

        def call(name, *arguments, client="ordinary"):
            called.add(name)
            request = {"page": page, "name": name, "client": client, "args": arguments}
            print(json.dumps(request), file=program.stdin, flush=True)
            readable, _, _ = select.select([program.stdout], [], [], HANG_TIMEOUT_S)
            assert readable, f"{name} has not returned"
            return json.loads(program.stdout.readline())

        for page, test in PAGES.items():
            called.clear()
            test(call, node)
            for language in EXTENSIONS:
                equal(functions(page, language), called)


if __name__ == "__main__":
    {"write": write, "run": run}[sys.argv[1]](*sys.argv[2:])
