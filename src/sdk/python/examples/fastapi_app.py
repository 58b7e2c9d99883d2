"""Limits each user and each address, with the policies `user` and `ip` of a local node.

Run `uvicorn fastapi_app:app` here, then `curl -i -H 'x-user: alice' http://127.0.0.1:8000/`.
"""

from fastapi import Depends, FastAPI

from distributed_rate_limiter import AsyncClient, Rule
from distributed_rate_limiter.fastapi import RateLimit

limiter = AsyncClient("http://127.0.0.1:7480")
per_user = Rule("user", key=lambda request: request.headers.get("x-user", ""))
app = FastAPI(dependencies=[Depends(RateLimit(limiter, per_user, Rule("ip")))])


@app.get("/")
async def index() -> str:
    return "hello"
