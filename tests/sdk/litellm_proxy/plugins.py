"""The example's hook with the tests' timeout, a guardrail, and teams that need no database."""

import asyncio
import os

from budget_settings import settings_of
from distributed_rate_limiter import AsyncClient
from fastapi import HTTPException
from litellm.integrations.custom_logger import CustomLogger
from litellm.proxy._types import UserAPIKeyAuth
from litellm_hook import BudgetHook, current_attempt


class Guardrail(CustomLogger):
    async def async_moderation_hook(self, data, **_):
        """Runs beside the call to the provider, and rejects it once it has begun."""
        while data.get("user") == "blocked":
            await asyncio.sleep(0.1)
            if current_attempt.get().is_sent:
                raise HTTPException(400, "this user is blocked")


guardrail = Guardrail()
limiter = AsyncClient(timeout=int(os.environ["TIMEOUT_MS"]) / 1000)
hook = BudgetHook(limiter, settings_of("legacy"))  # All teams share the hook's settings.


async def authenticate(request, api_key):
    return UserAPIKeyAuth(api_key=api_key, team_id=api_key)
