"""slowapi. Requests alternate between two instances of each application."""

import asyncio
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import cycle
from typing import Any, NamedTuple

from hosts import (
    FULL_KEY,
    HOSTILE_COSTS,
    HOSTILE_KEYS,
    NO_RESET,
    NOT_SWALLOWED,
    Answer,
    Case,
    Scenario,
    Store,
    Stores,
    http_answer,
    members,
    parameters,
)
from limits.strategies import STRATEGIES
from slowapi import Limiter, _rate_limit_exceeded_handler
from slowapi.errors import RateLimitExceeded
from slowapi.middleware import SlowAPIASGIMiddleware, SlowAPIMiddleware
from starlette.applications import Starlette
from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.responses import Response

TWO = "2/hour"


class Call(NamedTuple):
    path: str = "/a"
    method: str = "GET"
    user: str = "alice"
    cost: Any = 1


TRAFFIC = [*[Call()] * 3, Call(method="POST"), Call(user="bob"), Call("/b")]
COSTLY = [Call(cost=cost) for cost in (1, 2, 1, 3)]
HOSTILE = [Call(user=key) for key in HOSTILE_KEYS * 3] + [Call(cost=c) for c in HOSTILE_COSTS]


def cost(request: Request) -> Any:
    return request["call"].cost


class App:
    """Serves every path with one view. `decorate` returns its decorator."""

    def __init__(
        self,
        store: Store,
        decorate: Callable[[Limiter], Any] | None = None,
        middleware: Any = SlowAPIASGIMiddleware,
        **options: Any,
    ) -> None:
        self.limiter = Limiter(
            lambda request: request["call"].user,
            storage_uri=store.uri,
            storage_options=store.options,
            **options,
        )
        storage: Any = self.limiter.limiter.storage
        store.cleanup.callback(storage.storage.close)

        async def view(request: Request) -> Response:
            request.scope["served"].append(True)
            return Response("hello")

        handlers: Any = {RateLimitExceeded: _rate_limit_exceeded_handler}
        self.app = Starlette(exception_handlers=handlers)
        self.app.state.limiter = self.limiter
        self.app.add_middleware(middleware)
        decorated = decorate(self.limiter)(view) if decorate else view
        self.app.add_route("/{name}", decorated, methods=["GET", "POST"])

    def send(self, call: Call) -> Answer:
        scope: Any = {"type": "http", "path": call.path, "method": call.method, "headers": []}
        scope |= {"call": call, "served": []}
        messages = []

        async def send(message: Any) -> None:
            messages.append(message)

        with suppress(Exception):  # Starlette answers 500, and raises the error again.
            asyncio.run(self.app(scope, asyncio.Queue[Any]().get, send))
        start, body, *_ = messages
        answer = http_answer(start["status"], Headers(raw=start["headers"]).items(), body["body"])
        # After swallowing an error, slowapi runs the view and may then still answer 500.
        return Answer(bool(scope["served"]), answer.details)


def app(traffic: Sequence[Call] = TRAFFIC, **options: Any) -> Scenario:
    def scenario(store: Store) -> list[Answer]:
        workers = cycle([App(store, **options), App(store, **options)])
        answers = [next(workers).send(call) for call in traffic]
        assert answers[0].admitted, answers[0]
        return answers

    return scenario


def limit(value: Any = TWO, **options: Any) -> Callable[[Limiter], Any]:
    return lambda limiter: limiter.limit(value, **options)


def limiter_case(**options: Any) -> Case:
    return Case(" ".join(options), app(**{"default_limits": [TWO], **options}))


def route_case(**options: Any) -> Case:
    return Case(" ".join(options), app(decorate=limit(**options), default_limits=["1/hour"]))


def outage_case(**options: Any) -> Case:
    scenario = app([Call()] * 6, decorate=limit(), **options)
    return Case(" ".join(options), lambda store: scenario(store.unreachable()))


def config_file(store: Store) -> list[Answer]:
    with tempfile.NamedTemporaryFile("w") as file:
        print(f"RATELIMIT_DEFAULT={TWO}", file=file, flush=True)
        return app(config_filename=file.name)(store)


def reset(store: Store) -> list[Answer]:
    worker = App(store, limit("1/hour"))
    first = worker.send(Call())
    worker.limiter.reset()
    return [first, worker.send(Call())]


CASES = [
    Case("storage_uri storage_options limiter limit limit_value", app(decorate=limit())),
    Case("limit_value", app(decorate=limit(lambda key: "0/hour" if key == "bob" else TWO))),
    Case("shared_limit scope", app(decorate=lambda limiter: limiter.shared_limit(TWO, "both"))),
    Case("exempt", app(decorate=lambda limiter: limiter.exempt, default_limits=[TWO])),
    Case("SlowAPIASGIMiddleware", app(default_limits=[TWO])),
    Case("SlowAPIMiddleware", app(default_limits=[TWO], middleware=SlowAPIMiddleware)),
    Case("config_filename", config_file),
    limiter_case(default_limits=[lambda: TWO]),
    limiter_case(application_limits=["3/hour"]),
    limiter_case(auto_check=False),
    limiter_case(enabled=False),
    limiter_case(key_prefix="shop"),
    limiter_case(key_style="endpoint"),
    limiter_case(headers_enabled=True, retry_after="http-date"),
    *(limiter_case(strategy=name, headers_enabled=True) for name in STRATEGIES),
    route_case(key_func=lambda: "everyone"),
    route_case(per_method=True),
    route_case(methods=["GET"]),
    route_case(error_message=lambda: "later"),
    route_case(exempt_when=lambda request: request.method == "POST"),
    route_case(override_defaults=False),
    route_case(cost=2),
    *(Case("cost", app(COSTLY, decorate=limit(cost=cost), strategy=name)) for name in STRATEGIES),
    Case("cost", app([Call(cost=2), Call(cost=0)], decorate=limit(cost=cost)), FULL_KEY),
    outage_case(swallow_errors=True),
    outage_case(in_memory_fallback=["1/hour"]),
    outage_case(in_memory_fallback_enabled=True),
    Case(
        "swallow_errors",
        app(HOSTILE, decorate=limit(cost=cost), swallow_errors=True),
        NOT_SWALLOWED,
    ),
    Case(
        "in_memory_fallback in_memory_fallback_enabled",
        app(HOSTILE, decorate=limit(cost=cost), in_memory_fallback=["100/hour"]),
        NOT_SWALLOWED,
    ),
    Case("reset", reset, NO_RESET),
]


def test_every_option_against_redis(stores: Stores) -> None:
    options = parameters(Limiter, Limiter.limit, Limiter.shared_limit) | members(Limiter)
    internal = {"get_app_config", "slowapi_startup"}
    stores.check_table("slowapi", CASES, options - internal)
