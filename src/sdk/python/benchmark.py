"""Generates load for `tools/bench`, through this SDK or through `limits` on Redis.

benches/compare/sdks.py describes the argument and the output.
"""

import asyncio
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

import limits
import limits.aio
import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from distributed_rate_limiter import AsyncClient, Client, Rule, asgi


@dataclass(frozen=True)
class Options:
    client: str
    urls: list[str]
    permits: int
    window_seconds: int
    in_flight: int = 0
    rate: int = 0
    keys: int = 0
    run_seconds: Sequence[float] = ()
    framework: str = ""
    address: str = ""

    def limit(self) -> limits.RateLimitItem:
        return limits.RateLimitItemPerSecond(self.permits, self.window_seconds)


class Run:
    def __init__(self, options: Options, seconds: float) -> None:
        self.options = options
        self.seconds = seconds
        self.started = time.monotonic()
        self.cpu_before = time.process_time()
        # Unlike adding to a counter, appending is safe without a lock.
        self.outcomes: list[bool] = []
        self.latencies: list[float] = []

    def is_over(self) -> bool:
        return time.monotonic() - self.started >= self.seconds

    def pauses(self) -> Iterator[float]:
        """Yields the time until each check of an open loop is due."""
        for index in range(round(self.seconds * self.options.rate)):
            due = self.started + index / self.options.rate
            yield max(0, due - time.monotonic())

    def random_key(self) -> str:
        return f"key-{random.randrange(self.options.keys)}"

    def record(self, sent: float, allowed: bool) -> None:
        self.outcomes.append(allowed)
        self.latencies.append(time.monotonic() - sent)

    def report(self) -> None:
        report = {
            "seconds": time.monotonic() - self.started,
            "cpu_seconds": time.process_time() - self.cpu_before,
            "checks": len(self.outcomes),
            "allowed": sum(self.outcomes),
            "total_latency_seconds": sum(self.latencies),
        }
        print(json.dumps(report))


def run_threads(options: Options, check: Callable[[str], bool]) -> None:
    def check_once(run: Run, sent: float) -> None:
        run.record(sent, check(run.random_key()))

    def check_repeatedly(run: Run) -> None:
        while not run.is_over():
            check_once(run, time.monotonic())

    with ThreadPoolExecutor(options.in_flight) as pool:
        for seconds in options.run_seconds:
            run = Run(options, seconds)
            if options.rate:
                calls = []
                for pause in run.pauses():
                    time.sleep(pause)
                    # Waiting for a free thread counts as latency.
                    calls.append(pool.submit(check_once, run, time.monotonic()))
            else:
                calls = [pool.submit(check_repeatedly, run) for _ in range(options.in_flight)]
            for call in calls:
                call.result()
            run.report()


async def run_tasks(options: Options, check: Callable[[str], Awaitable[bool]]) -> None:
    async def check_once(run: Run) -> None:
        sent = time.monotonic()
        run.record(sent, await check(run.random_key()))

    async def check_repeatedly(run: Run) -> None:
        while not run.is_over():
            await check_once(run)

    for seconds in options.run_seconds:
        run = Run(options, seconds)
        async with asyncio.TaskGroup() as tasks:
            if options.rate:
                for pause in run.pauses():
                    await asyncio.sleep(pause)
                    tasks.create_task(check_once(run))
            else:
                for _ in range(options.in_flight):
                    tasks.create_task(check_repeatedly(run))
        run.report()


def measure_sdk(options: Options) -> None:
    with Client(options.urls) as client:
        run_threads(options, lambda key: client.check("load", key).allowed)


async def measure_async_sdk(options: Options) -> None:
    async def check(key: str) -> bool:
        decision = await client.check("load", key)
        return decision.allowed

    async with AsyncClient(options.urls) as client:
        await run_tasks(options, check)


def measure_redis(options: Options) -> None:
    limiter = limits.strategies.FixedWindowRateLimiter(limits.storage.RedisStorage(options.urls[0]))
    run_threads(options, partial(limiter.hit, options.limit()))


def connect_async_redis(options: Options) -> Callable[[str], Awaitable[bool]]:
    storage = limits.aio.storage.RedisStorage(f"async+{options.urls[0]}", implementation="redispy")
    return partial(limits.aio.strategies.FixedWindowRateLimiter(storage).hit, options.limit())


def key_of(scope: asgi.Scope) -> str:
    return str(dict(scope["headers"])[b"x-user"].decode())


def limit_with_redis(app: asgi.App, options: Options) -> asgi.App:
    hit = connect_async_redis(options)

    async def limited(scope: asgi.Scope, receive: asgi.Receive, send: asgi.Send) -> None:
        respond = app if await hit(key_of(scope)) else PlainTextResponse(status_code=429)
        await respond(scope, receive, send)

    return limited


def serve(options: Options) -> None:
    async def home(_request: Request) -> PlainTextResponse:
        return PlainTextResponse("ok")

    app: asgi.App = Starlette(routes=[Route("/", home)])
    if options.client == "sdk":
        app = asgi.RateLimitMiddleware(app, AsyncClient(options.urls), [Rule("load", key=key_of)])
    elif options.client == "redis":
        app = limit_with_redis(app, options)
    host, port = options.address.split(":")
    uvicorn.run(app, host=host, port=int(port), lifespan="off", log_level="warning")


def main() -> None:
    options = Options(**json.loads(sys.argv[1]))
    if options.framework:
        return serve(options)
    match options.client:
        case "sdk":
            measure_sdk(options)
        case "async-sdk":
            asyncio.run(measure_async_sdk(options))
        case "redis":
            measure_redis(options)
        case "async-redis":
            asyncio.run(run_tasks(options, connect_async_redis(options)))
        case unknown:
            sys.exit(f"unknown client {unknown!r}")


if __name__ == "__main__":
    main()
