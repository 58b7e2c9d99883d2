"""The conformance table's `request` step: WSGI for the blocking client, and ASGI for the other."""

import asyncio
import json
from collections.abc import Callable, Mapping
from typing import Any

import httpx2
import werkzeug
from starlette.responses import Response
from support import TIMEOUT, Blocking

from distributed_rate_limiter import (
    Admitted,
    AsyncAdmitted,
    AsyncClient,
    Check,
    Client,
    Rule,
    asgi,
    wsgi,
)

HEADERS = ("ratelimit", "ratelimit-policy", "retry-after", "cache-control")
X_HEADERS = ("x-ratelimit-limit", "x-ratelimit-remaining", "x-ratelimit-reset")


def send_request(client: Client | Blocking, step: Any, handler: Callable[[], None]) -> Any:
    if isinstance(client, Client):
        return send_to_wsgi(client, step, handler)
    sending = send_to_asgi(client.target, step, handler)
    return asyncio.run_coroutine_threadsafe(sending, client.loop).result(TIMEOUT)


def options_of(step: Any) -> Any:
    return {
        "rules": [as_rule(Check(**check)) for check in step["checks"]],
        "headers": step.get("headers", "ietf"),
        "refundable": "refund" in step,
    }


def as_rule(check: Check) -> Rule:
    return Rule(check.policy, lambda _: check.key, check.cost, check.limit)


def send_to_wsgi(client: Client, step: Any, handler: Callable[[], None]) -> Any:
    def app(environ: Any, start_response: Any) -> Any:
        handler()
        if step.get("refund") and (admitted := Admitted.of(environ)):
            admitted.refund()
            admitted.refund()
        return werkzeug.Response("{}")(environ, start_response)

    middleware = wsgi.RateLimitMiddleware(app, client, **options_of(step))
    response = werkzeug.Client(middleware).get("/", buffered=True)
    return describe(response.status_code, response.headers, response.text)


async def send_to_asgi(client: AsyncClient, step: Any, handler: Callable[[], None]) -> Any:
    async def app(scope: asgi.Scope, receive: asgi.Receive, send: asgi.Send) -> None:
        await asyncio.to_thread(handler)
        if step.get("refund") and (admitted := AsyncAdmitted.of(scope)):
            await admitted.refund()
            await admitted.refund()
        await Response("{}")(scope, receive, send)

    transport = httpx2.ASGITransport(asgi.RateLimitMiddleware(app, client, **options_of(step)))
    async with httpx2.AsyncClient(transport=transport) as http:
        response = await http.get("http://app/")
    return describe(response.status_code, response.headers, response.text)


def describe(status: int, headers: Any, body: str) -> Mapping[str, object]:
    return {
        "status": status,
        "message": json.loads(body).get("detail"),
        "headers": {name: headers.get(name) for name in HEADERS + X_HEADERS},
    }
