"""What all benchmarks share: processes, our nodes, load, and statistics. Linux only."""

import contextlib
import datetime
import io
import json
import os
import platform
import random
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benches/results"
RAW_RESULTS = ROOT / "target/bench"
PROGRAMS = ROOT / "target/bench-programs"
HOST = "127.0.0.1"
# What a node starts on a machine with five cores or more.
MOST_DEFAULT_WORKERS = 4


class BenchError(Exception):
    """A program could not be installed, started or measured."""


def run(*command, timeout=None, **options):
    """Runs a command to its end and returns its standard output."""
    command = [str(word) for word in command]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=timeout, **options)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BenchError(str(error)) from error
    if done.returncode != 0:
        reason = " ".join((done.stderr or done.stdout).partition("\nUsage:")[0].split())[-300:]
        raise BenchError(f"{Path(command[0]).name} exited with {done.returncode}: {reason}")
    return done.stdout


def require_all_granted(report: dict[str, Any]) -> None:
    if report["allowed"] != report["checks"] or report.get("errors"):
        raise BenchError(f"not every check was granted: {report}")


def release_binaries(directory=None):
    """Returns the directory of ratelimitd and ratelimitctl, after building them unless it is given."""
    if directory:
        return Path(directory).resolve()
    subprocess.run([ROOT / "tools/setup"], check=True)
    subprocess.run(["cargo", "build", "--locked", "--release", "--bins"], cwd=ROOT, check=True)
    binaries = ROOT / "target/release"
    (binaries / "commit").write_text(run(ROOT / "tools/internal/describe-commit"))
    return binaries


def describe_build(binaries):
    """Says how the programs in this directory were compiled, as far as its name tells."""
    builds = {
        "release": "Cargo's `release` profile",
        "pgo": "that of the packages, with link-time and profile-guided optimisation",
    }
    return builds.get(binaries.name, f"the programs in the directory `{binaries.name}`")


def describe_setup(binaries, workers=None):
    """Returns the lines of Markdown that say what a result was measured on. Every result has them."""
    commit_file = binaries / "commit"
    commit = commit_file.read_text().strip() if commit_file.exists() else "unknown"
    return (
        f"- Commit: {commit}.\n"
        f"- Build: {describe_build(binaries)}.\n"
        f"- Workers per node: {workers or default_workers()}, unless a heading says otherwise.\n"
        f"- Machine: {describe_machine()}, shared by the servers and the load."
    )


def default_workers():
    """Returns how many workers a node starts on the cores that this process may use."""
    return max(1, min(MOST_DEFAULT_WORKERS, len(os.sched_getaffinity(0)) - 1))


class Transcript(io.StringIO):
    """Keeps what is written to it, and prints it too."""

    def write(self, text):
        sys.__stdout__.write(text)
        return super().write(text)


@contextlib.contextmanager
def transcribed(page, title, setup, introduction):
    """Copies what a benchmark prints into a page of results. The page is named after the benchmark."""
    print(setup)
    with contextlib.redirect_stdout(Transcript()) as transcript:
        yield
    command = " ".join(["tools/bench", page.stem, *sys.argv[1:]])
    blocks = [
        f"# {title}",
        f"Written by `{command}` on {datetime.date.today().isoformat()}.",
        setup,
        introduction,
        f"```text\n{transcript.getvalue().strip()}\n```\n",
    ]
    page.parent.mkdir(parents=True, exist_ok=True)
    page.write_text("\n\n".join(blocks))


def write_raw_results(name, results):
    RAW_RESULTS.mkdir(parents=True, exist_ok=True)
    (RAW_RESULTS / name).write_text(json.dumps(results, indent=1) + "\n")


def free_ports(count):
    """Returns distinct ports that are free for both TCP and UDP."""
    ports = []
    with contextlib.ExitStack() as stack:
        while len(ports) < count:
            tcp = stack.enter_context(socket.socket())
            udp = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            with contextlib.suppress(OSError):
                # In Linux's ephemeral range, another process could get the port while a server restarts.
                tcp.bind((HOST, random.randrange(10_000, 32_768)))
                udp.bind(tcp.getsockname())
                ports.append(tcp.getsockname()[1])
    return ports


def connect_tcp(address, timeout):
    """Opens a TCP connection to "host:port"."""
    host, _, port = address.rpartition(":")
    return socket.create_connection((host, int(port)), timeout)


def cpu_seconds(pids):
    """Returns the user and system time of these processes, and of the children they have reaped."""
    ticks = 0
    for pid in pids:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        # These are utime, stime, cutime and cstime; see proc_pid_stat(5).
        ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def rss_bytes(pids):
    """Returns the resident memory of these processes."""
    pages = sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids)
    return pages * os.sysconf("SC_PAGE_SIZE")


class Traffic(NamedTuple):
    bytes: int
    packets: int


def loopback_traffic():
    lines = (line.partition(":") for line in Path("/proc/net/dev").read_text().splitlines())
    counters = next(counters.split() for name, _, counters in lines if name.strip() == "lo")
    return Traffic(bytes=int(counters[0]), packets=int(counters[1]))


def summarize(values):
    return {"median": statistics.median(values), "min": min(values), "max": max(values)}


def format_summary(values, spec=",.0f"):
    """Formats values as "median (least to most)"."""
    return "{median:{spec}} ({min:{spec}} to {max:{spec}})".format(spec=spec, **summarize(values))


def describe_machine():
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    models = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    return (
        f"{len(os.sched_getaffinity(0))} cores of {models[0] if models else platform.machine()}, "
        f"{memory:.0f} GiB, Linux {platform.release().partition('-')[0]}"
    )


class Server:
    """Processes with a temporary directory. Use it in a `with` statement, which starts them.

    A subclass implements `start`, which calls `spawn` and `wait_until`.
    """

    def __enter__(self):
        # Not in /tmp, which may be a tmpfs that would make logging to disk free.
        (ROOT / "target").mkdir(exist_ok=True)
        self.directory = Path(tempfile.mkdtemp(prefix="bench-", dir=ROOT / "target"))
        self.processes = []
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self.kill()
        shutil.rmtree(self.directory, ignore_errors=True)

    @property
    def pids(self):
        return [process.pid for process in self.processes]

    def log_path(self, index):
        """Returns the log of the process with this index. By default, all share one."""
        return self.directory / "log"

    def spawn(self, *command, **options):
        with open(self.log_path(len(self.processes)), "ab") as log:
            options |= {"cwd": self.directory, "stdout": log, "stderr": log}
            self.processes.append(subprocess.Popen([str(word) for word in command], **options))

    def wait_until(self, is_ready, timeout=60, interval=0.02):
        """Calls `is_ready` until it returns true; an error counts as false."""
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline and all(p.poll() is None for p in self.processes):
            with contextlib.suppress(OSError, BenchError):
                if is_ready():
                    return
            time.sleep(interval)
        path = self.log_path(len(self.processes) - 1)
        log = " ".join(path.read_text(errors="replace").split())
        raise BenchError(f"{type(self).__name__} did not start: {log[-300:]}")

    def stop(self):
        """Sends SIGTERM, and waits for a clean exit. After that, `start` restarts the server."""
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            if process.wait(timeout=120) != 0:
                raise BenchError(f"{type(self).__name__} exited with {process.returncode}")
        self.processes = []

    def kill(self):
        """Sends SIGKILL. After that, `start` restarts the server on the same ports and data."""
        for process in self.processes:
            process.kill()
            process.wait()
        self.processes = []

    def measure(self, generate):
        """Calls `generate`, which returns a load report, and adds CPU time per check and memory.

        A load generator that measures its own CPU time reports it as `client_cpu_ns`.
        """
        server_before = cpu_seconds(self.pids)
        before = os.times()
        report = generate()
        server = cpu_seconds(self.pids) - server_before
        after = os.times()
        # The load generator is a child of this process.
        client = after.children_user - before.children_user
        client += after.children_system - before.children_system
        if not report["checks"]:
            raise BenchError("no check was decided")
        return report | {
            "server_cpu_ns": server * 1e9 / report["checks"],
            "client_cpu_ns": report.get("client_cpu_ns", client * 1e9 / report["checks"]),
            "rss_bytes": rss_bytes(self.pids),
        }


class Cluster(Server):
    """One or more of our nodes, with a policy named `load`.

        with Cluster(binaries, nodes=3, replicas=1) as cluster:
            report = cluster.load("--duration", "5s", "--connections", 17)

    `options` go to `ratelimitd serve`, and `settings` is the text of node.toml.
    """

    # The nodes are spread over these.
    hosts = [HOST]
    # `None` leaves it to the nodes.
    workers = None
    # The policy's durability. Many loads have a long window only so that no key expires, and stand
    # for a short one, which is not synced. `None` leaves it to the nodes.
    level = "process"

    def __init__(self, binaries, nodes=1, replicas=1, limit="100/min", options=(), settings=""):
        self.binaries = Path(binaries)
        self.replicas = replicas
        self.policy = f'limit = "{limit}"'
        self.options = options
        self.settings = settings
        hosts = [self.hosts[index % len(self.hosts)] for index in range(nodes)]
        ports = free_ports(3 * nodes)
        self.addresses = [f"{host}:{ports.pop()}" for host in hosts]
        self.resp_addresses = [f"{host}:{ports.pop()}" for host in hosts]
        self.http_addresses = [f"{host}:{ports.pop()}" for host in hosts]

    def start(self):
        is_new = not (self.directory / "certs").exists()
        if is_new:
            level = f'durability = "{self.level}"\n' if self.level else ""
            (self.directory / "limits.toml").write_text(f"[policy.load]\n{level}{self.policy}\n")
            (self.directory / "node.toml").write_text(self.settings)
            self.run_ctl("certs", "init", "--dir", "certs")
            host_options = [f"--host={host}" for host in self.hosts]
            self.run_ctl("certs", "node", "bench", "--dir", "certs", *host_options)
            self.run_ctl("certs", "admin", "bench", "--dir", "certs")
        is_single = len(self.addresses) == 1
        if is_single:
            membership = ["--create"] if is_new else []
        else:
            membership = ["--join", ",".join(self.addresses)]
        for index in range(len(self.addresses)):
            self.spawn_node(index, *membership, *self.options)
        if is_new and not is_single:
            self.ctl("cluster", "init", timeout=300)
        # A node opens its Redis port last.
        for address in self.resp_addresses:
            self.wait_until(lambda: connect_tcp(address, timeout=5).close() is None)
        if not is_single:
            self.wait_until(self.is_balanced)
        if self.replicas > 1:
            self.wait_until(lambda: self.ctl("status")["may_lose_one"])

    def spawn_node(self, index, *options):
        self.spawn(
            *(self.binaries / "ratelimitd", "serve", "--config", "node.toml"),
            *("--data-dir", f"data-{index}", "--certs", "certs", "--policies", "limits.toml"),
            *("--listen", self.addresses[index], "--resp", self.resp_addresses[index]),
            *("--http", self.http_addresses[index]),
            *("--replicas", self.replicas, "--log-level", "warn", *options),
            *(("--workers", self.workers) if self.workers else ()),
        )

    def run_ctl(self, *arguments, timeout=120):
        return run(self.binaries / "ratelimitctl", *arguments, cwd=self.directory, timeout=timeout)

    def ctl(self, *arguments, timeout=120):
        """Runs `ratelimitctl` against the cluster, and returns its JSON output."""
        connection = ("--endpoints", ",".join(self.addresses), "--certs", "certs", "-o", "json")
        return json.loads(self.run_ctl(*arguments, *connection, timeout=timeout))

    @staticmethod
    def metrics(address):
        """Returns those metrics of the node at this HTTP address that have no labels."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{address}/metrics", timeout=60) as response:
            lines = response.read().decode().splitlines()
        samples = (line.split() for line in lines if line.startswith("rate") and "{" not in line)
        return {name.removeprefix("ratelimit_"): float(value) for name, value in samples}

    @contextlib.contextmanager
    def count_log_writes(self):
        """Yields a function that returns how often the nodes have written to their logs since."""

        def total():
            return sum(self.metrics(address)["commits_total"] for address in self.http_addresses)

        before = total()
        yield lambda: total() - before

    def is_balanced(self):
        """Whether every node owns its share of the slots."""
        ring = self.ctl("ring")
        on_target = sum(node["slots"] == node["target_slots"] > 0 for node in ring["nodes"])
        return on_target == len(self.addresses) and not ring["hand_offs"]

    def load(self, *arguments):
        """Returns the report of `ratelimitctl debug load`, with the fields that `measure` adds."""
        return self.measure(lambda: self.ctl("debug", "load", "--policy", "load", *arguments, timeout=900))
