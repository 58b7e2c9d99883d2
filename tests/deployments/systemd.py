"""Follows the installation guides of the Debian package, the tarball and the wheel.

Each machine is a container with systemd as PID 1, in which a user with sudo pastes the manual's
commands. The wheel needs no service, so it runs in the sandbox itself.
"""

import contextlib
import json
import os
import shutil
import signal
import socket
from pathlib import Path

from support import (
    LOGS,
    PACKAGES,
    PROGRAMS,
    SCRATCH,
    TIMEOUT_S,
    attempt,
    eventually,
    manual_blocks,
    run,
    run_test,
    start_daemon,
    step,
    succeeds,
    use_programs,
)

CLUSTER = "operations/cluster.md"
INSTALLING = "operations/installing.md"
SINGLE_NODE = "operations/single-node.md"
VARIANTS = "operations/single-node-variants.md"
CERTIFICATES = "operations/certificates.md"
UPGRADING = "operations/upgrading.md"

NAMES = ["limits-1", "limits-2", "limits-3"]
ADDRESSES = {"limits-1": "192.168.77.11", "limits-2": "192.168.77.12", "limits-3": "192.168.77.13"}
SANDBOX_ADDRESS = "192.168.77.1"

USER = "alice"
USER_ID = 1000

# This sample policy allows 1,000,000,000 a day, so nothing expires during the test.
DAILY_POLICY = "upload-bytes"
KEYS = [f"customer-{number}" for number in range(12)]


class Machine:
    """A fresh Debian 12, with the packages in its user's home directory."""

    def __init__(self, name):
        self.name = name
        self.directory = SCRATCH / name
        self.root = self.directory / "root"
        self.home = self.root / "home" / USER

        self.mount_root()
        self.connect_network()
        self.boot()
        self.add_user()

    def mount_root(self):
        upper = self.directory / "upper"
        work = self.directory / "work"
        for directory in [self.root, upper, work]:
            directory.mkdir(parents=True)
        layers = f"lowerdir={PROGRAMS / 'systemd/machine'},upperdir={upper},workdir={work}"
        run(["mount", "-t", "overlay", "-o", layers, "overlay", self.root])

    def connect_network(self):
        name = self.name
        run(f"""
            ip netns add {name}
            ip link add {name} type veth peer name eth0 netns {name}
            ip link set {name} master bridge0 up
            ip -n {name} address add {ADDRESSES[name]}/24 dev eth0
            ip -n {name} link set eth0 up
            ip -n {name} link set lo up
        """)
        (self.root / "etc/hostname").write_text(f"{name}\n")
        (self.root / "etc/resolv.conf").write_text("")
        # Debian's installer maps the machine's own name to a loopback address.
        self.write_hosts(ADDRESSES | {name: "127.0.1.1"})

    def write_hosts(self, addresses):
        lines = [f"{address} {name}.example {name}\n" for name, address in addresses.items()]
        (self.root / "etc/hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))

    def boot(self):
        # systemd takes over the cgroup in which it starts, so each machine needs its own.
        is_cgroup_v2 = Path("/sys/fs/cgroup/cgroup.controllers").exists()
        hierarchies = ["."] if is_cgroup_v2 else ["systemd", "unified"]
        parents = [Path("/sys/fs/cgroup", hierarchy) for hierarchy in hierarchies]
        self.cgroups = [parent / self.name for parent in parents if parent.exists()]

        def enter_cgroups():
            for cgroup in self.cgroups:
                cgroup.mkdir()
                (cgroup / "cgroup.procs").write_text(str(os.getpid()))

        [libraries] = PROGRAMS.glob("systemd/debian/usr/lib/*-linux-gnu/systemd")
        environment = os.environ | {
            "LD_LIBRARY_PATH": str(libraries),
            "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": str(int(is_cgroup_v2)),
        }
        command = [
            "systemd-nspawn",
            "--boot",
            f"--directory={self.root}",
            f"--machine={self.name}",
            f"--network-namespace-path=/run/netns/{self.name}",
            "--register=no",
            "--keep-unit",
            "--resolv-conf=off",
            "--console=pipe",
        ]
        self.nspawn = start_daemon(self.name, command, env=environment, preexec_fn=enter_cgroups)
        self.init_pid = eventually(f"{self.name} has a PID 1", self.find_init)
        is_running = self.command("systemctl is-system-running", user_id=0)
        eventually(
            f"{self.name} has booted",
            lambda: attempt(is_running).stdout.strip() in ["running", "degraded"],
        )

    def find_init(self):
        assert self.nspawn.poll() is None, (LOGS / f"{self.name}.log").read_text()
        found = attempt(["pgrep", "--parent", str(self.nspawn.pid), "--exact", "systemd"])
        return found.stdout.strip()

    def add_user(self):
        run(self.command(f"useradd --create-home --uid {USER_ID} {USER}", user_id=0))
        (self.root / "etc/sudoers.d" / USER).write_text(f"{USER} ALL=(ALL) NOPASSWD: ALL\n")
        for package in PACKAGES.iterdir():
            self.receive(package)

    def destroy(self):
        """Powers the machine off, and keeps its journal."""
        journal = attempt(self.command("journalctl --no-pager", user_id=0)).stdout
        with open(LOGS / f"{self.name}.journal", "a") as log:
            log.write(journal)

        os.kill(int(self.init_pid), signal.SIGKILL)
        self.nspawn.wait(TIMEOUT_S)
        run(["find", *self.cgroups, "-depth", "-type", "d", "-delete"])
        run(["ip", "link", "delete", self.name])
        run(["ip", "netns", "delete", self.name])
        run(["umount", self.root])
        shutil.rmtree(self.directory)

    def command(self, script, user_id=USER_ID):
        """The arguments that run a script on this machine, in the user's home directory."""
        enter = ["nsenter", f"--target={self.init_pid}", "--all", "--root", "--wd"]
        become = [f"--setuid={user_id}", f"--setgid={user_id}"]
        home = f"/home/{USER}" if user_id == USER_ID else "/root"
        environment = ["env", "-i", f"--chdir={home}", f"HOME={home}"]
        path = "PATH=/usr/local/bin:/usr/bin:/usr/sbin"
        return [*enter, *become, *environment, path, "bash", "-ec", script]

    def run(self, script):
        """Runs a script that must succeed. The user answers yes if asked."""
        return run(self.command(script), input="y\n")

    def attempt(self, script):
        return attempt(self.command(script), input="")

    def receive(self, path):
        """Copies a file or directory into the home directory, as scp does."""
        run(["cp", "--recursive", path, self.home])
        run(["chown", "--recursive", f"{USER_ID}:{USER_ID}", self.home / path.name])

    def service(self, name):
        """A property of the service, such as `MainPID`."""
        return self.run(f"systemctl show ratelimitd --value --property {name}").strip()

    def journal(self, options=""):
        return self.run(f"sudo journalctl --unit ratelimitd --output cat {options}")

    def wait_for_status_line(self, text):
        eventually(f"{self.name} reports `{text}`", lambda: text in self.service("StatusText"))

    def wait_until_healthy(self):
        eventually(
            f"{self.name} is healthy",
            lambda: self.attempt("sudo ratelimitctl status").returncode == 0,
        )


@contextlib.contextmanager
def machines(*names):
    with contextlib.ExitStack() as stack:
        booted = []
        for name in names:
            booted.append(Machine(name))
            stack.callback(booted[-1].destroy)
        yield booted


def assert_contains(text, expected):
    assert expected in text, f"expected `{expected}` in:\n{text}"


def use_up_quotas(machine):
    for key in KEYS:
        machine.run(f"sudo ratelimitctl check {DAILY_POLICY} {key} --cost 1000000000")


def assert_quotas_are_used_up(machine):
    for key in KEYS:
        result = machine.attempt(f"sudo ratelimitctl check {DAILY_POLICY} {key} --output json")
        assert result.returncode == 1, result.stdout
        assert json.loads(result.stdout)["allowed"] is False, result.stdout


def assert_needs_token(caller):
    [check_with_token] = manual_blocks(SINGLE_NODE, "Check a key with the token")
    assert_contains(caller.run(check_with_token), "HTTP/1.1 200")
    anonymous = caller.run("curl -i 'http://limits-1.example:7480/v1/check/api?key=user-42'")
    assert_contains(anonymous, "HTTP/1.1 401")


def accept_http(node, caller):
    step("accepting HTTP from other machines")
    generate, configure = manual_blocks(SINGLE_NODE, "HTTP for the service")
    node.run(generate)
    caller.receive(node.home / "client.token")
    node.run(configure)
    node.wait_until_healthy()
    assert_needs_token(caller)


def renew_certificate(node, commands):
    """The node must load its new certificate at once, and also be able to start with it."""
    process = node.service("MainPID")
    node.run(commands)
    eventually(
        f"{node.name} has reloaded its certificate",
        lambda: "reloaded the node certificate" in node.journal(),
    )
    assert node.service("MainPID") == process


def restart_in_turn(nodes):
    [restart] = manual_blocks(UPGRADING, "With systemd")
    for node in nodes:
        process = node.service("MainPID")
        node.run(restart)
        assert node.service("MainPID") != process
    nodes[0].wait_until_healthy()
    assert_quotas_are_used_up(nodes[0])


def follow_single_node_guide(node, caller):
    """Takes a machine with a fresh installation to a node with renewed certificates."""
    step("starting a single node")
    assert node.attempt("sudo systemctl start ratelimitd").returncode != 0
    assert_contains(node.journal(), "is empty")
    node.run("sudo systemctl stop ratelimitd")
    start, check = manual_blocks(SINGLE_NODE, "Start the service")
    node.run(start)
    assert_contains(node.run(check), "HTTP/1.1 200")
    assert_contains(node.service("StatusText"), "serving on 127.0.0.1:7400")
    assert "RATELIMITD" not in node.run("systemctl show-environment")
    assert_contains(node.attempt("ratelimitctl status").stdout, "run this with sudo")
    use_up_quotas(node)

    accept_http(node, caller)

    step("accepting QUIC from other machines")
    configure, issue, check = manual_blocks(VARIANTS, "QUIC for the service")
    node.run(configure)
    node.run(issue)
    # The user must be able to copy what sudo has created.
    node.run("test -r web/client.key")
    caller.receive(node.home / "web")
    caller.run(check)

    step("renewing the single node's certificates")
    [renew] = manual_blocks(CERTIFICATES, "A single node that runs as a service")
    renew_certificate(node, renew)
    restart_in_turn([node])
    caller.run(check)

    step("running commands as root on the service's data directory")
    node.run("sudo systemctl stop ratelimitd")
    by_hand = node.attempt("sudo ratelimitd serve --config /etc/ratelimit/node.toml")
    assert_contains(by_hand.stdout, "use `systemctl start ratelimitd`")
    node.run("sudo ratelimitctl debug wal verify /var/lib/ratelimit")
    assert node.run("sudo find /var/lib/ratelimit -not -user ratelimit") == ""
    node.run("sudo systemctl start ratelimitd")


def test_single_nodes():
    [install_package] = manual_blocks(INSTALLING, "Debian package")
    [install_tarball] = manual_blocks(INSTALLING, "Tarball")

    with machines("limits-2") as [caller]:
        caller.run(install_tarball)
        with machines("limits-1") as [node]:
            step("installing the Debian package")
            node.run(install_package)
            follow_single_node_guide(node, caller)
            check_failed_start(node)
            check_watchdog(node)

        with machines("limits-1") as [node]:
            step("installing the tarball")
            node.run(install_tarball)
            follow_single_node_guide(node, caller)

        follow_wheel_guide(caller)


def check_failed_start(node):
    step("restarting with an unreadable key")
    key = "/var/lib/ratelimit/certs/node.key"
    node.run(f"sudo chown root {key}")
    assert node.attempt("sudo systemctl restart ratelimitd").returncode != 0
    eventually("the journal has the error", lambda: key in node.journal("--priority err"))
    node.run(f"sudo chown ratelimit {key}")
    node.run("sudo systemctl restart ratelimitd")

    step("reading warnings in the journal")
    node.run("sudo rm /etc/ratelimit/admin.token && sudo systemctl reload ratelimitd")
    warning = "revoked a token"
    eventually("the journal has the warning", lambda: warning in node.journal("--priority warning"))
    assert warning not in node.journal("--priority err")
    assert_contains(node.journal("--priority info"), "serving HTTP")
    assert "serving HTTP" not in node.journal("--priority warning")


def check_watchdog(node):
    step("freezing the node until the watchdog restarts it")
    frozen = node.service("MainPID")
    node.run(f"sudo kill -STOP {frozen}")
    eventually("the node is restarted", lambda: node.service("MainPID") not in [frozen, "0"])
    assert_contains(node.journal(), "Watchdog timeout")
    node.wait_until_healthy()
    assert_quotas_are_used_up(node)


def follow_wheel_guide(caller):
    step("installing the wheels")
    home = SCRATCH / "wheel"
    shutil.copytree(PACKAGES, home)
    [install] = manual_blocks(INSTALLING, "Python wheel")
    run(install, cwd=home)

    # The sandbox stands in for limits-1.
    caller.write_hosts({"limits-1": SANDBOX_ADDRESS, caller.name: "127.0.1.1"})
    hosts = SCRATCH / "hosts"
    hosts.write_text("127.0.0.1 localhost\n127.0.1.1 limits-1.example\n")
    run(["mount", "--bind", hosts, "/etc/hosts"])
    terminal = {
        "cwd": home,
        "env": {"PATH": f"{home}/venv/bin:/usr/bin:/bin"},
    }

    def paste(script):
        return run(script, **terminal)

    @contextlib.contextmanager
    def running(script):
        """Runs a script that ends with a node, and presses Ctrl-C afterwards."""
        *preparation, start = script.splitlines()
        paste("\n".join(preparation))
        node = start_daemon("wheel", start.split(), **terminal)

        def is_ready():
            assert node.poll() is None, (LOGS / "wheel.log").read_text()
            return succeeds("curl --fail http://127.0.0.1:7480/readyz", **terminal)

        eventually("the node is ready", is_ready)
        yield node
        node.send_signal(signal.SIGINT)
        assert node.wait(TIMEOUT_S) == 0

    step("running `ratelimitd start`")
    start, check = manual_blocks(SINGLE_NODE, "Start a node in a terminal")
    with running(start):
        assert_contains(paste(check), "HTTP/1.1 200")

    [start] = manual_blocks(VARIANTS, "HTTP for a node in a terminal")
    with running(start):
        caller.receive(home / "data/client.token")
        assert_needs_token(caller)

    [start] = manual_blocks(VARIANTS, "QUIC for a node in a terminal")
    [renew] = manual_blocks(CERTIFICATES, "A node of `ratelimitd start`")
    with running(start) as node:
        paste(renew)
        node.send_signal(signal.SIGHUP)
        eventually(
            "the node has reloaded its certificate",
            lambda: "reloaded the node certificate" in (LOGS / "wheel.log").read_text(),
        )
        caller.receive(home / "data/certs")
        caller.run("ratelimitctl check api user-42 --endpoints limits-1.example:7400 --certs certs")

    [settings] = manual_blocks(VARIANTS, "Switch from `start` to `serve`", "toml")
    [serve] = manual_blocks(VARIANTS, "Switch from `start` to `serve`")
    (home / "node.toml").write_text(settings)
    with running(serve):
        paste("ratelimitctl status")


def hand_out_certificates(nodes):
    first, *others = nodes
    for node in others:
        node.receive(first.home / node.name)


def test_cluster():
    with machines(*NAMES) as nodes:
        first, second, third = nodes

        step("installing the Debian package on three machines")
        [install] = manual_blocks(INSTALLING, "Debian package")
        for node in nodes:
            node.run(install)
            assert node.service("ActiveState") == "inactive"

        step("creating a cluster")
        issue, install_files, start, initialize, check = manual_blocks(CLUSTER, "Start the cluster")
        [settings] = manual_blocks(CLUSTER, "Start the cluster", "toml")
        first.run(issue)
        hand_out_certificates(nodes)
        for node in nodes:
            node.run(install_files)
            (node.root / "etc/ratelimit/node.toml").write_text(settings)
            node.run(start)
            assert_contains(node.service("StatusText"), "waiting to join a cluster")
        assert_contains(second.run(initialize), "created a cluster of 3 nodes")
        for node in nodes:
            node.wait_for_status_line("serving")
            node.wait_until_healthy()
        use_up_quotas(third)

        check_callers(first, check)
        check_policy_changes(first, third)

        step("renewing the cluster's certificates")
        issue, install_certificates = manual_blocks(CERTIFICATES, "A cluster")
        first.run(issue)
        hand_out_certificates(nodes)
        for node in nodes:
            renew_certificate(node, install_certificates)
        check_shared_name(first, check)

        step("upgrading the package, and restarting one node at a time")
        for node in nodes:
            process = node.service("MainPID")
            node.run("sudo apt install --reinstall ./ratelimit_*.deb")
            assert node.service("MainPID") == process
        restart_in_turn(nodes)

        check_reload_after_restart(third)

        step("purging the package")
        for node in nodes:
            purge(node)


def check_policy_changes(operator, other):
    step("applying policies, and editing the file on one machine")
    [apply] = manual_blocks(CLUSTER, "Apply your policies")
    operator.run("cp /etc/ratelimit/limits.toml .")
    operator.run("""printf '\\n[policy.added]\\nlimit = "1/s"\\n' >>limits.toml""")
    assert_contains(operator.run(apply.strip() + " --yes"), "applied as version 2")

    other.run("sudo sed -i 's|\"100/min\"|\"1/min\"|' /etc/ratelimit/limits.toml")
    eventually("the node has seen the edit", lambda: "does not follow it" in other.journal())
    assert_contains(other.run("sudo ratelimitctl policy show"), "[policy.added]")


def check_callers(caller, check):
    step("connecting applications")
    assert_contains(caller.run(check), "HTTP/2 200")
    assert_contains(caller.run(check.replace("Authorization", "X-Ignored")), "HTTP/2 401")
    check_shared_name(caller, check)
    caller.run("curl --fail http://limits-2.example:7481/readyz")
    _, check_over_quic = manual_blocks(CLUSTER, "Connect your applications")
    caller.run(check_over_quic)


def check_shared_name(caller, check):
    """Reaches a node as through a TCP load balancer."""
    check = check.replace("limits-1.example", "limits.example")
    check = check.replace("curl", "curl --connect-to ::limits-2.example")
    assert_contains(caller.run(check), "HTTP/2 200")


def check_reload_after_restart(node):
    step("reloading right after a restart that resolves a name slowly")
    (node.root / "etc/resolv.conf").write_text(
        f"nameserver {SANDBOX_ADDRESS}\noptions timeout:1 attempts:1\n"
    )
    node.run("""sudo sed -i '/^join/s/]/, "slow.example:7400"]/' /etc/ratelimit/node.toml""")

    with socket.socket(type=socket.SOCK_DGRAM) as silent_name_server:
        silent_name_server.bind((SANDBOX_ADDRESS, 53))
        node.run("sudo systemctl restart ratelimitd && sudo systemctl reload ratelimitd")
        this_run = f"_SYSTEMD_INVOCATION_ID={node.service('InvocationID')}"

        def has_reloaded():
            assert node.service("ActiveState") == "active"
            return "reloaded the bearer tokens" in node.run(f"sudo journalctl {this_run}")

        eventually("the node has reloaded", has_reloaded)
    node.wait_until_healthy()


def purge(node):
    [command] = manual_blocks(INSTALLING, "Remove the package")
    node.run(command)
    assert node.service("LoadState") == "not-found"
    assert node.attempt("pgrep ratelimitd").returncode == 1
    assert node.run("sudo find /etc/systemd /usr -name 'ratelimit*'") == ""
    assert node.run("ls /etc/ratelimit").split() == ["admin.token", "certs", "client.token"]
    node.run("sudo test -d /var/lib/ratelimit/database")


def test():
    use_programs("systemd")
    run(f"""
        ip link add bridge0 type bridge
        ip address add {SANDBOX_ADDRESS}/24 dev bridge0
        ip link set bridge0 up
    """)
    test_single_nodes()
    test_cluster()


if __name__ == "__main__":
    run_test(test)
