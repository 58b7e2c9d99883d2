"""The services that Envoy can call: our nodes, and envoyproxy/ratelimit with Redis.

A check is one call with the descriptors of config/envoy.yaml, and so counts two keys.
"""

import json

from harness import HOST, BenchError, Cluster, connect_tcp, free_ports, run
from systems import Redis, System, ThreeReplicas

# The generator's name for those descriptors.
RECIPE = "envoy-recipe"
ENTRIES = ["remote_address", "api_key"]


class GrpcSystem(System):
    """A system that flood.rs calls, on one connection to each of its `grpc_addresses`."""

    generator = "flood"

    def generate(self, load, seconds):
        options = {
            "protocol": "grpc",
            "addresses": ",".join(self.grpc_addresses),
            "policy": RECIPE,
            "keys": load.keys,
            **({"skewed": 1} if load.is_skewed else {}),
            "rate": load.rate,
            "in_flight": load.in_flight,
            "seconds": seconds,
        }
        command = [*self.programs[self.generator], *(f"{k}={v}" for k, v in options.items())]
        return self.measure(lambda: to_report(json.loads(run(*command, timeout=seconds + 30))))


def to_report(flood):
    """Converts the output of flood.rs to that of the other generators."""
    outcomes = flood["outcomes"]
    allowed = outcomes.get("allowed", 0)
    checks = allowed + outcomes.get("denied", 0)
    not_sent = outcomes.get("not-sent", 0)
    return {
        "checks": checks,
        "checks_per_second": checks / flood["seconds"],
        "allowed": allowed,
        "errors": sum(outcomes.values()) - checks - not_sent,
        "not_sent": not_sent,
        "latency_us": flood["latency_us"],
    }


class ReplicatedGrpc(Cluster, GrpcSystem):
    name = "ratelimitd, Envoy's gRPC, 3 replicas"
    program = "ratelimitd"
    definition = ThreeReplicas.definition
    durability = ThreeReplicas.durability
    transport = "gRPC, plain HTTP/2; two keys in each check, of which two thirds are forwarded"

    def __init__(self, programs, limit):
        super().__init__(programs[self.program].parent, nodes=3, replicas=3, limit=str(limit))
        self.programs = programs
        self.grpc_addresses = self.http_addresses
        self.policy += '\n[[envoy]]\ndomain = "edge"\n'
        for entry in ENTRIES:
            self.policy += f'[[envoy.rule]]\nmatch = [{{ key = "{entry}" }}]\npolicy = "load"\n'

    def warm_up(self, load, seconds):
        super().warm_up(load, seconds)
        # A descriptor that matches no rule would be allowed too, at a fraction of the cost.
        if not self.metrics(self.http_addresses[0])["keys"]:
            raise BenchError("the nodes have counted nothing")


class EnvoyRatelimit(GrpcSystem, Redis):
    """One instance and one Redis server without a replica, which is its cheapest deployment."""

    name = "envoyproxy/ratelimit on one Redis"
    program = "envoy-ratelimit"
    other_programs = ["redis"]
    definition = "fixed window: at most the limit in each minute of the clock"
    durability = "yes: `appendonly yes`, `appendfsync everysec`, but without a replica"
    transport = "gRPC, plain HTTP/2; two keys in each check"

    def start(self):
        super().start()
        self.write_rules()
        self.grpc_addresses = [f"{HOST}:{self.second_port}"]
        http_port, debug_port = free_ports(2)
        settings = {
            "RUNTIME_ROOT": self.directory,
            "RUNTIME_SUBDIRECTORY": "ratelimit",
            "RUNTIME_WATCH_ROOT": "false",
            "REDIS_SOCKET_TYPE": "tcp",
            "REDIS_URL": self.address,
            "GRPC_HOST": HOST,
            "GRPC_PORT": self.second_port,
            "HOST": HOST,
            "PORT": http_port,
            "DEBUG_HOST": HOST,
            "DEBUG_PORT": debug_port,
            "USE_STATSD": "false",
            "DISABLE_STATS": "true",
            "LOG_LEVEL": "warn",
        }
        self.spawn(self.programs[self.program], env={k: str(v) for k, v in settings.items()})
        self.wait_until(lambda: connect_tcp(self.grpc_addresses[0], timeout=5).close() is None)

    def write_rules(self):
        unit = {1: "second", 60: "minute", 3600: "hour"}[self.limit.seconds]
        limit = {"unit": unit, "requests_per_unit": self.limit.permits}
        descriptors = [{"key": entry, "rate_limit": limit} for entry in ENTRIES]
        directory = self.directory / "ratelimit/config"
        directory.mkdir(parents=True)
        # JSON is also YAML.
        (directory / "edge.yaml").write_text(json.dumps({"domain": "edge", "descriptors": descriptors}))

    def warm_up(self, load, seconds):
        super().warm_up(load, seconds)
        if self.count_keys() == 0:
            raise BenchError("envoyproxy/ratelimit has counted nothing")
