"""What is measured, and on which systems."""

import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Optional

import accuracy
import counts
import failover
import plans
import sdks
from admin import AdminWorkload
from envoy import EnvoyRatelimit, ReplicatedGrpc
from harness import MOST_DEFAULT_WORKERS, require_all_granted
from systems import (
    FewQuicClients, Gubernator, Increx, IncrexWithoutWait, IncrexWithWait, Leases, Limit, Load,
    LuaCounter, LuaLog, OneReplica, Quic, RedisPort, ReplicatedHttp, ReplicatedRedisPort,
    ThreeReplicas, ThrottleCrab,
)  # fmt: skip
from tolerance import TolerantGrpc, TolerantHttp, TolerantResp


@dataclass(frozen=True)
class LoadWorkload:
    name: str
    title: str
    # "throughput", "latency", "client-cpu" or "server-cpu"
    kind: str
    load: Load
    systems: list
    # The results divide the first system of each pair by the second.
    pairs: Sequence = ((Quic, Increx), (RedisPort, Increx))
    has_counts: bool = False
    # Of each of our nodes. `None` is the default for this machine.
    workers: Optional[int] = None

    def measure(self, system, programs, seconds):
        server = system(programs, self.load.limit)
        server.workers = self.workers
        with server:
            server.warm_up(self.load, seconds)
            if self.has_counts:
                return counts.measure(server, lambda: server.generate(self.load, seconds))
            return server.generate(self.load, seconds)


class WithinLimitsWorkload(LoadWorkload):
    """Fails unless every check is granted. Denials write nothing, and would flatter a system."""

    def measure(self, system: type, programs: dict[str, Any], seconds: float) -> dict[str, Any]:
        report = super().measure(system, programs, seconds)
        require_all_granted(report)
        return report


def with_baseline(workload):
    """Returns a load's workload in which each of our systems is also run with an earlier build."""
    if not isinstance(workload, LoadWorkload):
        return workload
    systems = []
    pairs = list(workload.pairs)
    for system in workload.systems:
        systems.append(system)
        if system.program == "ratelimitd":
            fields = {"name": f"{system.name}, baseline", "program": "baseline"}
            systems.append(type(system.__name__, (system,), fields))
            pairs.append((system, systems[-1]))
    return replace(workload, systems=systems, pairs=pairs)


@dataclass(frozen=True)
class AccuracyWorkload:
    name: str
    title: str
    limit: Limit
    scenario: Callable
    kind = "accuracy"
    pairs = ()
    systems = [RedisPort, Increx, LuaCounter, LuaLog, ThrottleCrab, Gubernator]

    def measure(self, system, programs, _seconds):
        with system(programs, self.limit) as server:
            return self.scenario(server)


@dataclass(frozen=True)
class FailoverWorkload:
    name: str
    title: str
    fault: signal.Signals
    kind = "failover"
    pairs = ()
    systems = [ReplicatedRedisPort]

    def measure(self, system, programs, _seconds):
        with system(programs, Limit(1_000_000, 60)) as cluster:
            return failover.measure(cluster, self.fault)


SINGLE_NODES = [Quic, RedisPort, Increx, ThrottleCrab, Gubernator]
WITH_LUA = [Quic, RedisPort, Increx, LuaCounter, ThrottleCrab, Gubernator]
REPLICATED = [ThreeReplicas, ReplicatedRedisPort, IncrexWithWait]
REPLICATED_PAIRS = [(ThreeReplicas, IncrexWithWait), (ReplicatedRedisPort, IncrexWithWait)]
SINGLE_CHECKS = [ReplicatedHttp, *REPLICATED, ReplicatedGrpc, EnvoyRatelimit]
SINGLE_CHECK_PAIRS = [
    *REPLICATED_PAIRS,
    (ReplicatedHttp, IncrexWithWait),
    (ReplicatedGrpc, EnvoyRatelimit),
]
OUR_WAYS_IN = [ReplicatedHttp, FewQuicClients, ReplicatedRedisPort, ReplicatedGrpc]


def steady_load(rate, systems):
    """Returns the workload at an ordinary load, with the workers that a node has on a real server."""
    return LoadWorkload(
        f"replicas-{rate}", f"{rate:,} checks/s, with {MOST_DEFAULT_WORKERS} workers per node",
        "server-cpu", Load(48, 480, rate=rate), systems, SINGLE_CHECK_PAIRS,
        workers=MOST_DEFAULT_WORKERS,
    )  # fmt: skip


SINGLE_NODE_WORKLOADS = [
    LoadWorkload(
        "many-connections", "50 connections, 16 in flight each", "throughput",
        Load(50, 800), WITH_LUA,
    ),
    LoadWorkload(
        "one-connection", "One connection, 800 in flight", "throughput",
        Load(1, 800), SINGLE_NODES,
    ),
    LoadWorkload(
        "hot-key", "One hot key, 800 in flight", "throughput",
        Load(1, 800, keys=1, limit=Limit(1_000_000_000, 60)),
        [Leases, Quic, Increx, ThrottleCrab, Gubernator], [(Leases, Increx)],
    ),
    LoadWorkload("one-at-a-time", "One check at a time", "latency", Load(1, 1), WITH_LUA),
    LoadWorkload(
        "open-10k", "Open loop, 10,000 checks/s, 10 connections", "latency",
        Load(10, 800, rate=10_000), SINGLE_NODES,
    ),
    LoadWorkload(
        "open-100k", "Open loop, 100,000 checks/s, 10 connections", "latency",
        Load(10, 800, rate=100_000), SINGLE_NODES,
    ),
    AccuracyWorkload(
        "window-edges", "Bursts at window edges, limit 100 per second",
        accuracy.EDGE_LIMIT, accuracy.window_edges,
    ),
    AccuracyWorkload(
        "crash", "kill -9 and restart, limit 1,000 per hour", accuracy.CRASH_LIMIT, accuracy.crash
    ),
]  # fmt: skip

PIPELINED = LoadWorkload(
    "replicas-pipelined", "18 clients, 48 in flight each", "throughput",
    Load(18, 18 * 48),
    [*REPLICATED, OneReplica], [*REPLICATED_PAIRS, (ThreeReplicas, OneReplica)], has_counts=True,
)  # fmt: skip
MANY_CLIENTS = LoadWorkload(
    "replicas-unpipelined", "48 clients, one in flight each", "throughput",
    Load(48, 48), SINGLE_CHECKS, SINGLE_CHECK_PAIRS, has_counts=True,
)  # fmt: skip
ONE_AT_A_TIME = LoadWorkload(
    "replicas-one-at-a-time", "One replicated check at a time", "latency",
    Load(1, 1), SINGLE_CHECKS, SINGLE_CHECK_PAIRS, has_counts=True,
)  # fmt: skip
# By their checks per second.
STEADY_LOADS = {
    1000: steady_load(1000, [*OUR_WAYS_IN, IncrexWithWait, EnvoyRatelimit]),
    3000: steady_load(3000, OUR_WAYS_IN),
    10_000: steady_load(10_000, OUR_WAYS_IN),
}

REPLICA_WORKLOADS = [
    PIPELINED,
    MANY_CLIENTS,
    ONE_AT_A_TIME,
    *STEADY_LOADS.values(),
    FailoverWorkload("failover-kill", "kill -9 of one of three nodes", signal.SIGKILL),
    FailoverWorkload("failover-pause", "SIGSTOP of one of three nodes", signal.SIGSTOP),
]  # fmt: skip

TOLERANT = [TolerantHttp, IncrexWithWait, IncrexWithoutWait, TolerantGrpc, EnvoyRatelimit]
TOLERANT_PAIRS = [
    (TolerantHttp, IncrexWithWait),
    (TolerantHttp, IncrexWithoutWait),
    (TolerantGrpc, EnvoyRatelimit),
]


def with_tolerance(permits: int, keys: str, clients: int, *others: type) -> LoadWorkload:
    load = Load(clients, clients, limit=Limit(permits, 60), is_skewed=keys == "skewed")
    return LoadWorkload(
        f"tolerance-{permits}-{keys}-{clients}", f"{permits}/min, {keys} keys, {clients} in flight",
        "latency" if clients == 1 else "throughput", load, [*TOLERANT, *others], TOLERANT_PAIRS,
    )  # fmt: skip


FOR_COMPARISON = [TolerantResp, ReplicatedHttp, ReplicatedGrpc]
TOLERANT_ONE_AT_A_TIME = with_tolerance(1000, "uniform", 1, *FOR_COMPARISON)
TOLERANT_MANY_CLIENTS = with_tolerance(1000, "uniform", 48, *FOR_COMPARISON)
TOLERANT_SKEWED = with_tolerance(1000, "skewed", 48)
TOLERANT_STEADY = LoadWorkload(
    "tolerance-steady", "1000/min, uniform keys, 1,000 checks/s",
    "server-cpu", Load(48, 480, rate=1000), [*TOLERANT, ReplicatedHttp], TOLERANT_PAIRS,
)  # fmt: skip
TOLERANCE_WORKLOADS = [
    TOLERANT_STEADY,
    TOLERANT_ONE_AT_A_TIME,
    TOLERANT_MANY_CLIENTS,
    with_tolerance(1000, "skewed", 1),
    TOLERANT_SKEWED,
    *(with_tolerance(100, keys, clients) for keys in ("uniform", "skewed") for clients in (1, 48)),
]


def with_plans(name: str, title: str, kind: str, clients: int) -> LoadWorkload:
    load = Load(clients, clients, keys=plans.KEYS, limit=plans.WINDOW)
    return WithinLimitsWorkload(
        name, title, kind, load, plans.SYSTEMS, plans.PAIRS, has_counts=True
    )


PLAN_WORKLOADS = [
    with_plans("plans-one-at-a-time", "One check at a time", "latency", 1),
    with_plans("plans-unpipelined", "48 clients, one in flight each", "throughput", 48),
]

SDK_WORKLOADS = [
    LoadWorkload(
        "sdks-one-at-a-time", "One caller", "client-cpu",
        Load(1, 1), sdks.SYSTEMS, sdks.PAIRS,
    ),
    LoadWorkload(
        "sdks-concurrent", "50 callers that share a client", "client-cpu",
        Load(1, 50), sdks.SYSTEMS, sdks.PAIRS,
    ),
    LoadWorkload(
        "middleware-one-at-a-time", "Middleware, with one request in flight", "client-cpu",
        Load(1, 1), sdks.APPLICATIONS, sdks.MIDDLEWARE_PAIRS,
    ),
    LoadWorkload(
        "middleware-concurrent", "Middleware, with 50 requests in flight", "client-cpu",
        Load(50, 50), sdks.APPLICATIONS, sdks.MIDDLEWARE_PAIRS,
    ),
    AdminWorkload("admin-few-keys", 10_000),
    AdminWorkload("admin-many-keys", 1_000_000),
]  # fmt: skip


@dataclass(frozen=True)
class Suite:
    """Workloads that are run together, and share a page of results."""

    title: str
    page: str
    workloads: list
    # The default length of a measurement.
    seconds: float = 2
    has_chart: bool = False


SUITES = {
    "single": Suite("One node, one replica", "single.md", SINGLE_NODE_WORKLOADS, has_chart=True),
    # A QUIC client connects to every node, and those handshakes would distort a shorter run.
    "replicas": Suite("Three nodes on one machine", "replicas.md", REPLICA_WORKLOADS, seconds=4),
    "tolerance": Suite("Three nodes that answer from memory", "tolerance.md", TOLERANCE_WORKLOADS),
    "plans": Suite("Plans on three nodes, with syncs of 2 ms", "plans.md", PLAN_WORKLOADS),
    "sdks": Suite("The SDKs and the admin commands, with one node and one replica", "sdks.md", SDK_WORKLOADS),
}
