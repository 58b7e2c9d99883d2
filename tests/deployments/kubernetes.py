"""Follows the manual's page on Kubernetes under a real kubelet, from installing to uninstalling."""

import itertools
import json
import os
import re
import threading
import time
import urllib.request
from collections import Counter
from contextlib import contextmanager

import docker
import kubernetes_cluster
from kubernetes_cluster import MACHINE, create, items, kubectl
from support import (
    ROOT,
    SCRATCH,
    assert_fails,
    attempt,
    eventually,
    manual_blocks,
    run,
    run_test,
    start_daemon,
    step,
    succeeds,
    unpack_tarball,
)

# Stands for the reader's clone of the repository, so that the commands leave no files in ours.
CLONE = SCRATCH / "clone"
CHART = "config/helm/ratelimit"
NODES = "--selector=app.kubernetes.io/component=node"
ZONE_LABEL = "topology.kubernetes.io/zone"

# Nothing that this policy counts expires during the test.
DAILY_POLICY = '[policy.daily]\nlimit = "10000/day"\n'
# Enough keys that every node owns some.
KEYS = [f"user-{n}" for n in range(30)]


def manual(heading, language="sh"):
    return manual_blocks("operations/kubernetes.md", heading, language)


def upgrade_command(*options):
    return ["helm", "upgrade", "ratelimit", CHART, "--reset-then-reuse-values", *options]


def install_command():
    return manual("Install")[1]


def in_pod(number, *command):
    return ["kubectl", "exec", f"ratelimit-{number}", "--container=ratelimitd", "--", *command]


def pod_ids():
    """A pod keeps its name when it is replaced, but not its ID."""
    return {pod["metadata"]["uid"] for pod in items("pods", NODES)}


def pod_id(number):
    return kubectl("get", "pod", f"ratelimit-{number}", "--output=jsonpath={.metadata.uid}")


def delete(*resources):
    """Deletes pods or claims that the StatefulSet creates again, and waits until the old are gone.

    kubectl's own wait can mistake a successor for the object that it has deleted, and then never
    ends (kubernetes/kubernetes#135562).
    """

    def ids():
        uids = "--output=custom-columns=:metadata.uid"
        return set(kubectl("get", *resources, "--ignore-not-found", uids).split())

    deleted = ids()
    kubectl("delete", *resources, "--wait=false")
    eventually(f"{' '.join(resources)} are gone", lambda: deleted.isdisjoint(ids()))


def is_ready(pod):
    conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", [])}
    is_deleted = "deletionTimestamp" in pod["metadata"]
    return conditions.get("Ready") == "True" and not is_deleted


def is_in_sync(pod):
    probe = f"http://{pod['status']['podIP']}:7481/readyz?in_sync=1"
    try:
        with urllib.request.urlopen(probe, timeout=15):
            return True
    except OSError:
        return False


def wait_until_settled(count=3):
    """Waits until `count` pods are the only members, all in sync. Returns their node IDs."""

    def ready_pods():
        pods = items("pods", NODES)
        is_complete = len(pods) == count and all(map(is_ready, pods))
        return pods if is_complete else None

    pods = eventually(f"{count} pods are ready", ready_pods)

    def members():
        # The probes come first, because kubectl takes CPU time from nodes that are catching up.
        if not all(map(is_in_sync, pods)):
            return None
        status = attempt(in_pod(0, "ratelimitctl", "status", "--output", "json"))
        if status.returncode != 0:
            return None
        nodes = {node["node"] for node in json.loads(status.stdout)["nodes"]}
        return nodes if len(nodes) == count else None

    return eventually(f"the cluster has settled with {count} nodes", members)


class Client:
    """Calls the Service with the client token, and remembers what the nodes must have counted."""

    def __init__(self):
        read_token = manual("Connect a client")[0]
        self._token = run(read_token + "printf %s $token")
        self._granted = Counter()
        # A check that has failed may still have been counted.
        self._failed = Counter()

    def _get(self, path):
        """Returns the response, or None if the request has failed."""
        headers = {"Authorization": f"Bearer {self._token}"}
        request = urllib.request.Request(f"http://ratelimit:7480{path}", headers=headers)
        try:
            with urllib.request.urlopen(request, timeout=15) as response:
                return json.load(response)
        except OSError:
            return None

    def check(self, key):
        decision = self._get(f"/v1/check/daily?key={key}&timeout_ms=9000")
        is_granted = decision is not None and not decision.get("degraded")
        outcomes = self._granted if is_granted else self._failed
        outcomes[key] += 1
        return is_granted

    def assert_counts_are_kept(self):
        """Also adds a grant to every key, so that the next step has a recent one to lose."""
        for key in KEYS:
            eventually(f"{key} gets a grant", lambda key=key: self.check(key))
            used = self.used(key)
            least = self._granted[key]
            most = least + self._failed[key]
            assert least <= used <= most, f"{key} has used {used}, not {least} to {most}"

    def used(self, key):
        usage = eventually(f"{key} is served", lambda: self._get(f"/v1/keys/daily/{key}"))
        return usage["limits"][0]["used"]

    @contextmanager
    def load(self):
        """Sends checks in the background. Every one of them must be granted."""
        outcomes = []
        is_over = threading.Event()

        def send_checks():
            for key in itertools.cycle(KEYS):
                outcomes.append(self.check(key))
                if is_over.wait(0.1):
                    return

        sender = threading.Thread(target=send_checks)
        sender.start()
        try:
            yield
        finally:
            is_over.set()
            sender.join()
        failures = outcomes.count(False)
        assert failures == 0, f"{failures} of {len(outcomes)} checks failed"
        step(f"All {len(outcomes)} checks were granted")


def set_up():
    step("Start Docker and Kubernetes")
    docker.start_engine()
    kubernetes_cluster.start()
    kubernetes_cluster.add_volumes(12)
    kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")

    step("Build the image")
    build_and_push = manual("Install")[0]
    build, image = re.fullmatch(r"(.*)\ndocker push (\S+)\n", build_and_push).groups()
    docker.build_released_image(build, image)
    kubernetes_cluster.push_image(image)
    enter_clone()


def enter_clone():
    """Gives the manual's commands their working directory, and `ratelimitctl`."""
    release = SCRATCH / "release"
    unpack_tarball(release)
    os.environ["PATH"] = f"{release}/bin:{os.environ['PATH']}"

    CLONE.mkdir()
    (CLONE / "config").symlink_to(ROOT / "config")
    os.chdir(CLONE)


def install():
    step("Install with an invalid policy, and complete the installation with an upgrade")
    _, helm_install, helm_test, status = manual("Install")
    (policies,) = manual("Install", "toml")
    (CLONE / "limits.toml").write_text('[policy.api]\nlimit = "many"\n')
    assert_fails(helm_install, "limits.toml:2:")
    (CLONE / "limits.toml").write_text(policies)
    run(helm_install.replace("helm install", "helm upgrade"))
    run(helm_test)
    run(status)


def connect_a_client():
    step("Call the Service, with and without the token")
    read_token, check = manual("Connect a client")

    def is_allowed(command):
        return '"allowed":true' in attempt(read_token + command).stdout

    eventually("the Service allows a check", lambda: is_allowed(check))
    assert_fails("curl --fail http://ratelimit:7480/v1/check/api?key=user-42", "401")

    # The gRPC port leads to the same server, which answers any request over HTTP/2.
    over_http2 = check.replace("curl", "curl --http2-prior-knowledge").replace(":7480", ":7482")
    eventually("the gRPC port allows a check", lambda: is_allowed(over_http2))

    forwarder = start_daemon("port-forward", "kubectl port-forward service/ratelimit 7480".split())
    local_check = check.replace("ratelimit:7480", "127.0.0.1:7480")
    eventually("the forwarded port allows a check", lambda: is_allowed(local_check))
    forwarder.terminate()

    run(manual("Issue a client certificate")[0])
    check_with_client_certificate()


def check_with_client_certificate():
    endpoint = "ratelimit-headless.default.svc.cluster.local:7400"
    run(["ratelimitctl", "--endpoints", endpoint, "--certs", "web", "check", "api", "user-42"])


def change_policies():
    step("Change the policies")
    helm_upgrade, finalize = manual("Change policies and upgrade")
    pods = pod_ids()

    (CLONE / "invalid.toml").write_text('[policy.invalid]\nlimit = "many"\n')
    assert_fails(helm_upgrade.replace("limits.toml", "invalid.toml"), "limits.toml:2:")
    assert "invalid" not in kubectl("get", "configmap", "ratelimit-policies", "--output=json")

    with open(CLONE / "limits.toml", "a") as policies:
        policies.write(DAILY_POLICY)
    run(helm_upgrade)
    check = in_pod(0, "ratelimitctl", "check", "daily", "somebody")
    eventually("the cluster has the new policy", lambda: succeeds(check))
    assert pod_ids() == pods, "a change of the policies has restarted a pod"
    assert "ratelimit-init-" not in run("helm get manifest ratelimit"), "the init Job is back"
    run(finalize)


def renew_certificates_under_load(client):
    step("Renew the certificates with a rollout, under load")
    rollout, renew_client = manual("Renew generated certificates")

    def node_certificates():
        return {run(in_pod(n, "cat", "/etc/ratelimit/certs/node.pem")) for n in range(3)}

    old_certificates = node_certificates()
    with client.load():
        run(rollout)
        wait_until_settled()
    assert node_certificates().isdisjoint(old_certificates)
    client.assert_counts_are_kept()

    run(renew_client)
    check_with_client_certificate()


EVICT = ["kubectl", "create", "--raw=/api/v1/namespaces/default/pods/ratelimit-1/eviction", "-f-"]
EVICTION = json.dumps(
    {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "ratelimit-1"}}
)


def take_pod_2_down():
    """Its successor stays Pending until the machine is uncordoned."""
    kubectl("cordon", MACHINE)
    delete("pod/ratelimit-2")


def evict_pod_1_and_see_it_wait(client):
    """Returns the ID of the waiting pod."""
    evicted = pod_id(1)
    run(EVICT, input=EVICTION)
    # Meanwhile, a node that did not wait would have exited.
    assert_fails(in_pod(0, "ratelimitctl", "node", "ok-to-stop", "--wait", "15s"), "no quorum")
    client.assert_counts_are_kept()
    assert evicted in pod_ids()
    return evicted


def evict(client):
    step("Evict a pod while another is down")
    take_pod_2_down()
    healthy = "--for=jsonpath={.status.currentHealthy}=2"
    kubectl("wait", "poddisruptionbudget/ratelimit", healthy, "--timeout=2m")
    assert_fails(EVICT, "disruption budget", input=EVICTION)

    # The budget does not stop the eviction if the other pod is ready but has not caught up. That
    # moment is too short to aim for, so the budget goes until the next upgrade.
    kubectl("delete", "poddisruptionbudget", "ratelimit")
    evicted = evict_pod_1_and_see_it_wait(client)
    with client.load():
        kubectl("uncordon", MACHINE)
        eventually("the evicted pod stops", lambda: evicted not in pod_ids())
        wait_until_settled()
    client.assert_counts_are_kept()


def end_a_wait(client):
    step("End a wait")
    take_pod_2_down()
    evicted = evict_pod_1_and_see_it_wait(client)
    run(manual("When a pod is deleted")[0])
    eventually("the evicted pod stops", lambda: evicted not in pod_ids())
    kubectl("uncordon", MACHINE)
    wait_until_settled()
    client.assert_counts_are_kept()


def scale(client):
    scale_up, scale_down = manual("Scale")
    pods = pod_ids()
    members = wait_until_settled()

    step("Scale up")
    run(scale_up)
    assert wait_until_settled(5) > members
    client.assert_counts_are_kept()

    step("Scale down too far, and then to three")
    assert_fails(upgrade_command("--set=replicaCount=2"), "2 active nodes would remain")
    run(scale_down)
    assert wait_until_settled() == members
    assert pod_ids() == pods, "scaling has restarted a pod"
    client.assert_counts_are_kept()


def pod_images():
    return {pod["spec"]["containers"][0]["image"] for pod in items("pods", NODES)}


def roll_back_under_load(client):
    step("Upgrade to another image and more pods, and roll back, under load")
    members = wait_until_settled()
    (image,) = pod_images()
    next_image = f"{image}-next"
    run(["docker", "tag", image, next_image])
    kubernetes_cluster.push_image(next_image)
    _, next_tag = next_image.rsplit(":", 1)

    with client.load():
        run(upgrade_command(f"--set=image.tag={next_tag}", "--set=replicaCount=4", "--wait"))
        wait_until_settled(4)
        assert pod_images() == {next_image}

        run("helm rollback ratelimit --wait")
        assert wait_until_settled() == members
        assert pod_images() == {image}
    client.assert_counts_are_kept()


def delete_all_pods(client):
    step("Delete all pods together")
    delete("pods", NODES)
    wait_until_settled()
    client.assert_counts_are_kept()


def lose_volumes(numbers):
    claims = [f"persistentvolumeclaim/state-ratelimit-{n}" for n in numbers]
    pods = [f"pod/ratelimit-{n}" for n in numbers]
    delete(*claims, *pods)


def lose_one_volume(client):
    step("Lose the first pod's volume")
    members = wait_until_settled()
    lose_volumes([0])
    assert len(wait_until_settled() & members) == 2
    client.assert_counts_are_kept()


def uninstall():
    started = time.monotonic()
    run(manual("Uninstall")[0])
    assert not pod_ids()
    step(f"Uninstalling took {time.monotonic() - started:.0f} s")


def reinstall(client):
    step("Uninstall while a pod is down, and install again")
    # If all pods were running, they might find at the same moment that each can stop. This way two
    # of them need each other, and would wait for longer than any command here may take.
    take_pod_2_down()
    uninstall()
    kubectl("uncordon", MACHINE)
    with_fewer_pods = install_command().rstrip() + " --set replicaCount=1"
    assert_fails(with_fewer_pods, "has its data on 3 volumes")
    run(install_command())
    wait_until_settled()
    client.assert_counts_are_kept()

    step("Install again while the old pods are still stopping")
    run("helm uninstall ratelimit")
    run(install_command())
    wait_until_settled()
    client.assert_counts_are_kept()
    check_with_client_certificate()


def lose_all_volumes():
    step("Lose all volumes, and restore a backup")
    run(in_pod(0, "ratelimitctl", "override", "set", "daily", "customer", "--limit", "7/day"))
    backup = "/var/lib/ratelimit/limits.backup"
    run(in_pod(0, "ratelimitctl", "backup", backup))
    run(f"kubectl exec ratelimit-0 --container=ratelimitd -- cat {backup} >limits.backup")
    uninstall()
    kubectl("delete", "persistentvolumeclaims", "--all")
    assert_fails(install_command(), "its volumes are gone")

    run(install_command().replace("--wait", "--set init=false"))
    for number in range(3):
        eventually("the pods run", lambda number=number: succeeds(in_pod(number, "true")))
    restore, _ = manual("Lost volumes")
    run(restore)
    assert "7/day" in run(in_pod(0, "ratelimitctl", "override", "list"))


def delete_everything():
    step("Uninstall, and delete what is kept")
    uninstall()
    run(manual("Uninstall")[1])
    kinds = "all,persistentvolumeclaims,configmaps,secrets"
    left = [item["metadata"]["name"] for item in items(kinds)]
    assert left == ["kubernetes"], left


def use_own_certificates():
    step("Install with certificates of one's own, and renew them")
    create_ca, issue, helm_install = manual("Use your own certificates")
    run(create_ca + issue + helm_install)
    wait_until_settled()
    pods = pod_ids()

    def has_reloaded(number):
        return "reloaded the node certificate" in kubectl("logs", f"ratelimit-{number}")

    assert not any(map(has_reloaded, range(3)))
    run(issue)
    eventually("all nodes have reloaded", lambda: all(map(has_reloaded, range(3))))
    run("helm test ratelimit")
    assert pod_ids() == pods
    uninstall()


def spread_across_zones():
    step("Schedule six pods on machines in three zones, which have no kubelet")
    kubectl("cordon", MACHINE)
    capacity = {"cpu": 4, "memory": "16Gi", "pods": 10}
    for number, zone in enumerate("aaaaaabbcc"):
        name = f"machine-{number}"
        labels = {"kubernetes.io/hostname": name, ZONE_LABEL: zone}
        create("Node", {"name": name, "labels": labels}, status={"capacity": capacity})
    kubernetes_cluster.add_volumes(6)

    # No hook would ever finish on these machines.
    helm_install = ["helm", "install", "zoned", CHART, "--no-hooks", "--set=replicaCount=6"]
    # The chart cannot see the feature gate that tells pods their zone.
    assert_fails(helm_install, "--set failureDomain=zone")
    run([*helm_install, "--set=failureDomain=zone", "--set=networkPolicy.enabled=true"])

    def pods_by_zone():
        return Counter(pod["metadata"]["labels"].get(ZONE_LABEL) for pod in items("pods", NODES))

    eventually("each zone has two pods", lambda: pods_by_zone() == {"a": 2, "b": 2, "c": 2})


def test():
    set_up()
    install()
    connect_a_client()
    change_policies()

    client = Client()
    client.assert_counts_are_kept()
    renew_certificates_under_load(client)
    evict(client)
    end_a_wait(client)
    scale(client)
    roll_back_under_load(client)
    delete_all_pods(client)
    lose_one_volume(client)
    reinstall(client)

    lose_all_volumes()
    delete_everything()
    use_own_certificates()
    spread_across_zones()


if __name__ == "__main__":
    run_test(test)
