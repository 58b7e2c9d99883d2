"""A small SaaS API with plans, limits per user and address, a monthly quota and a usage page.

`./run` starts it together with a node. The manual's guide "Building a SaaS API" walks through it.
"""

import logging
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import Annotated, Literal

from fastapi import Body, Depends, FastAPI, Header, HTTPException, Request
from fastapi.responses import JSONResponse

from distributed_rate_limiter import AsyncClient, Rule, UnavailableError, Verdict
from distributed_rate_limiter.asgi import RateLimitMiddleware
from distributed_rate_limiter.fastapi import RateLimit


@dataclass(frozen=True)
class User:
    name: str
    customer: str


# This stands in for your database.
USERS_BY_API_KEY = {
    "alice-key": User("alice", customer="acme"),
    "bob-key": User("bob", customer="acme"),
    "carol-key": User("carol", customer="globex"),
}
BILLING_SECRET = os.environ["BILLING_SECRET"]

log = logging.getLogger("saas_api")

# Checking limits and reading usage need only a client token, which comes from $RATELIMIT_TOKEN.
limiter = AsyncClient()
# Only the billing route has the admin token. In a larger system, it is a service of its own.
admin = AsyncClient(token=os.environ["LIMITER_ADMIN_TOKEN"])


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with limiter, admin:
        yield


def log_denials(_: object, verdict: Verdict) -> None:
    """Returns no response of its own, so the caller gets the default one."""
    for check, decision in verdict.denials:
        log.warning("%s denied %s: %s", check.policy, check.key, decision.cause)


async def authenticate(request: Request, x_api_key: Annotated[str, Header()] = "") -> User:
    user = USERS_BY_API_KEY.get(x_api_key)
    if user is None:
        raise HTTPException(401, "Send a valid API key in the X-API-Key header.")
    request.state.user = user  # The rules below read it.
    return user


async def authenticate_billing(x_billing_secret: Annotated[str, Header()] = "") -> None:
    if not secrets.compare_digest(x_billing_secret.encode(), BILLING_SECRET.encode()):
        raise HTTPException(403, "Only the billing system may change a plan.")


CurrentUser = Annotated[User, Depends(authenticate)]

per_address = Rule("address")
per_user = Rule("user", key=lambda request: request.state.user.name)
per_customer = Rule("plan", key=lambda request: request.state.user.customer)

# A request counts against both rules or neither, so a denial uses up no quota.
metered = [
    Depends(authenticate),
    Depends(RateLimit(limiter, per_user, per_customer, on_rejected=log_denials)),
]
unmetered = [
    Depends(authenticate),
    Depends(RateLimit(limiter, per_user, on_rejected=log_denials)),
]

app = FastAPI(title="Forecasts", lifespan=lifespan)
app.add_middleware(RateLimitMiddleware, limiter, [per_address], on_rejected=log_denials)


@app.get("/forecast", dependencies=metered)
async def forecast() -> dict[str, str]:
    """The product. Each call counts against the monthly quota."""
    return {"tomorrow": "sunny"}


@dataclass
class UsagePage:
    plan: str
    used: int
    quota: int
    resets_at: datetime | None


@app.get("/usage", dependencies=unmetered)
async def usage(user: CurrentUser) -> UsagePage:
    """It is free, so that it still works when the quota is used up."""
    report = await limiter.usage("plan", user.customer)
    if report.block:
        raise HTTPException(403, "This account is suspended. Please contact support.")
    [quota] = report.limits
    return UsagePage(report.tier or "free", quota.used, quota.limit, quota.resets_at)


@app.put("/customers/{customer}/plan", dependencies=[Depends(authenticate_billing)])
async def change_plan(
    customer: str, plan: Annotated[Literal["free", "pro"], Body(embed=True)]
) -> dict[str, str]:
    """Upgrades or downgrades a customer at once. This month's usage stays counted."""
    tier = None if plan == "free" else plan
    await admin.set_override("plan", customer, tier=tier)
    return {"plan": plan}


@app.exception_handler(UnavailableError)
async def report_outage(_: Request, error: UnavailableError) -> JSONResponse:
    """The limits answer 503 by themselves. This does the same for the routes' own calls."""
    log.warning("the rate limiter is unavailable: %s", error)
    return JSONResponse({"detail": "Service Unavailable"}, 503, {"Retry-After": "1"})
