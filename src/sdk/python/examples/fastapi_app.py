"""Limits each user and each address, with the policies of `config/limits.toml`.

Start `tools/dev --policies config/limits.toml`.
Run `RATELIMIT_ENDPOINTS=http://127.0.0.1:7480 uvicorn fastapi_app:app` here, and then
`curl -i -H 'x-user: alice' http://127.0.0.1:8000/`.
"""

from fastapi import Depends, FastAPI

from distributed_rate_limiter import AsyncClient, Rule
from distributed_rate_limiter.fastapi import RateLimit

limiter = AsyncClient()
per_user = Rule("api", key=lambda request: request.headers.get("x-user", ""))
app = FastAPI(dependencies=[Depends(RateLimit(limiter, per_user, Rule("per-address")))])


@app.get("/")
async def index() -> str:
    return "hello"
