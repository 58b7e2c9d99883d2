"""A hook for the LiteLLM proxy that keeps each team within its budget."""

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import litellm
from budget import REFUSALS, bound_cost, could_not_connect, price, require
from fastapi import HTTPException
from litellm.integrations.custom_logger import CustomLogger
from litellm.proxy import proxy_server
from litellm.proxy.common_request_processing import ttft_keepalive_interval

from distributed_rate_limiter import AsyncClient, AsyncReservation, RateLimiterError

# Otherwise LiteLLM guesses the usage of a stream that breaks off, and guesses too low.
litellm.disable_token_counter = True

# These cost nothing. LiteLLM adds most of them to the request by itself.
PROXY_FIELDS = {
    "_litellm_strip_stream_usage",
    "client_side_timeout",
    "litellm_call_id",
    "litellm_logging_obj",
    "litellm_session_id",
    "litellm_trace_id",
    "metadata",
    "proxy_server_request",
    "secret_fields",
    "stream",
    "stream_options",
}


@dataclass
class Attempt:
    reservation: AsyncReservation
    model: str
    estimate: int
    is_sent: bool = False
    is_refused: bool = False
    provider_chunks: Sequence[Any] = ()

    def is_finished(self) -> bool:
        """Until the provider finishes a stream, a usage covers only part of the answer."""
        choices = (choice for chunk in self.provider_chunks for choice in chunk.choices)
        return any(choice.finish_reason for choice in choices)

    async def settle(self, usage: Any) -> None:
        cost = self.estimate
        if usage and usage.prompt_tokens and usage.completion_tokens:
            cost = price(self.model, usage.prompt_tokens, usage.completion_tokens)
        with suppress(RateLimiterError):  # The answer is paid for, so do not lose it.
            await self.reservation.settle(cost)


current_attempt: ContextVar[Attempt] = ContextVar("current_attempt")


class BudgetHook(CustomLogger):
    def __init__(self, limiter: AsyncClient) -> None:
        super().__init__()
        self._limiter = limiter

    async def async_pre_call_hook(
        self, user_api_key_dict: Any, cache: Any, data: dict[str, Any], call_type: str
    ) -> dict[str, Any]:
        request = {name: data[name] for name in data.keys() - PROXY_FIELDS}
        try:
            require(call_type == "acompletion", "use /v1/chat/completions")
            # With pings, this runs in its own task, and later hooks would not find the attempt.
            pings = ttft_keepalive_interval(data, proxy_server.llm_router)
            require(not pings, "unset sse_keepalive_ping_interval_seconds and keepalive_seconds")
            estimate = bound_cost(request)
        except ValueError as error:
            raise HTTPException(400, str(error)) from error

        reservation = await self._reserve(user_api_key_dict.team_id or "no-team", estimate)
        current_attempt.set(Attempt(reservation, request["model"], estimate))
        data.pop("max_tokens", None)
        data.update(request, num_retries=0, max_retries=0, disable_fallbacks=True)
        return data

    async def async_pre_call_deployment_hook(self, kwargs: Any, call_type: Any) -> None:
        """Stops the calls that LiteLLM makes by itself, such as those of /health."""
        attempt = current_attempt.get(None)
        if not attempt or attempt.is_sent:
            raise HTTPException(500, "no budget has been reserved for this call to the model")
        attempt.is_sent = True

    async def async_post_call_failure_deployment_hook(
        self, request_data: Any, exception: Any, call_type: Any
    ) -> None:
        """Sees the failure of the call to the provider, and never that of a guardrail."""
        attempt = current_attempt.get()
        attempt.is_refused = getattr(exception, "status_code", None) in REFUSALS
        while exception:  # LiteLLM wraps an error several times.
            attempt.is_refused |= could_not_connect(exception)
            exception = exception.__context__

    async def async_post_call_success_hook(self, response: Any, **_: Any) -> None:
        if attempt := current_attempt.get(None):
            await attempt.settle(response.usage)

    async def async_post_call_response_headers_hook(self, response: Any, **_: Any) -> None:
        """Keeps the list in which LiteLLM collects the provider's chunks.

        The chunks that LiteLLM passes on end with a `finish_reason` even if the stream broke off.
        """
        if attempt := current_attempt.get(None):
            attempt.provider_chunks = getattr(response, "chunks", ())

    async def async_post_call_streaming_iterator_hook(
        self, response: Any, **_: Any
    ) -> AsyncIterator[Any]:
        attempt = current_attempt.get()
        chunk = None
        usage = None  # After an abort, this keeps the estimate counted.
        try:
            async for chunk in response:
                yield chunk
            if attempt.is_finished():
                usage = getattr(chunk, "usage", None)
        finally:
            await attempt.settle(usage)

    async def async_post_call_failure_hook(self, **_: Any) -> None:
        attempt = current_attempt.get(None)
        if not attempt:
            return
        if attempt.is_refused or not attempt.is_sent:
            with suppress(RateLimiterError):
                await attempt.reservation.cancel()
        else:
            await attempt.settle(None)

    async def _reserve(self, team: str, estimate: int) -> AsyncReservation:
        try:
            reservation = await self._limiter.reserve("team", team, cost=estimate)
        except RateLimiterError as error:
            if error.code in ("denied", "cost-above-limit"):
                raise HTTPException(429, f"too little is left of the budget: {error}") from error
            raise HTTPException(503, f"cannot check the budget: {error}") from error
        if reservation.result.decisions[0].source == "degraded":
            raise HTTPException(503, "cannot check the budget; retry later")
        return reservation


hook = BudgetHook(AsyncClient())
