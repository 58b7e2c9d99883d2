"""The `limits` package, blocking and with asyncio."""

import asyncio
import inspect
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import limits
import pytest
import redis
from hosts import FULL_KEY, HOUR, Answer, Case, Scenario, Store, Stores, members, parameters
from limits.errors import ConfigurationError, StorageError
from limits.strategies import STRATEGIES
from redis.backoff import NoBackoff
from redis.retry import Retry
from support import TIMEOUT, eventually

from distributed_rate_limiter.limits import RateLimiterStorage
from distributed_rate_limiter.limits._hit import _log_refused_refund

FIVE = limits.parse("5/hour")
CONNECTION_OPTIONS: dict[str, Any] = {
    "client_name": "shop",
    "decode_responses": True,
    "health_check_interval": 30,
    "max_connections": 10,
    "retry": Retry(NoBackoff(), 1),
    "retry_on_error": [],
    "retry_on_timeout": True,
    "socket_connect_timeout": TIMEOUT,
}


class Awaited:
    """Runs each method of an asyncio strategy or storage to completion."""

    def __init__(self, target: object, runner: asyncio.Runner) -> None:
        self._target = target
        self._runner = runner

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._target, name)
        if not inspect.ismethod(attribute):
            return Awaited(attribute, self._runner)
        return lambda *args, **kwargs: self._runner.run(attribute(*args, **kwargs))


def blocking(store: Store, strategy: str = "fixed-window", **options: Any) -> Any:
    storage: Any = limits.storage.storage_from_string(store.uri, **store.options | options)
    store.cleanup.callback(storage.storage.close)
    return STRATEGIES[strategy](storage)


def asynchronous(store: Store, strategy: str, **options: Any) -> Any:
    options = store.options | options | {"implementation": "redispy"}
    storage: Any = limits.storage.storage_from_string(f"async+{store.uri}", **options)
    runner = store.cleanup.enter_context(asyncio.Runner())
    client = storage.storage if store.is_ours else storage.bridge.storage
    store.cleanup.callback(lambda: runner.run(client.aclose()))
    strategies: Any = limits.aio.strategies.STRATEGIES
    return Awaited(strategies[strategy](storage), runner)


def everywhere(steps: Callable[[Any], list[Answer]], **options: Any) -> Scenario:
    """Runs `steps` with each strategy, blocking and with asyncio."""

    def scenario(store: Store) -> list[Answer]:
        answers = []
        for create in (blocking, asynchronous):
            for strategy in STRATEGIES:
                prefix = f"{store.prefix}-{create.__name__}-{strategy}"
                answers += steps(create(store, strategy, key_prefix=prefix, **options))
        return answers

    return scenario


def spend(limiter: Any, *costs: int, item: limits.RateLimitItem = FIVE) -> list[Answer]:
    answers = []
    for cost in costs:
        answers.append(Answer(limiter.test(item, "alice", cost=cost)))
        admitted = limiter.hit(item, "alice", cost=cost)
        answers.append(Answer(admitted, limiter.get_window_stats(item, "alice").remaining))
    return answers


def costs(*amounts: int, item: limits.RateLimitItem = FIVE) -> Scenario:
    return everywhere(lambda limiter: spend(limiter, *amounts, item=item))


def clear(limiter: Any) -> list[Answer]:
    answers = spend(limiter, 5, 1)
    limiter.clear(FIVE, "alice")
    return answers + spend(limiter, 5)


def reset(limiter: Any) -> list[Answer]:
    limiter.hit(FIVE, "alice", cost=5)
    with suppress(NotImplementedError):
        limiter.storage.reset()
    return spend(limiter, 1)


def namespaces(limiter: Any) -> list[Answer]:
    items = [limits.RateLimitItemPerDay(1, 2, namespace) for namespace in "aab"]
    return [Answer(limiter.hit(item, b"user", 42)) for item in items]


def outage(limiter: Any) -> list[Answer]:
    with pytest.raises(StorageError):
        limiter.hit(FIVE, "alice")
    return [Answer(limiter.storage.check())]


def with_options(store: Store, **options: Any) -> list[Answer]:
    return spend(blocking(store, **options), 5, 1)


def with_pool(store: Store) -> list[Answer]:
    blocking(store, connection_pool=redis.ConnectionPool())
    return []


CASES = [
    Case(
        "uri implementation key_prefix socket_timeout hit test get_window_stats incr get "
        "get_expiry acquire_entry get_moving_window acquire_sliding_window_entry "
        "get_sliding_window fixed-window moving-window sliding-window-counter",
        costs(1, 3, 1, 1),
    ),
    Case("cost", costs(0, 3, 3, 1)),
    Case("cost", costs(6, 1)),
    Case("cost", costs(5, 0), FULL_KEY),
    Case("cost", costs(4, -2, 3), "A negative cost is denied, and gives no permits back."),
    Case("amount", costs(1, item=limits.parse("0/hour"))),
    Case("multiples namespace", everywhere(namespaces)),
    Case(
        "multiples",
        costs(1, item=limits.parse("5/2 years")),
        "If the window exceeds 366 days, every request is denied, and `invalid-limit` is logged.",
    ),
    Case("clear clear_sliding_window", everywhere(clear)),
    Case("reset", everywhere(reset), "The method raises `NotImplementedError`."),
    Case("check", everywhere(lambda limiter: [Answer(limiter.storage.check())])),
    Case(
        "wrap_exceptions base_exceptions",
        lambda store: everywhere(outage, wrap_exceptions=True)(store.unreachable()),
    ),
    Case(" ".join(CONNECTION_OPTIONS), partial(with_options, **CONNECTION_OPTIONS)),
    Case("connection_pool", with_pool, "The client manages its own connections."),
    Case("db", partial(with_options, db=1), "Use `key_prefix` to keep applications apart."),
]


def test_every_option_against_redis(stores: Stores) -> None:
    options = {*STRATEGIES, *limits.aio.strategies.STRATEGIES} | parameters(limits.RateLimitItem)
    packages: list[Any] = [limits, limits.aio]
    for package in packages:
        options |= parameters(package.storage.RedisStorage.__init__)
        options |= members(
            package.strategies.RateLimiter,
            package.storage.Storage,
            package.storage.MovingWindowSupport,
            package.storage.SlidingWindowCounterSupport,
        )
    stores.check_table("limits", CASES, options)


@pytest.mark.parametrize("permits", [1, 1000])
def test_a_reset_is_at_most_one_window_away(store: Store, permits: int) -> None:
    item = limits.RateLimitItemPerHour(permits)

    def steps(limiter: Any) -> list[Answer]:
        before = time.time()
        limiter.hit(item, "alice")
        reset_time = limiter.get_window_stats(item, "alice").reset_time
        assert before + HOUR - 1 < reset_time <= time.time() + HOUR
        return []

    everywhere(steps)(store)


def test_a_cost_that_does_not_fit_postpones_the_reset(store: Store) -> None:
    limiter = blocking(store)
    item = limits.parse("5/minute")
    limiter.hit(item, "alice", cost=3)
    time.sleep(0.3)
    before = time.time()
    limiter.hit(item, "alice", cost=3)
    assert limiter.get_window_stats(item, "alice").reset_time > before + 59.9


def test_retrying_a_cost_that_does_not_fit_succeeds_in_the_end(store: Store) -> None:
    limiter = blocking(store)
    item = limits.parse("5/second")
    for _ in range(3):
        limiter.hit(item, "alice")
        time.sleep(0.1)  # So that the permits come back one at a time.
    eventually(lambda: limiter.hit(item, "alice", cost=4))


@pytest.mark.parametrize("mode", ["allow", "deny"])
def test_on_unavailable_decides_in_an_outage(store: Store, mode: str) -> None:
    limiter = blocking(store.unreachable(), on_unavailable=mode)
    assert limiter.hit(FIVE, "alice") == limiter.test(FIVE, "alice") == (mode == "allow")
    assert not limiter.hit(FIVE, "alice", cost=6)


def test_the_addresses_of_an_ipv6_network_are_one_client(store: Store) -> None:
    limiter = blocking(store)
    answers = [limiter.hit(FIVE, f"2001:db8::{host}", "/login") for host in range(6)]
    assert answers == [True] * 5 + [False]
    assert limiter.hit(FIVE, "2001:db8:0:1::1", "/login")
    assert all(limiter.hit(FIVE, f"42::{user}") for user in range(6))


def test_a_bare_uri_reads_the_environment(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RATELIMIT_ENDPOINTS", store.uri.replace("drl", "http"))
    store.uri = "drl://"
    assert blocking(store).hit(FIVE, "alice")


@pytest.mark.parametrize("uri", ["drl://a:1/2", "drl://a:1?db=2", "drl://token@a:1", "drls://"])
def test_no_part_of_a_uri_is_ignored(uri: str) -> None:
    with pytest.raises(ConfigurationError):
        limits.storage.storage_from_string(uri)


def test_a_refund_by_a_negative_cost_warns_once(
    store: Store, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    _log_refused_refund.cache_clear()
    storage = RateLimiterStorage(store.uri, **store.options)
    store.cleanup.callback(storage.storage.close)
    for cost in (-1, -2):
        assert not STRATEGIES["moving-window"](storage).hit(FIVE, key, cost=cost)
    assert sum("refunded nothing" in line for line in caplog.messages) == 1
