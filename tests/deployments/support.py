"""What the tests of all deployments share. They run in `sandbox`, from `tools/test --slow`."""

import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The output of tools/internal/install-deployment-programs.
PROGRAMS = ROOT / "target/deployments"
# The output of tools/release.
PACKAGES = PROGRAMS / "packages"
# The sandbox's /run is in memory, and vanishes with it.
SCRATCH = Path("/run/scratch")
# The logs of the daemons outlive the sandbox, to explain a failure.
LOGS = ROOT / "target/test-logs" / Path(sys.argv[0]).stem

# Long enough that only a hang reaches it, even on a busy machine.
TIMEOUT_S = 300


def use_programs(part):
    """Puts one part of tools/internal/install-deployment-programs first on the PATH."""
    directories = [
        PROGRAMS / part / name for name in ["conda/bin", "debian/usr/bin", "debian/usr/sbin"]
    ]
    os.environ["PATH"] = os.pathsep.join([*map(str, directories), os.environ["PATH"]])


def attempt(command, *, stderr=subprocess.STDOUT, **options):
    """Runs a list of arguments, or a script for bash. By default, `stdout` has both streams."""
    arguments = ["bash", "-ec", command] if isinstance(command, str) else command
    return subprocess.run(
        arguments,
        stdout=subprocess.PIPE,
        stderr=stderr,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
        **options,
    )


def succeeds(command, **options):
    return attempt(command, **options).returncode == 0


def run(command, **options):
    """Like `attempt`, but the command must succeed. Returns its output."""
    result = attempt(command, **options)
    assert result.returncode == 0, f"{command} exited with {result.returncode}:\n{result.stdout}"
    return result.stdout


def assert_fails(command, message, **options):
    result = attempt(command, **options)
    assert result.returncode != 0, f"{command} succeeded:\n{result.stdout}"
    assert message in result.stdout, f"{command} did not say `{message}`:\n{result.stdout}"


def unpack_tarball(directory):
    """Creates `directory`, with the `bin` and `lib` of this build."""
    (tarball,) = PACKAGES.glob("ratelimit-*.tar.gz")
    directory.mkdir()
    run(["tar", "-xzf", tarball, "-C", directory, "--strip-components=1"])


def start_daemon(name, arguments, **options):
    """Starts a program that runs until the sandbox ends, with its output in LOGS/NAME.log."""
    with open(LOGS / f"{name}.log", "ab") as log:
        return subprocess.Popen(
            arguments,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            **options,
        )


def eventually(description, condition):
    """Waits until `condition` returns a true value, and returns that."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (value := condition()):
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.5)
    return value


def manual_blocks(page, heading, language="sh"):
    """Returns the code blocks between a heading of the manual and the next heading, in order.

    For example, `manual_blocks("operations/installing.md", "Tarball")`.
    """
    text = (ROOT / "src/docs" / page).read_text()
    blocks = []
    current_heading = None
    # A code block is matched as a whole, so that a comment in it is not taken for a heading.
    pattern = (
        r"^#+ (?P<heading>[^\n]*)$|^(?P<indent> *)```(?P<language>\w*)[^\n]*\n(?P<code>.*?)^ *```$"
    )
    for match in re.finditer(pattern, text, re.DOTALL | re.MULTILINE):
        if match["heading"]:
            current_heading = match["heading"]
        elif current_heading == heading and match["language"] == language:
            blocks.append(re.sub(f"^{match['indent']}", "", match["code"], flags=re.MULTILINE))
    assert blocks, f"{page} has no {language} block under the heading `{heading}`"
    return blocks


def step(description):
    """Says what the test does next."""
    print(f"{time.strftime('%T')} {description}", flush=True)


def run_test(test):
    """Runs a script's one test. Its steps build on each other, so the first failure ends it."""
    assert os.getppid() == 1, "run this in tests/deployments/sandbox, or with tools/test --slow"
    SCRATCH.mkdir()
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir(parents=True)
    try:
        test()
    except BaseException:
        print(f"The logs of the daemons are in {LOGS}.", file=sys.stderr)
        raise
