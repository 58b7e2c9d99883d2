#!/usr/bin/env python3
"""Follows the guide that generates a Java client, against a real node, and compares the output."""

import re
import subprocess
import sys
import tempfile
from pathlib import Path

from cluster import HERE, run_cluster

GUIDE = HERE.parents[1] / "src/docs/guides/other-languages.md"


def code_blocks(page, language):
    return re.findall(rf"^```{language}\n(.*?)^```", page, re.DOTALL | re.MULTILINE)


def run(script, directory):
    """Returns the output of a script, which must succeed."""
    print(script, end="", flush=True)
    result = subprocess.run(["sh", "-ec", script], cwd=directory, stdout=subprocess.PIPE, text=True)
    if result.returncode != 0:
        sys.exit(f"{result.stdout}the command failed with status {result.returncode}")
    return result.stdout


def main():
    page = GUIDE.read_text()
    [policies] = code_blocks(page, "toml")
    [expected] = code_blocks(page, "text")

    with run_cluster(1, policies) as cluster, tempfile.TemporaryDirectory() as directory:
        page = page.replace("http://127.0.0.1:7480", cluster["endpoints"][0])
        [example] = code_blocks(page, "java")
        Path(directory, "Example.java").write_text(example)

        # The cluster, which has free ports, stands in for the guide's node.
        start, *scripts = code_blocks(page, "sh")
        assert start == "ratelimitd start --policies limits.toml\n"
        Path(directory, "data").mkdir()
        Path(directory, "data/admin.token").write_text(cluster["admin_token"])

        for script in scripts:
            output = run(script, directory)

    if output != expected:
        sys.exit(f"the example printed:\n{output}\nbut the guide says:\n{expected}")


if __name__ == "__main__":
    main()
