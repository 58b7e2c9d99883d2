"""Follows the manual's guides to the image and the compose file, on a real Docker engine."""

import json
import os
import re
import signal
import time

import docker
from support import (
    ROOT,
    SCRATCH,
    attempt,
    eventually,
    manual_blocks,
    run,
    run_test,
    start_daemon,
    step,
)

INSTALLING = "operations/installing.md"
TESTING = "guides/testing.md"
COMPOSE_FILE = ROOT / "config/compose.yaml"
COMPOSE = f"docker compose --file {COMPOSE_FILE}"
COMPOSE_PORTS = [7480, 7481, 7482]
DEV_POLICIES = ROOT / "config/dev/limits.toml"
APPLICATION = SCRATCH / "application"

# No count of this policy expires during the test, however slow the machine is.
QUOTA = 1000
QUOTA_POLICY = f'\n[policy.quota]\nlimit = "{QUOTA}/week"\n'


def header_commands(file):
    """Returns the commands in the comment at the top of a file."""
    header = file.read_text().split("\n\n")[0].replace("\\\n#", "")
    return re.findall(r"^#   (docker .*)", header, re.MULTILINE)


def get(port, path, token=None):
    """Returns the status and the body of a response. The status is 0 if there is none."""
    curl = ["curl", "--silent", "--write-out", "%{http_code}", f"http://127.0.0.1:{port}{path}"]
    if token:
        curl += ["--header", f"Authorization: Bearer {token}"]
    output = attempt(curl).stdout
    return int(output[-3:]), output[:-3]


def wait_until_ready(port=7480):
    eventually(f"port {port} is ready", lambda: get(port, "/readyz")[0] == 200)


def certificate_expiry(port):
    _, metrics = get(port, "/metrics")
    pattern = r'^ratelimit_certificate_expiry_timestamp_seconds\{kind="node"\} (.*)'
    return float(re.search(pattern, metrics, re.MULTILINE)[1])


def renew_certificates(commands, ports):
    """Runs the commands, and waits until the node at each port uses a new certificate."""
    old_expiry = max(certificate_expiry(port) for port in ports)
    # The expiry is in whole seconds.
    time.sleep(1)
    run(commands, cwd=ROOT)
    eventually(
        "the new certificates are in use",
        lambda: all(certificate_expiry(port) > old_expiry for port in ports),
    )


class Quota:
    """One key of QUOTA_POLICY, and the permits that it must have used."""

    def __init__(self, policy_file, token=None):
        self.token = token
        self.granted = 0
        # A check that fails during a failover may have been counted.
        self.uncertain = 0
        with open(policy_file, "a") as policies:
            policies.write(QUOTA_POLICY)

    def check(self, port=7480):
        """Takes a permit, and asserts that all earlier ones are still counted."""
        decision = eventually(f"port {port} grants a permit", lambda: self._try_check(port))
        self.granted += 1
        used = QUOTA - decision["remaining"]
        assert self.granted <= used <= self.granted + self.uncertain, (decision, vars(self))

    def _try_check(self, port):
        status, body = get(port, "/v1/check/quota?key=alice", self.token)
        if status == 200:
            return json.loads(body)
        # The policy is unknown until the node has seen the edited file.
        if status != 404:
            self.uncertain += 1
        return None


class OtherMachine:
    """A network namespace that knows the engine's host as limits.example."""

    def __init__(self):
        run("""
            ip netns add other
            ip link add to-other type veth peer name eth0 netns other
            ip address add 192.0.2.1/24 dev to-other
            ip link set to-other up
            ip -netns other address add 192.0.2.2/24 dev eth0
            ip -netns other link set eth0 up
        """)
        hosts = SCRATCH / "hosts"
        hosts.write_text("127.0.0.1 localhost\n192.0.2.1 limits.example\n")
        run(["mount", "--bind", hosts, "/etc/hosts"])

    def attempt(self, script, token):
        environment = os.environ | {"RATELIMIT_TOKEN": token}
        return attempt(["ip", "netns", "exec", "other", "bash", "-ec", script], env=environment)


def write_application():
    """Creates the Python project of the guide to testing."""
    (settings,) = manual_blocks(TESTING, "With an SDK", "toml")
    (test,) = manual_blocks(TESTING, "With an SDK", "python")
    application = manual_blocks("sdks/python-frameworks.md", "FastAPI", "python")[0]
    files = {
        "limits.toml": (ROOT / "config/limits.toml").read_text(),
        "pyproject.toml": settings,
        "main.py": application.replace("AsyncClient()", "AsyncClient(timeout=60)"),
        # The second passes only after a reset.
        "test_first.py": test,
        "test_second.py": test,
    }
    APPLICATION.mkdir()
    for name, text in files.items():
        (APPLICATION / name).write_text(text)


def run_application_tests():
    """Runs them against the container, with no `ratelimitd` to be found."""
    environment = {"PATH": "", "RATELIMIT_TEST_URL": "http://127.0.0.1:7490"}
    pytest = [ROOT / "target/sdk-python/bin/python", "-m", "pytest"]
    assert "2 passed" in run(pytest, cwd=APPLICATION, env=environment)


def policies_of(container):
    """Waits until `ratelimitd dev` has printed its banner, and returns the policies in force."""
    logs = ["docker", "logs", container]
    pattern = re.compile(r"Admin token +(\w+)")
    token = eventually("the banner is printed", lambda: pattern.search(attempt(logs).stdout))[1]
    status, policies = get(7480, "/v1/policies", token)
    assert status == 200, policies
    return policies


def released_image():
    step("Build the image from the tarball")
    (commands,) = manual_blocks(INSTALLING, "Build the image for production")
    release, build = commands.splitlines()
    # The stage has already built the tarball.
    assert release == "tools/release tarball"
    docker.build_released_image(build, "ratelimit")
    run("docker tag ratelimit released")


def ci_jobs():
    step("Start the node of each job for CI, and run an application's tests against it")
    (github,) = manual_blocks(TESTING, "GitHub Actions", "yaml")
    (gitlab,) = manual_blocks(TESTING, "GitLab CI", "yaml")
    github_step = re.search(r"run: (docker run .*)", github)[1]
    service_command = json.loads(re.search(r"command: (.*)", gitlab)[1])
    gitlab_service = ["docker", "run", "--detach", "-p", "7490:7490", "ratelimit", *service_command]

    for start in [github_step, gitlab_service]:
        container = run(start, env=os.environ | {"IMAGE": "ratelimit"}).strip()
        run_application_tests()
        run(["docker", "rm", "--force", container])


def quick_start():
    step("Run the manual's command for macOS and Windows")
    run("docker run --detach --name plain -p 7480:7480 ratelimit dev --http 0.0.0.0:7480")
    built_in_policies = policies_of("plain")
    run("docker rm --force plain")

    _, command = manual_blocks("getting-started.md", "1. Start the limiter")
    client = start_daemon("compose-dev", command.split(), cwd=ROOT)
    assert policies_of("ratelimit-dev") == built_in_policies
    readme = (ROOT / "README.md").read_text()
    statuses = run(re.search(r"^for .*?^done$", readme, re.MULTILINE | re.DOTALL)[0])
    assert statuses.split() == ["200"] * 10 + ["429"], statuses
    quota = Quota(DEV_POLICIES)
    for port in COMPOSE_PORTS:
        quota.check(port)

    step("Run an application's tests, which leave that cluster alone")
    run_application_tests()
    for port in COMPOSE_PORTS:
        quota.check(port)
    # As Ctrl-C does. Compose is a child of `docker`, which does not pass the signal on.
    os.killpg(client.pid, signal.SIGINT)
    assert int(run("docker wait ratelimit-dev")) == 0


def single_node_guide():
    home = SCRATCH / "home"
    home.mkdir()
    other_machine = OtherMachine()
    start, first_check = manual_blocks(INSTALLING, "Run the image")
    copy_policies, replace, print_token, remote_check = manual_blocks(
        INSTALLING, "Open the container to other machines"
    )
    (renew,) = manual_blocks(INSTALLING, "Renew the container's certificates")

    step("Run the image")
    run(start)
    wait_until_ready()
    admin_token = run(first_check).splitlines()[-1]
    assert get(7480, "/v1/check/api?key=alice")[0] == 401
    assert get(7480, "/v1/policies", admin_token)[0] == 200
    refused = other_machine.attempt(remote_check, token="")
    assert "Failed to connect" in refused.stdout, refused.stdout
    run("docker exec limits ratelimitctl check demo bob")

    step("Open it to other machines")
    run(copy_policies, cwd=home)
    run(replace, cwd=home)
    wait_until_ready()
    token = run(print_token).strip()
    assert "HTTP/1.1 200" in other_machine.attempt(remote_check, token).stdout
    assert "HTTP/1.1 401" in other_machine.attempt(remote_check, token="wrong").stdout
    _, decision = get(7480, "/v1/check/demo?key=bob", token)
    assert json.loads(decision)["remaining"] == 8, decision

    step("Edit the policies, and stop and kill the node")
    quota = Quota(home / "policies/limits.toml", token)
    quota.check()
    # After its default of 10 s, `stop` would kill the node too.
    for command, exit_code in [("stop", 0), ("kill", 128 + signal.SIGKILL)]:
        run(["docker", command, "limits"])
        assert int(run("docker wait limits")) == exit_code
        run("docker start limits")
        wait_until_ready()
        quota.check()

    step("Renew its certificates")
    renew_certificates(renew, [7480])
    run("docker exec limits ratelimitctl status")
    quota.check()
    run("docker rm --force limits && docker volume rm ratelimit")


def dockerfile_header():
    step("Run the commands at the top of the Dockerfile")
    build, with_token, on_loopback = header_commands(docker.DOCKERFILE)
    assert [f"{build}\n"] == manual_blocks(INSTALLING, "Build the image from a clone")
    run(build, cwd=ROOT)
    for command, status in [(with_token, 401), (on_loopback, 200)]:
        client = start_daemon("docker-run", command.split())
        wait_until_ready()
        assert get(7480, "/v1/check/api?key=alice")[0] == status
        # As Ctrl-C does.
        client.send_signal(signal.SIGINT)
        eventually("the node has stopped", lambda client=client: client.poll() is not None)
        assert client.returncode == 0


def bind_mount_that_root_owns():
    step("Mount a directory that root owns, and follow the error's advice")
    directory = SCRATCH / "mount"
    directory.mkdir()
    options = ["-v", f"{directory}:/var/lib/ratelimit", "-p", "127.0.0.1:7480:7480", "ratelimit"]
    failure = attempt(["docker", "run", "--rm", *options])
    assert failure.returncode == 1, failure.stdout
    assert "runs as user 10001" in failure.stdout, failure.stdout
    print(failure.stdout, end="")

    command = re.search(r"run `(.*?)`", failure.stdout)[1]
    run(command.replace("/var/lib/ratelimit", str(directory)))
    run(["docker", "run", "--detach", "--name", "mounted", *options])
    wait_until_ready()
    run("docker rm --force mounted")


def wait_until_healthy():
    status = f"{COMPOSE} exec node-1 ratelimitctl status"
    eventually("the cluster is healthy", lambda: "cluster is healthy" in attempt(status).stdout)


def compose_guide():
    blocks = manual_blocks("operations/compose.md", "Try a cluster with Docker Compose")
    # The reader types all of them into one shell, whose first line sets COMPOSE_FILE.
    export = blocks[0].splitlines()[0]
    up, wait, print_token, kill, status, start, renew = (f"{export}\n{block}" for block in blocks)

    # Compose must build the image itself. The other tag keeps the layers in the cache.
    run("docker tag ratelimit cache && docker image rm ratelimit")

    step("Start the Compose cluster")
    run(up, cwd=ROOT)
    assert "created a cluster of 3 nodes; it tolerates the loss of any one" in run(wait, cwd=ROOT)
    admin_token = run(print_token, cwd=ROOT)
    token = run(f"{COMPOSE} exec node-1 cat /etc/ratelimit/certs/client.token")
    quota = Quota(ROOT / "config/limits.toml", token)
    for port in COMPOSE_PORTS:
        assert get(port, "/v1/check/api?key=bob")[0] == 401
        assert get(port, "/")[0] == 200
        assert get(port, "/v1/policies", admin_token)[0] == 200
        quota.check(port)

    step("Kill a node, and start it again")
    responses = run(kill, cwd=ROOT)
    assert responses.count('"allowed":true') == 2, responses
    quota.check()
    eventually(
        "the status names the node",
        lambda: "node-3:7400 is down" in attempt(status, cwd=ROOT).stdout,
    )
    run(start, cwd=ROOT)
    wait_until_healthy()
    quota.check(7482)

    step("Renew the cluster's certificates")
    renew_certificates(renew, COMPOSE_PORTS)
    run(status, cwd=ROOT)

    step("Take it down, and bring it up from the released image, as the compose file's top says")
    run(f"{COMPOSE} down")
    run("docker tag released ratelimit")
    up_again, wait_again, status_again, print_token_again = header_commands(COMPOSE_FILE)
    run(up_again, cwd=ROOT)
    node_image = run("docker inspect --format {{.Image}} ratelimit-node-1-1")
    assert node_image == run("docker image inspect --format {{.Id}} released")
    assert "already initialized" in run(wait_again, cwd=ROOT)
    wait_until_healthy()
    run(status_again, cwd=ROOT)
    assert run(print_token_again, cwd=ROOT) == admin_token
    for port in COMPOSE_PORTS:
        quota.check(port)

    step("Delete it")
    list_volumes = "docker volume ls --quiet --filter label=com.docker.compose.project=ratelimit"
    assert run(list_volumes)
    run(f"{COMPOSE} down --volumes")
    assert not run(list_volumes)


def test():
    os.environ["no_proxy"] = "*"
    step("Start Docker")
    docker.start_engine()
    released_image()
    # The tests edit the policies, so the sandbox gets a copy.
    run(["cp", "--archive", ROOT / "config", SCRATCH])
    run(["mount", "--bind", SCRATCH / "config", ROOT / "config"])
    write_application()
    ci_jobs()
    quick_start()
    single_node_guide()
    bind_mount_that_root_owns()
    # These two build the image from the clone.
    dockerfile_header()
    compose_guide()


if __name__ == "__main__":
    run_test(test)
