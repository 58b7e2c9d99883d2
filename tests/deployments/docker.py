"""A private Docker engine, which builds the shipped Dockerfile without a registry.

The sandbox has no route out, so the base images are stand-ins. The released image is built on a
minimal Debian 12 with nothing added. A build from the clone also gets RocksDB's libraries, and a
`cargo` that only copies the binaries of this build. Everything else runs as written.
"""

import hashlib
import json
import os
import re
import shutil
from pathlib import Path

from support import (
    PACKAGES,
    PROGRAMS,
    ROOT,
    SCRATCH,
    eventually,
    run,
    start_daemon,
    succeeds,
    unpack_tarball,
    use_programs,
)

DOCKERFILE = ROOT / "config/container/Dockerfile"
RUST_BASE, DEBIAN_BASE = re.findall(r"^FROM (\S+:\S+)", DOCKERFILE.read_text(), re.MULTILINE)
# The unpacked tarball of this build.
RELEASE = SCRATCH / "docker/release"

CARGO_STAND_IN = """#!/bin/sh
case $* in
  --version) echo cargo 1.100.1 ;;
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
    # containerd creates a directory for its plugins in /opt, where Python may be installed too.
    upper, work = directory / "opt-upper", directory / "opt-work"
    upper.mkdir()
    work.mkdir()
    layers = f"lowerdir=/opt,upperdir={upper},workdir={work}"
    run(["mount", "-t", "overlay", "-o", layers, "overlay", "/opt"])
    start_daemon(
        "dockerd", ["dockerd", "--config-file", directory / "daemon.json", "--oom-score-adjust=0"]
    )
    eventually("Docker answers", lambda: succeeds(["docker", "info"]))
    unpack_tarball(RELEASE)
    _create_base_images(RELEASE)


def build_released_image(command, image):
    """Runs the manual's command that builds `image` from the tarball, and checks its programs."""
    # The stand-in's copy of RocksDB would hide a library that the image lacks.
    run(["docker", "tag", "slim", DEBIAN_BASE])
    run(command.replace("target/packages", str(PACKAGES)), cwd=ROOT)
    run(["docker", "tag", "slim-with-rocksdb", DEBIAN_BASE])

    for program in ["ratelimitd", "ratelimitctl"]:
        expected = hashlib.sha256((RELEASE / "bin" / program).read_bytes()).hexdigest()
        checksum = f"sha256sum $(command -v {program})"
        output = run(["docker", "run", "--rm", "--entrypoint=sh", image, "-c", checksum])
        assert expected in output, f"the image's {program} is not the tarball's: {output}"


def _create_base_images(context):
    print("The base images are stand-ins, and the image gets prebuilt binaries.", flush=True)
    # A real build from the clone links RocksDB statically. Ours may need it as a shared library.
    (context / "lib/ratelimit").mkdir(exist_ok=True)

    path = "ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    run(["docker", "import", "--change", path, PROGRAMS / "docker/slim.tar", "slim"])
    debian_stand_in = """
        FROM slim
        COPY lib/ratelimit /usr/lib/ratelimit
        RUN echo /usr/lib/ratelimit >/etc/ld.so.conf.d/00-ratelimit.conf && ldconfig
    """
    tags = ["--tag", "slim-with-rocksdb", "--tag", DEBIAN_BASE]
    run(["docker", "build", *tags, "--file", "-", context], input=debian_stand_in)

    _collect_build_programs(context / "programs")
    rust_stand_in = f"""
        FROM {DEBIAN_BASE}
        COPY bin /prebuilt
        COPY programs /usr/local/bin
        RUN mv -n /usr/local/bin/lib* /usr/local/lib && ldconfig
    """
    run(["docker", "build", "--tag", RUST_BASE, "--file", "-", context], input=rust_stand_in)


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
