"""The application of the dress rehearsal, tests/it/cluster/rehearsal.

It uses the policies in config/limits.toml, and the SDK's defaults, with which it fails closed.
For each request, it prints a line of JSON that says what became of it.
"""

import asyncio
import json
import logging
import os
import ssl
import time

from fastapi import Depends, FastAPI, Request, params
from fastapi.requests import HTTPConnection

from distributed_rate_limiter import AsyncClient, Outcome, Rule, Verdict
from distributed_rate_limiter.asgi import Message, Receive, Scope, Send
from distributed_rate_limiter.fastapi import RateLimit, ResponseMiddleware

logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(message)s")


def now_ns() -> int:
    """Reads the clock with which the test dates its faults and plan changes."""
    return time.clock_gettime_ns(time.CLOCK_MONOTONIC_RAW)


def log_error(outcome: Outcome) -> None:
    if error := outcome.error:
        logging.warning("%s after %.3f s: %r", error.code, outcome.duration, error)


limiter = AsyncClient(tls=ssl.create_default_context(cafile="certs/ca.pem"), on_outcome=log_error)
api = FastAPI()
api.add_middleware(ResponseMiddleware)


def key(request: Request) -> str:
    return request.query_params["key"]


def size(request: Request) -> int:
    return int(request.query_params["size"])


def note_denials(request: HTTPConnection, verdict: Verdict) -> None:
    causes = {check.policy: str(decision.cause) for check, decision in verdict.denials}
    request.state.entry["denials"] = causes


def limited_by(*rules: Rule) -> list[params.Depends]:
    async def note_costs(request: Request) -> None:
        costs = {rule.policy: size(request) if rule.cost is size else 1 for rule in rules}
        request.state.entry.update(key=key(request), costs=costs)

    return [Depends(note_costs), Depends(RateLimit(limiter, *rules, on_rejected=note_denials))]


async def work(request: Request, seconds: float) -> None:
    started_ns = now_ns()
    await asyncio.sleep(seconds)
    request.state.entry["handler_ns"] = [started_ns, now_ns()]


per_api_key = Rule("per-api-key", key=key)
upload_bytes = Rule("upload-bytes", key=key, cost=size)


@api.get("/search", dependencies=limited_by(Rule("api", key=key)))
@api.get("/login", dependencies=limited_by(Rule("login", key=key)))
@api.get("/upload", dependencies=limited_by(per_api_key, upload_bytes))
async def answer(request: Request) -> None:
    await work(request, seconds=0)


@api.get("/chat", dependencies=limited_by(Rule("llm", key=key, cost=size)))
async def chat(request: Request) -> None:
    await work(request, seconds=1)


async def app(scope: Scope, receive: Receive, send: Send) -> None:
    """Serves `api`, and records each request to a limited route."""
    entry = {"arrived_ns": now_ns()}
    scope["state"]["entry"] = entry

    async def note_status(message: Message) -> None:
        if message["type"] == "http.response.start":
            entry["status"] = message["status"]
        await send(message)

    try:
        await api(scope, receive, note_status)
    except BaseException:
        entry["status"] = 500
        raise
    finally:
        if "key" in entry:
            entry["ended_ns"] = now_ns()
            # In one write, because several processes append to the same file.
            os.write(1, f"{json.dumps(entry)}\n".encode())
