"""Measures client CPU per check, beside redis-py running a Lua limiter.

Usage: benchmark.py NODE_URL REDIS_URL. The node needs the policies in tests/sdk/limits.toml.
"""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

import redis
import redis.asyncio

from distributed_rate_limiter import AsyncClient, Client

CHECKS = 4000
SCRIPT = """
local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return {count, redis.call('PTTL', KEYS[1])}
"""


def report(name: str, in_flight: int, started: float) -> None:
    micros = (time.process_time() - started) / CHECKS * 1e6
    print(f"{name:14} {in_flight:3} in flight {micros:5.0f} µs per check")


def measure(name: str, check: Callable[[str], object]) -> None:
    def work(count: int) -> None:
        for index in range(count):
            check(f"key-{index}")

    for in_flight in (1, 100):
        with ThreadPoolExecutor(in_flight) as pool:
            list(pool.map(work, [5] * in_flight))
            started = time.process_time()
            list(pool.map(work, [CHECKS // in_flight] * in_flight))
            report(name, in_flight, started)


async def measure_async(name: str, check: Callable[[str], Awaitable[object]]) -> None:
    async def work(count: int) -> None:
        for index in range(count):
            await check(f"key-{index}")

    for in_flight in (1, 100):
        await asyncio.gather(*(work(5) for _ in range(in_flight)))
        started = time.process_time()
        await asyncio.gather(*(work(CHECKS // in_flight) for _ in range(in_flight)))
        report(name, in_flight, started)


async def main(node_url: str, redis_url: str) -> None:
    with Client(node_url) as client, redis.Redis.from_url(redis_url) as store:
        script = store.register_script(SCRIPT)
        measure("Client", lambda key: client.check("load", key))
        measure("redis", lambda key: script([key], [60_000]))
    async with AsyncClient(node_url) as limiter, redis.asyncio.Redis.from_url(redis_url) as pool:
        async_script = pool.register_script(SCRIPT)
        await measure_async("AsyncClient", lambda key: limiter.check("load", key))
        await measure_async("redis.asyncio", lambda key: async_script([key], [60_000]))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
