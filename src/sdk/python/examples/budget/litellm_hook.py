"""A hook for the LiteLLM proxy that keeps each team within its budget."""

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any

import litellm
from budget import (
    POLICY,
    Call,
    Settings,
    UnboundedCostError,
    encode,
    explain,
    require,
    require_counted,
    retry_header,
)
from fastapi import HTTPException
from litellm.integrations.custom_logger import CustomLogger
from litellm.proxy import proxy_server
from litellm.proxy.common_request_processing import ttft_keepalive_interval
from litellm.proxy.litellm_pre_call_utils import key_and_team_logging_fields

from distributed_rate_limiter import AsyncClient, AsyncReservation, RateLimiterError

# Otherwise LiteLLM guesses the usage of a stream that breaks off, and guesses too low.
litellm.disable_token_counter = True

# These cost nothing. LiteLLM adds most of them to the request by itself.
PROXY_FIELDS = {
    "_litellm_stream_usage_injected",
    "_litellm_strip_stream_usage",
    "allowed_model_region",
    "cache",
    "client_side_timeout",
    "disable_fallbacks",
    "drop_params",
    "litellm_call_id",
    "litellm_logging_obj",
    "litellm_session_id",
    "litellm_trace_id",
    "metadata",
    "proxy_server_request",
    "secret_fields",
    "stream",
    "stream_options",
    "timeout",
}


class UnreservedCallError(ImportError):
    """After other kinds of error, LiteLLM retries its own calls without asking the hooks."""


@dataclass
class Attempt:
    reservation: AsyncReservation
    call: Call
    deployed_models: set[str]
    is_sent: bool = False
    is_cached: bool = False
    provider_chunks: Sequence[Any] = ()

    def read_response(self, response: Any) -> None:
        """An answer from LiteLLM's cache costs nothing, but reports the usage of the original."""
        self.is_cached = getattr(response, "_hidden_params", {}).get("cache_hit") is True
        self.provider_chunks = getattr(response, "chunks", ())

    def read_stream(self) -> None:
        """Reads the usage last, because LiteLLM can move a `finish_reason` behind it."""
        chunks = [chunk.model_dump() for chunk in self.provider_chunks]
        for chunk in chunks:
            self.call.read_chunk({"choices": chunk["choices"]})
        if reports := [chunk for chunk in chunks if chunk.get("usage")]:
            self.call.read_chunk(reports[-1])

    async def settle(self) -> None:
        with suppress(RateLimiterError):  # The answer is paid for, so do not lose it.
            await self.reservation.settle(0 if self.is_cached else self.call.cost)


current_attempt: ContextVar[Attempt] = ContextVar("current_attempt")


class BudgetHook(CustomLogger):
    def __init__(self, limiter: AsyncClient, settings: Settings) -> None:
        super().__init__()
        self._limiter = limiter
        self._settings = settings

    async def async_pre_call_hook(
        self, user_api_key_dict: Any, cache: Any, data: dict[str, Any], call_type: str
    ) -> dict[str, Any]:
        team = user_api_key_dict.team_id or "no-team"
        try:
            require(call_type == "acompletion", "use /v1/chat/completions")
            # With pings, this runs in its own task, and later hooks would not find the attempt.
            pings = ttft_keepalive_interval(data, proxy_server.llm_router)
            require(not pings, "unset sse_keepalive_ping_interval_seconds and keepalive_seconds")
            deployments = proxy_server.llm_router.get_model_list(data["model"]) or []
            deployed_models = {each["litellm_params"]["model"] for each in deployments}
            logging = key_and_team_logging_fields(user_api_key_dict, proxy_server.proxy_config)
            body = {name: data[name] for name in data.keys() - PROXY_FIELDS - logging.keys()}
            call = self._make_call(body, deployed_models)
            call.estimate()
            reservation = await self._limiter.reserve(POLICY, team, cost=call.cost)
            require_counted(reservation.result)
        except (UnboundedCostError, RateLimiterError) as error:
            status, message = explain(error)
            raise HTTPException(status, message, retry_header(status)) from error

        current_attempt.set(Attempt(reservation, call, deployed_models))
        data.update(call.body, model=data["model"])
        data.update(num_retries=0, max_retries=0, disable_fallbacks=True)
        data.pop("drop_params", None)  # With it, a caller could have the answer's maximum dropped.
        return data

    async def async_pre_call_deployment_hook(self, kwargs: Any, call_type: Any) -> None:
        """Stops the calls that LiteLLM makes by itself, such as those of /health."""
        attempt = current_attempt.get(None)
        if not attempt or attempt.is_sent or kwargs["model"] not in attempt.deployed_models:
            raise UnreservedCallError("no budget has been reserved for this call to the model")
        attempt.is_sent = True

    async def async_post_call_failure_deployment_hook(
        self, request_data: Any, exception: Any, call_type: Any
    ) -> None:
        """Sees the failure of the call to the provider, and never that of a guardrail."""
        attempt = current_attempt.get()
        attempt.call.read_status(getattr(exception, "status_code", None))
        while exception:  # LiteLLM wraps an error several times. It uses httpx or httpx2.
            if type(exception.__cause__).__name__ == "ConnectError":
                attempt.call.cost = 0
            exception = exception.__context__

    async def async_post_call_success_hook(self, response: Any, **_: Any) -> None:
        if attempt := current_attempt.get(None):
            attempt.read_response(response)
            attempt.call.read_answer(response.model_dump())
            await attempt.settle()

    async def async_post_call_response_headers_hook(self, response: Any, **_: Any) -> None:
        """Keeps the list in which LiteLLM collects the provider's chunks.

        The chunks that LiteLLM passes on end with a `finish_reason` even if the stream broke off.
        """
        if attempt := current_attempt.get(None):
            attempt.read_response(response)

    async def async_post_call_streaming_iterator_hook(
        self, response: Any, **_: Any
    ) -> AsyncIterator[Any]:
        attempt = current_attempt.get()
        try:
            async for chunk in response:
                yield chunk
            attempt.read_stream()
        finally:
            await attempt.settle()

    async def async_post_call_failure_hook(self, **_: Any) -> None:
        attempt = current_attempt.get(None)
        if not attempt:
            return
        if not attempt.is_sent:
            attempt.call.cost = 0
        await attempt.settle()

    def _make_call(self, body: dict[str, Any], deployed_models: set[str]) -> Call:
        """A `model_name` is only an alias, so its deployments determine the listed prices."""
        settings = self._settings
        advice = f"add {body['model']} to the budget's models, with its prices"
        if not any(model.is_match(body["model"]) for model in settings.models):
            require(len(deployed_models) == 1, advice)
            body["model"], provider, *_ = litellm.get_llm_provider(*deployed_models)
            settings = replace(settings, provider=provider)
        try:
            return Call("/chat/completions", encode(body), settings)
        except LookupError as error:  # The provider is not listed.
            raise UnboundedCostError(advice) from error


hook = BudgetHook(AsyncClient(), Settings())
