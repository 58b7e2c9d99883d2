"""The Python tabs of the manual's guides."""

import subprocess
import sys
from pathlib import Path

from support import ROOT


def test_the_tabs_do_what_the_guides_say(tmp_path: Path) -> None:
    driver = [sys.executable, str(ROOT / "tests/sdk/guides.py")]
    subprocess.run([*driver, "write", "python", tmp_path], check=True)
    subprocess.run([*driver, "run", sys.executable, tmp_path / "main.py"], check=True)
