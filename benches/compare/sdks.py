"""Each SDK with one of our nodes, and its language's usual Redis client with Redis.

Each SDK's directory has a load generator for both clients. Its only argument is a JSON object; see
`run_generator`. After each run it prints a line of JSON with `checks`, `allowed`, `seconds`,
`total_latency_seconds` and its own `cpu_seconds`. It exits with an error if a check fails.
"""

import json

from harness import BenchError, run
from systems import Increx, Quic


def run_generator(program, client, urls, load, warm_up_seconds, seconds):
    """Returns the reports of the warm-up and of the measured run."""
    options = {
        "client": client,
        # A Redis client uses only the first.
        "urls": urls,
        # The number of threads, tasks or goroutines, which share one client.
        "in_flight": load.in_flight,
        # Unless this is 0, checks start on a schedule, each in a thread, task or goroutine.
        "rate": load.rate,
        "keys": load.keys,
        "run_seconds": [warm_up_seconds, seconds],
        "increx_arguments": Increx.arguments(load.limit),
    }
    output = run(*program, json.dumps(options), timeout=warm_up_seconds + seconds + 60)
    warm_up, measured = map(json.loads, output.splitlines())
    if not measured["checks"]:
        raise BenchError("no check was decided")
    return warm_up, measured


class ClientLibrary:
    """Drives the server at `url` through the library that `generator` knows as `client`."""

    def warm_up(self, _load, _seconds):
        """Leaves it to `generate`, since a new process would start with a cold JIT compiler."""

    def generate(self, load, seconds):
        program = self.programs[self.generator]

        def run_twice():
            warm_up, measured = run_generator(program, self.client, [self.url], load, seconds, seconds)
            return {
                # The server's CPU time covers both runs, so these must too.
                "checks": warm_up["checks"] + measured["checks"],
                "allowed": warm_up["allowed"] + measured["allowed"],
                "checks_per_second": measured["checks"] / measured["seconds"],
                "client_cpu_ns": measured["cpu_seconds"] * 1e9 / measured["checks"],
            }

        return self.measure(run_twice)


class Sdk(ClientLibrary, Quic):
    client = "sdk"
    transport = "JSON, plain HTTP"

    @property
    def url(self):
        return f"http://{self.http_addresses[0]}"


class RedisClient(ClientLibrary, Increx):
    client = "redis"

    @property
    def url(self):
        return f"redis://{self.address}"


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
