"""Each SDK with one of our nodes, and its language's usual Redis client with Redis.

Each SDK's directory has a load generator for both clients. Its only argument is a JSON object; see
`ClientLibrary.generate`. After each run it prints a line of JSON with `checks`, `allowed`,
`seconds` and its own `cpu_seconds`. It exits with an error if a check fails.
"""

import json

from harness import HOST, BenchError, free_ports, run
from systems import Increx, Quic


class ClientLibrary:
    """Drives the server at `url` through the library that `generator` knows as `client`."""

    def warm_up(self, _load, _seconds):
        """Leaves it to `generate`, since a new process would start with a cold JIT compiler."""

    def generate(self, load, seconds):
        options = {
            "client": self.client,
            "url": self.url,
            # The number of threads, tasks or goroutines, which share one client.
            "in_flight": load.in_flight,
            "keys": load.keys,
            # The first run warms up.
            "run_seconds": [seconds, seconds],
            "increx_arguments": Increx.arguments(load.limit),
        }
        command = [*self.programs[self.generator], json.dumps(options)]

        def run_generator():
            output = run(*command, timeout=2 * seconds + 60)
            warm_up, measured = map(json.loads, output.splitlines())
            if not measured["checks"]:
                raise BenchError("no check was decided")
            return {
                # The server's CPU time covers both runs, so these must too.
                "checks": warm_up["checks"] + measured["checks"],
                "allowed": warm_up["allowed"] + measured["allowed"],
                "checks_per_second": measured["checks"] / measured["seconds"],
                "client_cpu_ns": measured["cpu_seconds"] * 1e9 / measured["checks"],
            }

        return self.measure(run_generator)


class Sdk(ClientLibrary, Quic):
    client = "sdk"
    transport = "JSON, plain HTTP"

    def start(self):
        address = f"{HOST}:{free_ports(1)[0]}"
        self.url = f"http://{address}"
        self.options = ("--http", address)
        super().start()


class RedisClient(ClientLibrary, Increx):
    client = "redis"

    @property
    def url(self):
        return f"redis://{HOST}:{self.port}"


class PythonSdk(Sdk):
    name = "Python SDK, threads"
    generator = "python"


class RedisPy(RedisClient):
    name = "redis-py, threads"
    generator = "python"


class AsyncPythonSdk(PythonSdk):
    name = "Python SDK, asyncio"
    client = "async-sdk"


class AsyncRedisPy(RedisPy):
    name = "redis-py, asyncio"
    client = "async-redis"


class TypeScriptSdk(Sdk):
    name = "TypeScript SDK"
    generator = "typescript"


class IoRedis(RedisClient):
    name = "ioredis"
    generator = "typescript"


class GoSdk(Sdk):
    name = "Go SDK"
    generator = "go"


class GoRedis(RedisClient):
    name = "go-redis"
    generator = "go"


PAIRS = [
    (PythonSdk, RedisPy),
    (AsyncPythonSdk, AsyncRedisPy),
    (TypeScriptSdk, IoRedis),
    (GoSdk, GoRedis),
]
SYSTEMS = [system for pair in PAIRS for system in pair]
