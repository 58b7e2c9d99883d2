"""A private Docker engine, which builds the shipped Dockerfile without a registry.

The sandbox has no route out, so both base images are stand-ins. Each is a minimal Debian 12, and
the one for Rust has a `cargo` that only copies the binaries of this build. Everything else in the
Dockerfile runs as written.
"""

import json
import os
import re
import shutil
from pathlib import Path

from support import (
    PROGRAMS,
    ROOT,
    SCRATCH,
    eventually,
    manual_blocks,
    run,
    start_daemon,
    succeeds,
    unpack_tarball,
    use_programs,
)

DOCKERFILE = ROOT / "config/container/Dockerfile"

CARGO_STAND_IN = """#!/bin/sh
case $* in
  --version) echo cargo 1.95.0 ;;
  build*"--profile dev "*) mkdir -p target/debug && cp /prebuilt/* target/debug ;;
  build*"--profile dist "*) mkdir -p target/dist && cp /prebuilt/* target/dist ;;
esac
"""


def start_engine():
    """Starts dockerd, and gives it the base images of the Dockerfile."""
    use_programs("docker")
    directory = SCRATCH / "docker"
    plugins = directory / "client/cli-plugins"
    plugins.mkdir(parents=True)
    (plugins / "docker-compose").symlink_to(shutil.which("docker-compose"))
    os.environ["DOCKER_CONFIG"] = str(plugins.parent)
    os.environ["DOCKER_HOST"] = "unix:///run/docker.sock"

    settings = {
        "data-root": str(directory / "data"),
        # Otherwise this key is written to /etc/docker.
        "deprecated-key-path": str(directory / "key.json"),
        # This machine's name servers cannot be reached.
        "dns": ["127.0.0.1"],
    }
    (directory / "daemon.json").write_text(json.dumps(settings))
    # containerd creates a directory for its plugins in /opt.
    run(["mount", "-t", "tmpfs", "tmpfs", "/opt"])
    start_daemon(
        "dockerd", ["dockerd", "--config-file", directory / "daemon.json", "--oom-score-adjust=0"]
    )
    eventually("Docker answers", lambda: succeeds(["docker", "info"]))
    _create_base_images(directory / "stand-ins")


def build_image():
    """Builds the image `ratelimit` with the manual's command. Returns the builder's output."""
    command = manual_blocks("operations/installing.md", "Container image")[0]
    return run(command, cwd=ROOT)


def _create_base_images(context):
    print("The base images are stand-ins, and the image gets prebuilt binaries.", flush=True)
    rust, debian = re.findall(r"^FROM (\S+:\S+)", DOCKERFILE.read_text(), re.MULTILINE)
    unpack_tarball(context)
    # The real build links RocksDB statically. Ours may need it as a shared library.
    (context / "lib/ratelimit").mkdir(exist_ok=True)

    run(["docker", "import", PROGRAMS / "docker/slim.tar", "slim"])
    debian_stand_in = """
        FROM slim
        ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
        COPY lib/ratelimit /usr/lib/ratelimit
        RUN echo /usr/lib/ratelimit >/etc/ld.so.conf.d/00-ratelimit.conf && ldconfig
    """
    run(["docker", "build", "--tag", debian, "--file", "-", context], input=debian_stand_in)

    _collect_build_programs(context / "programs")
    rust_stand_in = f"""
        FROM {debian}
        COPY bin /prebuilt
        COPY programs /usr/local/bin
        RUN mv -n /usr/local/bin/lib* /usr/local/lib && ldconfig
    """
    run(["docker", "build", "--tag", rust, "--file", "-", context], input=rust_stand_in)


def _collect_build_programs(directory):
    """Fills `directory` with the programs that the Dockerfile and tools/release expect."""
    directory.mkdir()
    for name, script in [("cargo", CARGO_STAND_IN), ("apt-get", "#!/bin/sh\n")]:
        (directory / name).write_text(script)
        (directory / name).chmod(0o755)
    for name in ["jq", "patchelf", "strip"]:
        program = shutil.which(name)
        shutil.copy(program, directory)
        for library in re.findall(r"=> (\S*lib(?:jq|onig|bfd|sframe)\S*)", run(["ldd", program])):
            shutil.copy(library, directory / Path(library).name)
