"""The spending cap in examples/budget. A slow stage tests its hook for LiteLLM."""

import json
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

from support import ROOT, TIMEOUT, listen, read_message

from distributed_rate_limiter import Client
from distributed_rate_limiter.testing import Node

BINARIES = Path(os.environ.get("RATELIMIT_BIN_DIR", ROOT / "target/debug"))
EXAMPLE = ROOT / "src/sdk/python/examples/budget"
GUIDE = (ROOT / "src/docs/guides/budgets.md").read_text()


def blocks(language: str) -> list[str]:
    return re.findall(f"```{language}\n(.*?)```", GUIDE, re.DOTALL)


def run_python(*arguments: str | Path, **variables: str) -> None:
    environment = {**os.environ, "PYTHONPATH": str(EXAMPLE), **variables}
    subprocess.run([sys.executable, *arguments], env=environment, check=True)


def test_the_cap_holds_on_the_bill_of_the_provider() -> None:
    gateway = Path(__file__).with_name("budget_app.py")
    run_python(ROOT / "tests/sdk/spending_cap.py", sys.executable, gateway)


def test_the_guide_and_the_front_page_can_be_followed(tmp_path: Path) -> None:
    call, module = (block for block in blocks("python") if "openai" in block)
    assert module == (EXAMPLE / "budget.py").read_text()
    assert call in (ROOT / "README.md").read_text()
    policies = tmp_path / "limits.toml"
    # The month could end during the test.
    policies.write_text(blocks("toml")[0].replace("calendar-month", "30day"))

    def answer(connection: socket.socket) -> None:
        read_message(connection)
        body = json.dumps({"usage": {"prompt_tokens": 10, "completion_tokens": 100}})
        connection.sendall(f"HTTP/1.0 200 OK\r\n\r\n{body}".encode())

    with Node(policies, binary=BINARIES / "ratelimitd") as node, listen(answer) as provider:
        call = call.replace('["http://127.0.0.1:7480"]', f"{node.endpoints}, timeout={TIMEOUT}")
        run_python("-c", call, OPENAI_BASE_URL=provider, OPENAI_API_KEY="unused")
        with Client(node.endpoints, timeout=TIMEOUT) as limiter:
            assert limiter.usage("team", "research").limits[0].used == 10 * 2 + 100 * 8
