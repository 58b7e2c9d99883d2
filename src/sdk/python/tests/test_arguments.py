"""Mistakes that a type checker would find are errors without one too."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from support import Cluster, Connect

from distributed_rate_limiter import AsyncClient, Client, Rule, asgi, wsgi
from distributed_rate_limiter.fastapi import RateLimit


async def never(_: object) -> bool:
    return False


CALLS: list[tuple[str, Callable[[Any], object]]] = [
    ("positional", lambda client: client.check("api", "k", 5)),
    ("positional", lambda client: client.block("api", "k", 60)),
    ("costs", lambda client: client.check("api", "k", costs=5)),
    ("policy", lambda client: client.check(None, "k")),
    ("each check", lambda client: client.check_all(("ip", "me"))),
    ("each check", lambda client: client.reserve_all([{"policy": "api", "key": "k"}])),
    ("key", lambda client: client.reset("api", None)),
    ("literal", lambda client: client.reset("api", "k*", literal="false")),
    ("expires_in", lambda client: client.block("api", "mistake", expires_in=True)),
    ("layer", lambda client: client.delete_override("api", "k", layer=None)),
    ("duration", lambda client: client.pause("upstream", "k", timedelta(seconds=1))),
    ("max_wait", lambda client: client.wait("load", "k", max_wait=True)),
    ("ttl", lambda client: client.reserve("load", "k", ttl=True)),
    ("max_hold", lambda client: client.reserve("load", "k", max_hold=True)),
    ("on_renewal_error", lambda client: client.reserve("load", "k", on_renewal_error=never)),
]


@pytest.mark.parametrize(("name", "call"), CALLS)
def test_a_call_names_its_wrong_argument(
    connect: Connect, cluster: Cluster, name: str, call: Callable[[Any], object]
) -> None:
    with pytest.raises(TypeError, match=name):
        call(connect(cluster.endpoints, token=cluster.admin_token))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("timeout_ms", 5),
        ("timeout", "5"),
        ("token", b"secret"),
        ("tls", True),
        ("on_outcome", "log"),
        ("denial_cache_size", "10"),
    ],
)
def test_a_client_names_its_wrong_option(name: str, value: Any) -> None:
    with pytest.raises(TypeError, match=name) as raised:
        Client("http://node", **{name: value})
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("name", "value"),
    [("key", "x-user"), ("key", never), ("cost", "5"), ("limit", 100), ("skip", never)],
)
def test_a_rule_names_its_wrong_option(name: str, value: Any) -> None:
    with pytest.raises(TypeError, match=name):
        Rule("api", **{name: value})


def test_middleware_is_refused_if_it_cannot_limit() -> None:
    rule = Rule("api")
    client = AsyncClient("http://node")
    mistakes: list[tuple[str, Any, list[object]]] = [
        ("client", RateLimit, [rule]),
        ("at least one", RateLimit, [client]),
        ("each rule", RateLimit, [client, [rule]]),
        ("an AsyncClient", asgi.RateLimitMiddleware, [None, Client("http://node"), [rule]]),
        ("a Client", wsgi.RateLimitMiddleware, [None, client, [rule]]),
        ("on_rejected", asgi.RateLimitMiddleware, [None, client, [rule], never]),
    ]
    for message, middleware, arguments in mistakes:
        with pytest.raises(TypeError, match=message):
            middleware(*arguments)
