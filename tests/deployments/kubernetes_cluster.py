"""A Kubernetes cluster of one machine, with a real kubelet, containerd, kube-proxy and CoreDNS.

The sandbox itself is that machine. Like a pod in the namespace `default`, it can resolve and call
Services.
"""

import json
import os
import secrets
import shutil
from pathlib import Path

from support import PROGRAMS, SCRATCH, eventually, run, start_daemon, succeeds, use_programs

DIRECTORY = SCRATCH / "kubernetes"
KUBECONFIG = DIRECTORY / "kubeconfig"
MACHINE = "machine"
MACHINE_IP = "10.88.0.1"
POD_NETWORK = "10.88.0.0/24"
SERVICE_NETWORK = "10.96.0.0/24"
# Not the default, which Docker would take for its own.
CONTAINERD_SOCKET = "/run/containerd/kubernetes.sock"
PAUSE_IMAGE = "docker.io/library/pause:1"

# Only what the chart needs, because each controller takes time on a small machine.
CONTROLLERS = [
    "disruption-controller",
    "endpointslice-controller",
    "garbage-collector-controller",
    "job-controller",
    "namespace-controller",
    "persistentvolume-binder-controller",
    "persistentvolumeclaim-protection-controller",
    "serviceaccount-controller",
    "statefulset-controller",
]


def start():
    """Starts the cluster. The Docker engine must be running, because it builds the pause image."""
    use_programs("kubernetes")
    DIRECTORY.mkdir()
    # The kubelet, kubectl and Helm write to these.
    for directory in ["/var/lib", "/var/log"]:
        run(["mount", "--make-shared", "-t", "tmpfs", "tmpfs", directory])
    os.environ["HOME"] = str(DIRECTORY)
    os.environ["KUBECONFIG"] = str(KUBECONFIG)

    _create_network()
    _start_containerd()
    _start_control_plane()
    _start_kubelet()
    _start_kube_proxy()
    _start_coredns()
    eventually("the machine is ready", _machine_is_ready)


def kubectl(*arguments, **options):
    return run(["kubectl", *arguments], **options)


def create(kind, metadata, **fields):
    resource = {"apiVersion": "v1", "kind": kind, "metadata": metadata} | fields
    kubectl("create", "--filename", "-", input=json.dumps(resource))


def items(kind, *options):
    return json.loads(kubectl("get", kind, "--output", "json", *options))["items"]


def push_image(name):
    """Copies an image from Docker to the kubelet's containerd, in place of a registry."""
    ctr = f"ctr --address {CONTAINERD_SOCKET} --namespace k8s.io"
    run(f"set -o pipefail; docker save {name} | {ctr} images import -")


def add_volumes(count):
    """Adds empty volumes. They belong to root, so a pod can write to one only through `fsGroup`."""
    on_any_machine = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    for _ in range(count):
        path = DIRECTORY / f"volume-{secrets.token_hex(4)}"
        path.mkdir()
        volume = {
            "capacity": {"storage": "10Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_any_machine]}},
        }
        create("PersistentVolume", {"name": path.name}, spec=volume)


def _write(name, text):
    path = DIRECTORY / name
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    return path


def _create_network():
    run(f"""
        ip link add cni0 type bridge
        # Otherwise the bridge takes its address from a pod, and changes it when that pod goes.
        ip link set cni0 address 02:00:00:00:00:01 up
        ip address add {MACHINE_IP}/24 dev cni0
        ip route add {SERVICE_NETWORK} dev cni0
        # Docker has set this to DROP, which would cut the pods off from each other.
        iptables --policy FORWARD ACCEPT
    """)
    addresses = {
        "type": "host-local",
        "subnet": POD_NETWORK,
        "gateway": MACHINE_IP,
        "routes": [{"dst": SERVICE_NETWORK}],
    }
    bridge = {"type": "bridge", "bridge": "cni0", "hairpinMode": True, "ipam": addresses}
    network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}
    _write("cni/pods.conflist", json.dumps(network))


def _start_containerd():
    settings = f"""
        version = 2
        grpc.address = "{CONTAINERD_SOCKET}"
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "{PAUSE_IMAGE}"
        restrict_oom_score_adj = true
        disable_apparmor = true
        cni.bin_dir = "{PROGRAMS}/kubernetes/debian/usr/lib/cni"
        cni.conf_dir = "{DIRECTORY}/cni"
    """
    start_daemon("containerd", ["containerd", "--config", _write("containerd.toml", settings)])
    version = ["ctr", "--address", CONTAINERD_SOCKET, "version"]
    eventually("containerd answers", lambda: succeeds(version))

    # The pause container only holds a pod's namespaces, so any program that sleeps will do.
    busybox = Path(shutil.which("busybox"))
    entry_point = 'ENTRYPOINT ["/busybox", "sleep", "inf"]'
    archive = f"tar -c -C {busybox.parent} busybox"
    run(f"{archive} | docker import --change '{entry_point}' - {PAUSE_IMAGE}")
    push_image(PAUSE_IMAGE)


def _start_control_plane():
    key = DIRECTORY / "service-accounts.key"
    run(["openssl", "genrsa", "-out", key, "2048"])
    token = secrets.token_hex(16)
    tokens = _write("tokens.csv", f"{token},admin,admin,system:masters\n")
    start_daemon("etcd", ["etcd", "--data-dir", DIRECTORY / "etcd"])
    api_server = [
        "kube-apiserver",
        "--etcd-servers=http://127.0.0.1:2379",
        f"--advertise-address={MACHINE_IP}",
        f"--cert-dir={DIRECTORY}",
        f"--token-auth-file={tokens}",
        f"--service-cluster-ip-range={SERVICE_NETWORK}",
        "--service-account-issuer=https://kubernetes.default.svc",
        f"--service-account-key-file={key}",
        f"--service-account-signing-key-file={key}",
        "--kubelet-preferred-address-types=InternalIP",
        "--enable-priority-and-fairness=false",
        # On by default since Kubernetes 1.35.
        "--feature-gates=PodTopologyLabelsAdmission=true",
        # So that pods can be scheduled on machines that have no kubelet.
        "--disable-admission-plugins=TaintNodesByCondition",
    ]
    start_daemon("kube-apiserver", api_server)

    server = f"--server=https://{MACHINE_IP}:6443"
    kubectl("config", "set-cluster", "test", server, "--insecure-skip-tls-verify")
    kubectl("config", "set-credentials", "admin", f"--token={token}")
    kubectl("config", "set-context", "test", "--cluster=test", "--user=admin")
    kubectl("config", "use-context", "test")
    eventually("the API server is ready", lambda: succeeds(["kubectl", "get", "--raw", "/readyz"]))

    options = [f"--kubeconfig={KUBECONFIG}", "--leader-elect=false", "--secure-port=0"]
    controllers = f"--controllers={','.join(CONTROLLERS)}"
    # The scheduler can miss that a pod's claim has been bound (kubernetes/kubernetes#73216). By
    # default it tries again after five minutes, which is longer than the test waits.
    retry_soon = "--pod-max-in-unschedulable-pods-duration=10s"
    start_daemon("kube-scheduler", ["kube-scheduler", *options, retry_soon])
    start_daemon("kube-controller-manager", ["kube-controller-manager", *options, controllers])


def _start_kubelet():
    settings = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": f"unix://{CONTAINERD_SOCKET}",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [MACHINE_IP],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        # How soon a pod sees a changed ConfigMap or Secret. The default is a minute.
        "syncFrequency": "15s",
        # The rest keeps the kubelet from managing the machine outside the sandbox.
        "volumePluginDir": str(DIRECTORY / "volume-plugins"),
        "failSwapOn": False,
        "cgroupDriver": "cgroupfs",
        "cgroupsPerQOS": False,
        "enforceNodeAllocatable": [],
        "oomScoreAdj": 0,
        "localStorageCapacityIsolation": False,
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"nodefs.available": "1%"},
        "featureGates": {"KubeletInUserNamespace": True},
    }
    kubelet = [
        "kubelet",
        f"--kubeconfig={KUBECONFIG}",
        f"--config={_write('kubelet.json', json.dumps(settings))}",
        f"--hostname-override={MACHINE}",
        f"--node-ip={MACHINE_IP}",
    ]
    start_daemon("kubelet", kubelet)


def _start_kube_proxy():
    kube_proxy = [
        "kube-proxy",
        f"--kubeconfig={KUBECONFIG}",
        f"--hostname-override={MACHINE}",
        f"--cluster-cidr={POD_NETWORK}",
        # Zero leaves these settings of the kernel alone.
        "--conntrack-max-per-core=0",
        "--conntrack-tcp-timeout-established=0",
        "--conntrack-tcp-timeout-close-wait=0",
        "--oom-score-adj=0",
    ]
    start_daemon("kube-proxy", kube_proxy)


def _start_coredns():
    # Many clusters cache answers for 30 s, including the answer that a name does not exist.
    corefile = f"""
        . {{
            bind {MACHINE_IP}
            errors
            cache 30
            kubernetes cluster.local {{
                kubeconfig {KUBECONFIG} test
                ttl 30
            }}
        }}
    """
    start_daemon("coredns", ["coredns", "-conf", _write("Corefile", corefile)])
    resolver = f"nameserver {MACHINE_IP}\nsearch default.svc.cluster.local\n"
    run(["mount", "--bind", _write("resolv.conf", resolver), "/etc/resolv.conf"])
    lookup = ["getent", "hosts", "kubernetes"]
    eventually("CoreDNS answers", lambda: succeeds(lookup))


def _machine_is_ready():
    return succeeds(["kubectl", "wait", f"node/{MACHINE}", "--for=condition=Ready"])
