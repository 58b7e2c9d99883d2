"""Generates load for `tools/bench sdks`, through this SDK or through redis-py.

benches/compare/sdks.py describes the argument and the output.
"""

import asyncio
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import redis
import redis.asyncio

from distributed_rate_limiter import AsyncClient, Client


@dataclass(frozen=True)
class Options:
    client: str
    url: str
    in_flight: int
    keys: int
    run_seconds: list[float]
    increx_arguments: list[str]


class Run:
    def __init__(self, key_count: int, seconds: float) -> None:
        self.key_count = key_count
        self.started = time.monotonic()
        self.deadline = self.started + seconds
        self.cpu_before = time.process_time()

    def random_keys(self) -> Iterator[str]:
        while time.monotonic() < self.deadline:
            yield f"key-{random.randrange(self.key_count)}"

    def report(self, outcomes_by_caller: list[list[bool]]) -> None:
        report = {
            "checks": sum(len(outcomes) for outcomes in outcomes_by_caller),
            "allowed": sum(sum(outcomes) for outcomes in outcomes_by_caller),
            "seconds": time.monotonic() - self.started,
            "cpu_seconds": time.process_time() - self.cpu_before,
        }
        print(json.dumps(report))


def run_threads(options: Options, check: Callable[[str], bool]) -> None:
    def caller(run: Run) -> list[bool]:
        return [check(key) for key in run.random_keys()]

    with ThreadPoolExecutor(options.in_flight) as pool:
        for seconds in options.run_seconds:
            run = Run(options.keys, seconds)
            run.report(list(pool.map(caller, [run] * options.in_flight)))


async def run_tasks(options: Options, check: Callable[[str], Awaitable[bool]]) -> None:
    async def caller(run: Run) -> list[bool]:
        return [await check(key) for key in run.random_keys()]

    for seconds in options.run_seconds:
        run = Run(options.keys, seconds)
        run.report(await asyncio.gather(*(caller(run) for _ in range(options.in_flight))))


def measure_sdk(options: Options) -> None:
    with Client(options.url) as client:
        run_threads(options, lambda key: client.check("load", key).allowed)


async def measure_async_sdk(options: Options) -> None:
    async def check(key: str) -> bool:
        decision = await client.check("load", key)
        return decision.allowed

    async with AsyncClient(options.url) as client:
        await run_tasks(options, check)


def measure_redis(options: Options) -> None:
    client: Any = redis.Redis.from_url(options.url)

    def check(key: str) -> bool:
        _, increment = client.execute_command("INCREX", key, *options.increx_arguments)
        return bool(increment)

    with client:
        run_threads(options, check)


async def measure_async_redis(options: Options) -> None:
    client: Any = redis.asyncio.Redis.from_url(options.url)

    async def check(key: str) -> bool:
        _, increment = await client.execute_command("INCREX", key, *options.increx_arguments)
        return bool(increment)

    async with client:
        await run_tasks(options, check)


def main() -> None:
    options = Options(**json.loads(sys.argv[1]))
    match options.client:
        case "sdk":
            measure_sdk(options)
        case "async-sdk":
            asyncio.run(measure_async_sdk(options))
        case "redis":
            measure_redis(options)
        case "async-redis":
            asyncio.run(measure_async_redis(options))
        case unknown:
            sys.exit(f"unknown client {unknown!r}")


if __name__ == "__main__":
    main()
