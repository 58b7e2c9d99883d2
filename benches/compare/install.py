"""Installs the alternatives and compiles the load generator. Each function returns a program's path."""

import os
import shutil
import sys
from pathlib import Path

from harness import ROOT, BenchError, run

REDIS_VERSION = "8.8"
THROTTLECRAB_VERSION = "0.4.40"


def redis(directory):
    program = directory / "redis/bin/redis-server"
    if not program.exists():
        conda = next(filter(shutil.which, ["micromamba", "mamba", "conda"]), None)
        if not conda:
            raise BenchError("installing it needs micromamba, mamba or conda; or pass --redis PATH")
        print(f"installing Redis {REDIS_VERSION} from conda-forge", file=sys.stderr)
        run(
            *(conda, "create", "--quiet", "--yes", "--prefix", directory / "redis"),
            *("--override-channels", "--channel", "conda-forge", f"redis-server={REDIS_VERSION}"),
        )
    return program


def throttlecrab(directory):
    program = directory / "throttlecrab/bin/throttlecrab-server"
    if not program.exists():
        if not shutil.which("protoc"):
            print("installing protobuf-compiler, which ThrottleCrab needs", file=sys.stderr)
            apt_get = ["apt-get"] if os.getuid() == 0 else ["sudo", "apt-get"]
            run(*apt_get, "update", "-qq")
            run(*apt_get, "install", "-y", "-qq", "--no-install-recommends", "protobuf-compiler")
        print(f"compiling ThrottleCrab {THROTTLECRAB_VERSION}", file=sys.stderr)
        run(
            *("cargo", "install", "--locked", "--root", directory / "throttlecrab"),
            f"throttlecrab-server@{THROTTLECRAB_VERSION}",
        )
    return program


def gubernator(_directory):
    raise BenchError("pass its binary with --gubernator PATH")


def load_generator(directory):
    source = Path(__file__).with_name("loadgen.rs")
    program = directory / "loadgen"
    if not program.exists() or program.stat().st_mtime < source.stat().st_mtime:
        directory.mkdir(parents=True, exist_ok=True)
        run("rustc", "-O", "--edition", "2024", "-o", program, source, cwd=ROOT)
    return program
