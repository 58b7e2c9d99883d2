"""Each SDK with one of our nodes, and its language's usual rate limiting library with Redis.

Each SDK's directory has a load generator for both clients. Its only argument is a JSON object; see
`run_generator`. After each run it prints a line of JSON with `checks`, `allowed`, `seconds`,
`total_latency_seconds` and its own `cpu_seconds`. It exits with an error if a check fails.

Given a `framework` and an `address`, the same program is instead an application behind that client's
middleware. It takes the key from the header X-User. Go's generator sends the requests, as `web`.
"""

import json
import subprocess

from harness import HOST, BenchError, connect_tcp, cpu_seconds, free_ports, run
from systems import Quic, Redis


def client_options(client, urls, limit):
    return {
        "client": client,
        # A Redis client uses only the first.
        "urls": urls,
        # Our nodes have the limit in their policy.
        "permits": limit.permits,
        "window_seconds": limit.seconds,
    }


def run_generator(program, client, urls, load, warm_up_seconds, seconds):
    """Returns the reports of the warm-up and of the measured run."""
    options = client_options(client, urls, load.limit) | {
        # The number of threads, tasks or goroutines, which share one client.
        "in_flight": load.in_flight,
        # Unless this is 0, checks start on a schedule, each in a thread, task or goroutine.
        "rate": load.rate,
        "keys": load.keys,
        "run_seconds": [warm_up_seconds, seconds],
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


class Application:
    """Measures a web application, which `generator` serves with `framework` and `client`."""

    other_programs = ("go",)
    # The system that is the same application without middleware, if this one has some.
    bare = None

    def generate(self, load, seconds):
        address = f"{HOST}:{free_ports(1)[0]}"
        options = client_options(self.client, [self.url], load.limit)
        options |= {"framework": self.framework, "address": address}
        with subprocess.Popen([*self.programs[self.generator], json.dumps(options)]) as application:
            try:
                self.wait_until(lambda: connect_tcp(address, timeout=5).close() is None)
                self.send_requests(application, address, load, seconds)
                return self.measure(lambda: self.send_requests(application, address, load, seconds))
            finally:
                application.kill()

    def send_requests(self, application, address, load, seconds):
        before = cpu_seconds([application.pid])
        _, report = run_generator(self.programs["go"], "web", [f"http://{address}"], load, 0, seconds)
        return report | {
            "checks_per_second": report["checks"] / report["seconds"],
            "client_cpu_ns": (cpu_seconds([application.pid]) - before) * 1e9 / report["checks"],
        }


class Sdk(ClientLibrary, Quic):
    client = "sdk"
    transport = "JSON, plain HTTP"

    @property
    def url(self):
        return f"http://{self.http_addresses[0]}"


class RedisLibrary(ClientLibrary, Redis):
    client = "redis"
    definition = "fixed window: at most the limit until the key expires, a window after its first check"

    @property
    def url(self):
        return f"redis://{self.address}"


class PythonSdk(Sdk):
    name = "Python SDK, threads"
    generator = "python"


class Limits(RedisLibrary):
    name = "limits, threads"
    generator = "python"


class AsyncPythonSdk(PythonSdk):
    name = "Python SDK, asyncio"
    client = "async-sdk"


class AsyncLimits(Limits):
    name = "limits, asyncio"
    client = "async-redis"


class TypeScriptSdk(Sdk):
    name = "TypeScript SDK"
    generator = "typescript"


class RateLimiterFlexible(RedisLibrary):
    name = "rate-limiter-flexible"
    generator = "typescript"


class GoSdk(Sdk):
    name = "Go SDK"
    generator = "go"


class RedisRate(RedisLibrary):
    name = "redis_rate"
    generator = "go"
    definition = "token bucket (GCRA), with a burst of the limit"


def applications(title, sdk, library):
    """Returns a framework's application without middleware, with ours, and with the library."""

    def system(base, name, **fields):
        return type(name, (Application, base), {"name": name, "framework": title.lower(), **fields})

    nothing = dict.fromkeys(["definition", "durability", "transport"], "none")
    bare = system(sdk, f"{title} alone", client="none", **nothing)
    ours = system(sdk, f"{title} with the SDK", bare=bare)
    theirs = system(library, f"{title} with {library.name.partition(',')[0]}", bare=bare)
    return bare, ours, theirs


def with_concurrency_limit(application):
    """Returns an application each of whose requests also takes a permit, and releases it."""

    class WithPermits(application):
        name = f"{application.name} and a concurrency limit"

        def __init__(self, programs, limit):
            super().__init__(programs, limit)
            self.policy = f'limits = ["{limit}", "100 concurrent"]'

    return WithPermits


PAIRS = [
    (PythonSdk, Limits),
    (AsyncPythonSdk, AsyncLimits),
    (TypeScriptSdk, RateLimiterFlexible),
    (GoSdk, RedisRate),
]
SYSTEMS = [system for pair in PAIRS for system in pair]

FRAMEWORKS = [
    applications("Starlette", PythonSdk, Limits),
    applications("Express", TypeScriptSdk, RateLimiterFlexible),
    applications("Fastify", TypeScriptSdk, RateLimiterFlexible),
    applications("net/http", GoSdk, RedisRate),
]
MIDDLEWARE_PAIRS = [(ours, theirs) for _, ours, theirs in FRAMEWORKS]
APPLICATIONS = [system for framework in FRAMEWORKS for system in framework]
APPLICATIONS.append(with_concurrency_limit(MIDDLEWARE_PAIRS[-1][0]))
