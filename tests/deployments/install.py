"""Installs the programs in each of the README's ways, and gets the README's first 429 from them."""

import contextlib
import os
import signal
import subprocess
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path

from support import PACKAGES, ROOT, TIMEOUT_S, eventually, manual_blocks, run, step, succeeds

README = "../../README.md"


def prebuilt_rocksdb() -> dict[str, str]:
    """The variables with which a build outside the clone uses the library of `tools/setup`."""
    settings = ROOT / ".cargo/prebuilt-rocksdb.toml"
    if not settings.exists():
        return {}
    directory = tomllib.loads(settings.read_text())["env"]["ROCKSDB_LIB_DIR"]
    return {"ROCKSDB_LIB_DIR": directory, "RUSTFLAGS": f"-Clink-arg=-Wl,-rpath,{directory}"}


def install_with_cargo(command: str, home: Path) -> Path:
    step("installing with Cargo")
    settings = {
        "CARGO_INSTALL_ROOT": str(home / ".cargo"),
        "CARGO_TARGET_DIR": str(ROOT / "target/install"),
        "CARGO_PROFILE_RELEASE_OPT_LEVEL": "0",
    }
    environment = os.environ | settings | prebuilt_rocksdb()
    subprocess.run(["sh", "-ec", command], cwd=ROOT, env=environment, check=True)
    return home / ".cargo/bin"


def install_tarball(command: str, home: Path) -> Path:
    step("installing the tarball")
    (home / "target").mkdir()
    (home / "target/packages").symlink_to(PACKAGES)
    run(command, cwd=home, env=os.environ | {"HOME": str(home)})
    return home / ".local/bin"


@contextlib.contextmanager
def running_node(directory: Path, environment: dict[str, str]) -> Iterator[None]:
    node = subprocess.Popen(["ratelimitd", "start"], cwd=directory, env=environment)

    def is_ready() -> bool:
        assert node.poll() is None, "the node has exited"
        return succeeds("curl --fail 127.0.0.1:7480/readyz", env=environment)

    try:
        eventually("the node is ready", is_ready)
        yield
        node.send_signal(signal.SIGINT)
        assert node.wait(TIMEOUT_S) == 0
    finally:
        node.kill()


def get_first_denial(programs: Path) -> None:
    step(f"running the programs in {programs}")
    assert sorted(os.listdir(programs)) == ["ratelimitctl", "ratelimitd"]
    *_, ask_eleven_times = manual_blocks(README, "Quick start")
    [statuses] = manual_blocks(README, "Quick start", "text")

    with tempfile.TemporaryDirectory() as directory:
        environment = {"HOME": directory, "PATH": f"{programs}:/usr/bin:/bin"}
        with running_node(Path(directory), environment):
            assert run(ask_eleven_times, env=environment).split() == statuses.split()
        with running_node(Path(directory), environment):
            assert run(ask_eleven_times, env=environment).split() == ["429"] * 11
            run("ratelimitctl status", cwd=directory, env=environment)


def main() -> None:
    with_cargo, from_tarball = manual_blocks(README, "Install")
    with tempfile.TemporaryDirectory() as home:
        installations = [
            install_tarball(from_tarball, Path(home)),
            install_with_cargo(with_cargo, Path(home)),
        ]
        # The nodes' ports are fixed, so they get a network of their own, now that Cargo is done.
        os.unshare(os.CLONE_NEWNET)
        run("ip link set lo up")
        for programs in installations:
            get_first_denial(programs)


if __name__ == "__main__":
    main()
