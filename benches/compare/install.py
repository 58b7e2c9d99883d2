"""Installs the alternatives and builds the load generators.

A server's function returns its path, and a load generator's function returns its command line.
"""

import os
import shutil
import sys
from pathlib import Path

from harness import ROOT, BenchError, run

REDIS_VERSION = "8.8"
THROTTLECRAB_VERSION = "0.4.40"
# The module's tags stop in 2020, so this names a commit.
ENVOY_RATELIMIT_VERSION = "v1.4.1-0.20260122083618-3fb702589d36"
SDKS = ROOT / "src/sdk"
SDK_GENERATORS = ["python/benchmark.py", "typescript/bench/cpu.js"]
PYTHON_PACKAGES = ["limits", "redis", "starlette", "uvicorn"]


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


def envoy_ratelimit(directory):
    program = directory / "envoy-ratelimit/service_cmd"
    if not program.exists():
        print(f"compiling envoyproxy/ratelimit {ENVOY_RATELIMIT_VERSION}", file=sys.stderr)
        package = f"github.com/envoyproxy/ratelimit/src/service_cmd@{ENVOY_RATELIMIT_VERSION}"
        environment = os.environ | {"CGO_ENABLED": "0", "GOBIN": str(program.parent)}
        run("go", "install", package, env=environment)
    return program


def gubernator(_directory):
    raise BenchError("pass its binary with --gubernator PATH")


def load_generator(directory, name="loadgen"):
    source = Path(__file__).with_name(f"{name}.rs")
    program = directory / name
    if not program.exists() or program.stat().st_mtime < source.stat().st_mtime:
        directory.mkdir(parents=True, exist_ok=True)
        run("rustc", "-O", "--edition", "2024", "-o", program, source, cwd=ROOT)
    return [program]


def flood_generator(directory):
    return load_generator(directory, "flood")


def copy_sdks(sources, directory):
    """Returns a copy of another commit's SDKs with our generators, since its own may lack options."""
    copy = directory / "sdks"
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(sources, copy, ignore=shutil.ignore_patterns("node_modules", "dist"))
    for generator in SDK_GENERATORS:
        shutil.copy(SDKS / generator, copy / generator)
    shutil.copytree(SDKS / "go/bench", copy / "go/bench", dirs_exist_ok=True)
    return copy


def python_generator(directory, sdks=SDKS):
    sdk = sdks / "python"
    python = directory / "python/bin/python"
    if not python.exists():
        run(sys.executable, "-m", "venv", directory / "python")
    requirements = (SDKS / "python/requirements-dev.txt").read_text().splitlines()
    pinned = [line for line in requirements if line.partition("==")[0] in PYTHON_PACKAGES]
    run(python, "-m", "pip", "install", "--quiet", *pinned, "--editable", sdk)
    return [python, sdk / "benchmark.py"]


def typescript_generator(_directory, sdks=SDKS):
    sdk = sdks / "typescript"
    run(sdk / "install-packages")
    run("npm", "run", "build", "--", "--noCheck", cwd=sdk)
    return ["node", sdk / "bench/cpu.js"]


def go_generator(directory, sdks=SDKS):
    program = directory / "go-loadgen"
    environment = os.environ | {"CGO_ENABLED": "0"}
    run("go", "build", "-buildvcs=false", "-o", program, cwd=sdks / "go/bench", env=environment)
    return [program]
