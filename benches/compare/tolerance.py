"""Our nodes under a policy with a tolerance, whose replicas answer from memory."""

import atexit
import functools
import re
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

from envoy import GrpcSystem, ReplicatedGrpc
from harness import BenchError, Cluster
from systems import Limit, ReplicatedHttp, ReplicatedRedisPort, System, TcpSystem

Report = dict[str, Any]

TOLERANCE = "3%"
FROM_MEMORY = re.compile(r"^ratelimit_checks_from_memory_total\S* (\d+)", re.MULTILINE)
ALLOWED = re.compile(r'^ratelimit_checks_total\S*outcome="allowed"\S* (\d+)', re.MULTILINE)


class WithTolerance(Cluster):
    """A cluster whose start lasts until its replicas answer from memory, which takes a window."""

    window_seconds = 60

    def start(self) -> None:
        if "tolerance" not in self.policy:
            self.policy = f'tolerance = "{TOLERANCE}"\n{self.policy}'
        super().start()
        # The nodes need a moment to confirm their claims, and then wait for 3 s and a bucket more.
        time.sleep(6 + 1.05 * self.window_seconds)

    def count(self, metric: re.Pattern[str]) -> int:
        """Returns the sum of a counter over all nodes."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        total = 0
        for address in self.http_addresses:
            with opener.open(f"http://{address}/metrics", timeout=60) as response:
                total += sum(map(int, metric.findall(response.read().decode())))
        return total

    def measure(self, generate: Callable[[], Report]) -> Report:
        """Adds the share of the grants that were answered from memory."""
        from_memory, allowed = self.count(FROM_MEMORY), self.count(ALLOWED)
        report: Report = super().measure(generate)
        from_memory = self.count(FROM_MEMORY) - from_memory
        allowed = self.count(ALLOWED) - allowed
        if not from_memory:
            raise BenchError("no check was answered from memory")
        return report | {"from_memory": from_memory / allowed}


class TolerantGrpcNodes(WithTolerance, ReplicatedGrpc):
    pass


class TolerantRedisPort(WithTolerance, ReplicatedRedisPort):
    pass


@functools.cache
def shared_nodes(ratelimitd: Path, limit: Limit) -> TolerantGrpcNodes:
    """Starts three nodes, which run until this process ends."""
    nodes = TolerantGrpcNodes({"ratelimitd": ratelimitd}, limit)
    nodes.window_seconds = limit.seconds
    nodes.__enter__()
    atexit.register(nodes.__exit__)
    return nodes


class OnSharedNodes(System):
    """A way into `shared_nodes`. New nodes for each measurement would each wait for a window."""

    program = "ratelimitd"
    definition = f"at most the limit in every window; a key may be denied in its last {TOLERANCE}"
    durability = "yes, but for the last 100 ms, which the tolerance covers"

    def __init__(self, programs: dict[str, Any], limit: Limit) -> None:
        self.programs = programs
        self.nodes = shared_nodes(programs[self.program], limit)

    def start(self) -> None:
        pass

    def measure(self, generate: Callable[[], Report]) -> Report:
        return self.nodes.measure(generate)


class TolerantHttp(OnSharedNodes, TcpSystem):
    name = "ratelimitd, HTTP, with a tolerance"
    protocol = ReplicatedHttp.protocol
    transport = "JSON, plain HTTP/1.1"
    request = ReplicatedHttp.request

    def load_addresses(self) -> list[str]:
        return list(self.nodes.http_addresses)


class TolerantResp(OnSharedNodes, TcpSystem):
    name = "ratelimitd, Redis port, with a tolerance"
    grant_value = ReplicatedRedisPort.grant_value
    request = ReplicatedRedisPort.request

    def load_addresses(self) -> list[str]:
        return list(self.nodes.resp_addresses)


class TolerantGrpc(OnSharedNodes, GrpcSystem):
    name = "ratelimitd, Envoy's gRPC, with a tolerance"
    transport = "gRPC, plain HTTP/2; two keys in each check"

    @property
    def grpc_addresses(self) -> list[str]:
        return list(self.nodes.http_addresses)
