"""What is measured, and on which systems."""

import signal
from collections.abc import Callable
from dataclasses import dataclass

import accuracy
import failover
from systems import (
    Gubernator, Increx, Leases, Limit, Load, LuaCounter, LuaLog, OneReplica, Quic, RedisPort,
    ThreeReplicas, ThrottleCrab,
)  # fmt: skip


@dataclass(frozen=True)
class LoadWorkload:
    name: str
    title: str
    # "throughput" or "latency"
    kind: str
    load: Load
    systems: list

    def measure(self, system, programs, seconds):
        with system(programs, self.load.limit) as server:
            server.generate(self.load, seconds / 4)  # Warm up.
            return server.generate(self.load, seconds)


@dataclass(frozen=True)
class AccuracyWorkload:
    name: str
    title: str
    limit: Limit
    scenario: Callable
    kind = "accuracy"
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
    systems = [ThreeReplicas]

    def measure(self, system, programs, _seconds):
        with system(programs, Limit(1_000_000, 60)) as cluster:
            return failover.measure(cluster, self.fault)


SINGLE_NODES = [Quic, RedisPort, Increx, ThrottleCrab, Gubernator]
WITH_LUA = [Quic, RedisPort, Increx, LuaCounter, ThrottleCrab, Gubernator]

WORKLOADS = [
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
        [Leases, Quic, Increx, ThrottleCrab, Gubernator],
    ),
    LoadWorkload(
        "replicas", "Three nodes on one machine, 17 clients, 800 in flight", "throughput",
        Load(17, 800), [OneReplica, ThreeReplicas],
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
    FailoverWorkload("failover-kill", "kill -9 of one of three nodes", signal.SIGKILL),
    FailoverWorkload("failover-pause", "SIGSTOP of one of three nodes", signal.SIGSTOP),
]  # fmt: skip
