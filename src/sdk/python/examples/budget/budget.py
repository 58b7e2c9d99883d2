"""Transports for the `openai` clients that keep a team's calls within its budget.

Install `genai-prices==0.4.2`, which has the prices and downloads nothing. Costs are in millionths
of a dollar. The cap needs a provider that honours an answer's maximum, including its reasoning.

Never pass `proxy` or `mounts` to the client that has the budget as its transport, because its calls
would then bypass the budget. Set `HTTPS_PROXY`, or give the budget a client to send with:

    budget = BudgetTransport(limiter, team, sender=httpx2.Client(proxy=url))
    llm = OpenAI(http_client=httpx2.Client(transport=budget))
"""

import json
import logging
import math
import re
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import cache
from typing import Any, Literal

import httpx2
from genai_prices import Usage
from genai_prices.data_snapshot import get_snapshot
from genai_prices.types import ModelInfo, TieredPrices
from openai import DEFAULT_CONNECTION_LIMITS

from distributed_rate_limiter import (
    AsyncClient,
    AsyncReservation,
    AtomicDecision,
    Client,
    RateLimiterError,
    RateLimitExceededError,
    Reservation,
    UnavailableError,
)


@dataclass(frozen=True)
class Settings:
    provider: str = "openai"
    """The ID in `genai-prices` of the provider that bills you."""
    models: Sequence[ModelInfo] = ()
    """Your own prices, which take precedence."""
    default_max_tokens: int = 16_384
    """If a request sets no maximum, its answer is cut off after this many tokens.

    Lower it for models that reject so high a maximum, such as `gpt-4` and `gpt-3.5-turbo`.
    """
    max_tokens_field: Literal["max_completion_tokens", "max_tokens"] = "max_completion_tokens"
    """The name of the maximum that the provider honours in Chat Completions."""


def names(text: str) -> set[str]:
    return set(text.split())


POLICY = "team"
# How recent the prices of `genai-prices` are. Change this when you upgrade it.
PRICES_DATE = datetime(2026, 12, 21, tzinfo=UTC)
MAX_PRICES_AGE = timedelta(days=30)
# The most that the provider adds to a prompt, for example to explain the tools.
HIDDEN_TOKENS = 500
# Price lists round a context window down, for example from 1,047,576 tokens to a million.
WINDOW_MARGIN = 1.05
# The statuses that the provider never bills. After a 500 or a 504, the model may have run.
UNBILLED_STATUSES = {401, 402, 403, 404, 413, 422, 429, 503}
# The codes of the 400s whose prompt a provider may bill.
BILLED_CODES = ("content_filter", "context_length_exceeded")
UNSENT_ERRORS = (httpx2.ConnectError, httpx2.ConnectTimeout, httpx2.PoolTimeout)
FREE_METHODS = {"GET", "DELETE"}
# Other providers bill for some of these paths.
FREE_PATH_PROVIDERS = {"openai", "azure"}
FREE_PATHS = re.compile(
    r"/(moderations|responses/input_tokens|conversations(/conv_\w+(/items)?)?)$"
)

# Add only fields whose cost the estimate covers. It covers neither `prediction`, whose tokens are
# billed on top of the answer, nor a stored `prompt`, which can bring hosted tools.
COMMON_FIELDS = names("""
    frequency_penalty metadata min_p model parallel_tool_calls presence_penalty prompt_cache_key
    prompt_cache_options prompt_cache_retention reasoning repetition_penalty safety_identifier
    service_tier store stream stream_options temperature tool_choice tools top_k top_logprobs top_p
    user""")
CHAT_FIELDS = COMMON_FIELDS | names("""
    function_call functions logit_bias logprobs max_completion_tokens max_tokens messages modalities
    n reasoning_effort response_format seed stop verbosity""")
RESPONSES_FIELDS = COMMON_FIELDS | names("""
    background conversation include input instructions max_output_tokens max_tool_calls
    previous_response_id text truncation""")
EMBEDDINGS_FIELDS = names("dimensions encoding_format input model user")
APIS = {
    "/chat/completions": ("chat", CHAT_FIELDS),
    "/responses": ("responses", RESPONSES_FIELDS),
    "/embeddings": ("embeddings", EMBEDDINGS_FIELDS),
}
# The fields from which the provider counts the tokens of a prompt.
COUNT_FIELDS = names("""
    input instructions model parallel_tool_calls previous_response_id reasoning text tool_choice
    tools truncation""")
# A file behind a URL, like a conversation, can grow after its tokens have been counted.
GROWING_INPUT = re.compile(rb'"(file_url|image_url)":(?!null|"data:)')
NESTED_FIELDS = {
    "prompt_cache_options": names("mode ttl"),
    "reasoning": names("context effort generate_summary summary"),
}
ALLOWED_VALUES: dict[str, list[object]] = {
    "background": [False],
    "modalities": [["text"]],
    "service_tier": ["auto", "default", "flex"],
}
# An item is a message, a part of one, a call of a tool, or its result.
ITEM_FIELDS = names("""
    annotations arguments async call_id caller content detail encrypted_content file file_data
    file_id file_url filename function_call id image_url index input logprobs name namespace output
    parsed parsed_arguments phase prompt_cache_breakpoint provider_specific_fields reasoning
    reasoning_content refusal role status summary text tool_call_id tool_calls type""")
TEXT_ITEMS = names("""
    custom_tool_call custom_tool_call_output function_call function_call_output input_text message
    output_text reasoning_text refusal text""")
# These can stand for any number of tokens.
OPAQUE_ITEMS = names("compaction file image_url input_file input_image item_reference reasoning")
# These have a fee for each search, even without tools.
SEARCH_MODELS = re.compile("-search|deep-research|sonar|compound|:online", re.IGNORECASE)
END_OF_EVENT = re.compile(rb"(?<=\n\n)|(?<=\r\n\r\n)")


class UnboundedCostError(Exception):
    def __init__(self, advice: str) -> None:
        super().__init__(f"cannot bound the cost of this request; {advice}")


def require(condition: object, advice: str) -> None:
    if not condition:
        raise UnboundedCostError(advice)


def require_known(fields: dict[str, Any], known: set[str]) -> None:
    for name, value in fields.items():
        require(value is None or name in known, f"remove the field {name}")


def check_fields(body: dict[str, Any], known: set[str]) -> None:
    require_known(body, known)
    for name, nested in NESTED_FIELDS.items():
        require_known(body.get(name) or {}, nested)
    for name, values in ALLOWED_VALUES.items():
        require(body.get(name) in [None, *values], f"set {name} to one of {json.dumps(values)}")
    cache_ttl = (body.get("prompt_cache_options") or {}).get("ttl")
    require(cache_ttl in (None, "30m"), "set prompt_cache_options.ttl to its default, 30m")
    for name in ("n", "max_tokens", "max_completion_tokens", "max_output_tokens"):
        if (value := body.get(name)) is not None:
            require(type(value) is int and value > 0, f"set {name} to a positive integer")
    for tool in body.get("tools") or []:
        require(tool["type"] in ("function", "custom"), f"remove the tool {tool['type']}")


def check_items(items: Any) -> bool:
    """Refuses unknown items, and returns whether all items are text."""
    if isinstance(items, str | None):
        return True
    is_text = True
    for item in items:
        kind = item.get("type") or ("message" if item.get("role") else "item_reference")
        require(kind in TEXT_ITEMS or kind in OPAQUE_ITEMS, f"remove the input of type {kind}")
        require_known(item, ITEM_FIELDS)
        is_text &= kind in TEXT_ITEMS
        is_text &= check_items(item.get("content"))
        is_text &= check_items(item.get("output"))
    return is_text


def encode(value: object) -> bytes:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


def referenced_bytes(node: Any, definitions: dict[str, Any], sizes: dict[str, float]) -> float:
    """Returns by how much the schemas in `node` grow if the provider expands each `$ref`."""
    if isinstance(node, list):
        return sum(referenced_bytes(child, definitions, sizes) for child in node)
    if not isinstance(node, dict):
        return 0
    section = "$defs" if "$defs" in node else "definitions"
    if not definitions and isinstance(node.get(section), dict):
        definitions = {f"#/{section}/{name}": each for name, each in node[section].items()}
        sizes = {}

    growth = referenced_bytes(list(node.values()), definitions, sizes)
    reference = node.get("$ref")
    if not isinstance(reference, str):
        return growth
    if reference not in sizes:
        sizes[reference] = math.inf  # This stays if the reference is unknown or recursive.
        if target := definitions.get(reference):
            sizes[reference] = len(encode(target)) + referenced_bytes(target, definitions, sizes)
    return growth + sizes[reference]


def is_text_or_tokens(value: object) -> bool:
    if isinstance(value, list):
        return all(map(is_text_or_tokens, value))
    return isinstance(value, str | int)


def max_prompt_tokens(body: dict[str, Any], api: str) -> float:
    """Returns infinity if the request does not show how long its prompt is."""
    if api == "embeddings":
        require(is_text_or_tokens(body["input"]), "embed only text or tokens")
    else:
        is_text = check_items(body.get("messages") or body.get("input"))
        is_text &= check_items(body.get("instructions"))
        if not is_text or body.get("previous_response_id") or body.get("conversation"):
            return math.inf
    # A token has at least one byte.
    return len(encode(body)) + referenced_bytes(body, {}, {}) + HIDDEN_TOKENS


@cache  # It warns only once.
def warn_of_old_prices() -> None:
    logging.getLogger(__name__).warning(
        f"the prices of genai-prices are from {PRICES_DATE.date()} and may be out of date, "
        "so the bill can exceed the budget; add your own prices to the budget's models"
    )


def max_cost(model: ModelInfo, prompt_tokens: int, answer_tokens: int, time: datetime) -> int:
    """Prices each token at the dearest rate that can apply, such as that of a cache write."""
    prices = model.get_prices(time)
    prompt_rates: list[Decimal] = []
    answer_rates: list[Decimal] = []
    for unit, price in vars(prices).items():
        rates = answer_rates if unit.startswith("output") else prompt_rates
        if price is None or not unit.endswith("_mtok"):
            continue
        if isinstance(price, TieredPrices):
            rates.append(price.base)
            rates.extend(tier.price for tier in price.tiers if tier.start <= prompt_tokens)
        else:
            rates.append(price)
    is_priced = prompt_rates and (answer_rates or not answer_tokens) and not prices.requests_kcount
    require(is_priced, f"use a model that is priced by the token, unlike {model.id}")
    answer_cost = answer_tokens * max(answer_rates, default=0)
    return math.ceil(prompt_tokens * max(prompt_rates) + answer_cost)


class Call:
    """One attempt. Its `cost` is an upper bound, until a complete answer reports its usage."""

    def __init__(self, path: str, content: bytes, settings: Settings) -> None:
        suffix = next(filter(path.endswith, APIS), "")
        require(suffix, f"use Chat Completions, Responses or embeddings instead of {path}")
        self._api, known_fields = APIS[suffix]
        self._started_at = datetime.now(UTC)
        self._finished_choices: set[int] = set()
        self._assumes_window = False
        self._provider = get_snapshot().find_provider(None, settings.provider, None)
        try:
            self.body: dict[str, Any] = json.loads(content)
            check_fields(self.body, known_fields)
            self._model = self._find_model(path, settings)
            self._prompt_tokens = max_prompt_tokens(self.body, self._api)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise UnboundedCostError(f"correct its malformed body ({error!r})") from error

        self._choices: int = self.body.get("n") or 1
        self._answer_tokens = 0 if self._api == "embeddings" else self._limit_answer(settings)

    @property
    def needs_count(self) -> bool:
        """Whether to ask the provider how many tokens the prompt has."""
        is_hidden = self._api == "responses" and self._prompt_tokens == math.inf
        if not is_hidden or self.body.get("conversation") is not None:
            return False
        prompt = [self.body.get("input"), self.body.get("instructions")]
        return not GROWING_INPUT.search(encode(prompt))

    def estimate(self, counted_tokens: object = None) -> None:
        """Sets the cost. Only a prompt that nobody has counted fills the context window."""
        if isinstance(counted_tokens, int) and counted_tokens > 0:
            self._prompt_tokens = counted_tokens + HIDDEN_TOKENS
        elif self._prompt_tokens == math.inf:
            window = self._model.context_window or 0
            require(window, f"add {self._model.id} to the budget's models, with its context_window")
            self._prompt_tokens = window * WINDOW_MARGIN
            self._assumes_window = True
        self.cost = self._max_cost(self._answer_tokens)
        require(self.cost < 2**53, "ask for fewer tokens")

    def read_status(self, status: int | None) -> None:
        if status in UNBILLED_STATUSES:
            self.cost = 0
        elif status == 400:  # A prompt that is filtered, or too long, can be billed.
            self.cost = self._max_cost(answer_tokens=0)

    def read_rejection(self, error: dict[str, Any]) -> None:
        """Reads the error of a 400, so that a corrupt upload does not count a context window."""
        if self._assumes_window and error.get("code") not in BILLED_CODES:
            self.cost = 0

    @property
    def is_finished(self) -> bool:
        return len(self._finished_choices) >= self._choices

    def read_chunk(self, chunk: dict[str, Any]) -> None:
        if chunk.get("type") in ("response.completed", "response.incomplete"):
            self.read_answer(chunk["response"])
        for choice in chunk.get("choices") or []:
            if choice.get("finish_reason") not in (None, "", "error"):
                self._finished_choices.add(choice.get("index", 0))
        # Until all choices have finished, a usage covers only part of the answer.
        if self.is_finished:
            self.read_answer(chunk)

    def read_answer(self, answer: dict[str, Any]) -> None:
        if answer.get("usage") and not answer.get("error"):
            with suppress(TypeError, ValueError):  # An unreadable usage keeps the estimate.
                self.cost = self._price(answer)

    def _find_model(self, path: str, settings: Settings) -> ModelInfo:
        name = self.body["model"]
        # On Azure, a deployment in the path chooses the model, whatever the body says.
        for deployment in re.findall("/deployments/([^/]+)", path):
            require(deployment == name, f"set model to the name of the deployment, {deployment}")
        require(not SEARCH_MODELS.search(name), f"use a model that does not search, unlike {name}")
        own = next((model for model in settings.models if model.is_match(name)), None)
        model = own or self._provider.find_model(name, all_providers=get_snapshot().providers)
        if not model:
            raise UnboundedCostError(f"add {name} to the budget's models, with its prices")
        if not own and self._started_at - PRICES_DATE > MAX_PRICES_AGE:
            warn_of_old_prices()
        return model

    def _max_cost(self, answer_tokens: int) -> int:
        prompt_tokens = math.ceil(self._prompt_tokens)
        times = (self._started_at, self._started_at + timedelta(hours=1))  # A discount may end.
        costs = (max_cost(self._model, prompt_tokens, answer_tokens, time) for time in times)
        return max(1, *costs) * self._choices

    def _limit_answer(self, settings: Settings) -> int:
        """Makes sure that the body has a maximum that the provider knows, and returns it."""
        fields = ("max_tokens", "max_completion_tokens", "max_output_tokens")
        maximum = max(self.body.get(name) or 0 for name in fields) or settings.default_max_tokens
        # A provider may ignore the newer name, but it honours or rejects `max_tokens`.
        if not self.body.get("max_tokens"):
            field = settings.max_tokens_field if self._api == "chat" else "max_output_tokens"
            self.body[field] = maximum
        return maximum

    def _price(self, answer: dict[str, Any]) -> int:
        reader = self._provider
        if not any(extractor.api_flavor == self._api for extractor in reader.extractors or []):
            reader = get_snapshot().find_provider(None, "openai", None)
        _, reported = reader.extract_usage(answer, api_flavor=self._api)
        # Some providers count reasoning only in the total, or report zeros if they do not know.
        total_tokens = answer["usage"].get("total_tokens") or 0
        output_tokens = max(reported.output_tokens, total_tokens - reported.input_tokens)
        if not reported.input_tokens or (self._answer_tokens and not output_tokens):
            return self.cost

        usage = Usage(**{**vars(reported), "output_tokens": output_tokens})
        context = {"service_tier": answer.get("service_tier") or "default"}
        times = (self._started_at, datetime.now(UTC))
        prices = (self._model.get_prices(time, context) for time in times)
        return math.ceil(max(each.calc_price(usage)["total_price"] for each in prices) * 10**6)


class Meter:
    """Prepares the HTTP request of a call, and reads the usage from its response."""

    def __init__(self, request: httpx2.Request, settings: Settings) -> None:
        self.call = Call(request.url.path, request.content, settings)
        body = self.call.body
        options = body.get("stream_options") or {}
        self._buffer = b""
        self._held_events = b""
        self._is_rejected = False
        self._is_stream = body.get("stream")
        is_chat_stream = self._is_stream and "messages" in body
        self._hides_usage = is_chat_stream and not options.get("include_usage")
        if self._hides_usage:
            body["stream_options"] = {**options, "include_usage": True}
        self.request = with_json(request, request.url.path, body)
        self.count_request = None
        if self.call.needs_count:
            prompt = {name: value for name, value in body.items() if name in COUNT_FIELDS}
            self.count_request = with_json(request, f"{request.url.path}/input_tokens", prompt)

    def read_status(self, status: int) -> None:
        self.call.read_status(status)
        self._is_rejected = status == 400

    def feed(self, data: bytes) -> bytes:
        """Takes the next bytes of the response, and returns those to pass on."""
        self._buffer += data
        if self._is_rejected or not self._is_stream:
            return b""
        *events, self._buffer = END_OF_EVENT.split(self._buffer)
        return b"".join(map(self._read_event, events))

    def flush(self) -> bytes:
        if self._is_rejected:
            self.call.read_rejection(parse_error(self._buffer))
        elif self._is_stream:
            return self._read_event(self._buffer) + self._held_events
        else:
            self.call.read_answer(parse_object(self._buffer))
        return self._buffer

    def _read_event(self, event: bytes) -> bytes:
        chunk = parse_object(b"\n".join(re.findall(rb"^data:(.*)", event, re.MULTILINE)))
        self.call.read_chunk(chunk)
        if not self._hides_usage:
            return event

        is_only_usage = chunk.get("usage") and not (chunk.get("choices") or chunk.get("error"))
        if not is_only_usage:
            self._held_events += event
        # A caller may leave at the last `finish_reason`, so hold it back until the usage is known.
        if self.call.is_finished and not chunk.get("usage") and b"[DONE]" not in event:
            return b""
        events = self._held_events
        self._held_events = b""
        return events


def parse_object(data: bytes) -> dict[str, Any]:
    with suppress(ValueError):
        if isinstance(value := json.loads(data), dict):
            return value
    return {}


def parse_error(data: bytes) -> dict[str, Any]:
    error = parse_object(data).get("error")
    return error if isinstance(error, dict) else {}


def headers_for_new_body(headers: httpx2.Headers) -> list[tuple[bytes, bytes]]:
    stale = (b"content-encoding", b"content-length", b"transfer-encoding")
    return [(name, value) for name, value in headers.raw if name.lower() not in stale]


def with_json(request: httpx2.Request, path: str, body: dict[str, Any]) -> httpx2.Request:
    return httpx2.Request(
        request.method,
        request.url.copy_with(path=path),
        headers=headers_for_new_body(request.headers),
        content=encode(body),
        extensions=request.extensions,
    )


def is_free(request: httpx2.Request, settings: Settings) -> bool:
    has_free_path = settings.provider in FREE_PATH_PROVIDERS and FREE_PATHS.search(request.url.path)
    return request.method in FREE_METHODS or bool(has_free_path)


def predicts_failure(count: httpx2.Response) -> bool:
    """Whether the call would fail as its count did, and so count a context window for nothing."""
    param = str(parse_error(count.content).get("param"))  # For example, `input[0].content`.
    is_invalid = bool(re.match(r"(input|previous_response_id)\b", param))
    return count.is_server_error or count.status_code == 429 or is_invalid


def is_degraded(result: AtomicDecision) -> bool:
    return any(decision.source == "degraded" for decision in result.decisions)


def require_counted(result: AtomicDecision) -> None:
    if is_degraded(result):
        raise UnavailableError("the rate limiter has an outage; retry later", "unavailable")


def explain(error: UnboundedCostError | RateLimiterError) -> tuple[int, str]:
    """Returns the status and the message for a call that is not sent."""
    if isinstance(error, UnboundedCostError):
        return 400, str(error)
    if isinstance(error, RateLimitExceededError) and is_degraded(error.result):
        return 503, "cannot check the budget: the rate limiter has an outage; retry later"
    if error.code in ("denied", "cost-above-limit"):
        return 429, f"too little is left of the budget: {error}"
    status = 503 if isinstance(error, UnavailableError) else 500
    return status, f"cannot check the budget: {error}"


def retry_header(status: int) -> dict[str, str]:
    return {"x-should-retry": "true" if status == 503 else "false"}


def error_response(error: UnboundedCostError | RateLimiterError) -> httpx2.Response:
    status, message = explain(error)
    body = {"error": {"message": message, "type": "budget_error"}}
    return httpx2.Response(status, headers=retry_header(status), json=body)


def with_body(response: httpx2.Response, body: Body | AsyncBody) -> httpx2.Response:
    headers = headers_for_new_body(response.headers)
    extensions = response.extensions
    return httpx2.Response(
        response.status_code, headers=headers, stream=body, extensions=extensions
    )


@dataclass
class Body(httpx2.SyncByteStream):
    response: httpx2.Response
    meter: Meter
    reservation: Reservation

    def __iter__(self) -> Iterator[bytes]:
        for data in self.response.iter_bytes():
            yield self.meter.feed(data)
        yield self.meter.flush()

    def close(self) -> None:
        try:
            self.response.close()
        finally:
            with suppress(RateLimiterError):  # The answer is paid for, so do not lose it.
                self.reservation.settle(self.meter.call.cost)


class BudgetTransport(httpx2.BaseTransport):
    """For `OpenAI`. It sends the requests with `sender`, which can have a proxy."""

    def __init__(
        self,
        limiter: Client,
        team: str,
        settings: Settings | None = None,
        sender: httpx2.Client | None = None,
    ) -> None:
        self._limiter = limiter
        self._team = team
        self._settings = settings or Settings()
        self._sender = sender or httpx2.Client(limits=DEFAULT_CONNECTION_LIMITS)

    def handle_request(self, request: httpx2.Request) -> httpx2.Response:
        if is_free(request, self._settings):
            return self._sender.send(request, stream=True, follow_redirects=False)
        request.read()
        try:
            meter = Meter(request, self._settings)
            count = meter.count_request and self._sender.send(meter.count_request)
            if count and predicts_failure(count):
                return count
            meter.call.estimate(count and parse_object(count.content).get("input_tokens"))
            reservation = self._limiter.reserve(POLICY, self._team, cost=meter.call.cost)
            require_counted(reservation.result)
        except (UnboundedCostError, RateLimiterError) as error:
            return error_response(error)

        try:
            response = self._sender.send(meter.request, stream=True, follow_redirects=False)
        except BaseException as error:
            with suppress(RateLimiterError):
                reservation.settle(0 if isinstance(error, UNSENT_ERRORS) else meter.call.cost)
            raise
        meter.read_status(response.status_code)
        return with_body(response, Body(response, meter, reservation))

    def close(self) -> None:
        self._sender.close()


@dataclass
class AsyncBody(httpx2.AsyncByteStream):
    response: httpx2.Response
    meter: Meter
    reservation: AsyncReservation

    async def __aiter__(self) -> AsyncIterator[bytes]:
        async for data in self.response.aiter_bytes():
            yield self.meter.feed(data)
        yield self.meter.flush()

    async def aclose(self) -> None:
        try:
            await self.response.aclose()
        finally:
            with suppress(RateLimiterError):  # The answer is paid for, so do not lose it.
                await self.reservation.settle(self.meter.call.cost)


class AsyncBudgetTransport(httpx2.AsyncBaseTransport):
    """For `AsyncOpenAI`. It sends the requests with `sender`, which can have a proxy."""

    def __init__(
        self,
        limiter: AsyncClient,
        team: str,
        settings: Settings | None = None,
        sender: httpx2.AsyncClient | None = None,
    ) -> None:
        self._limiter = limiter
        self._team = team
        self._settings = settings or Settings()
        self._sender = sender or httpx2.AsyncClient(limits=DEFAULT_CONNECTION_LIMITS)

    async def handle_async_request(self, request: httpx2.Request) -> httpx2.Response:
        if is_free(request, self._settings):
            return await self._sender.send(request, stream=True, follow_redirects=False)
        await request.aread()
        try:
            meter = Meter(request, self._settings)
            count = meter.count_request and await self._sender.send(meter.count_request)
            if count and predicts_failure(count):
                return count
            meter.call.estimate(count and parse_object(count.content).get("input_tokens"))
            reservation = await self._limiter.reserve(POLICY, self._team, cost=meter.call.cost)
            require_counted(reservation.result)
        except (UnboundedCostError, RateLimiterError) as error:
            return error_response(error)

        try:
            response = await self._sender.send(meter.request, stream=True, follow_redirects=False)
        except BaseException as error:
            with suppress(RateLimiterError):
                await reservation.settle(0 if isinstance(error, UNSENT_ERRORS) else meter.call.cost)
            raise
        meter.read_status(response.status_code)
        return with_body(response, AsyncBody(response, meter, reservation))

    async def aclose(self) -> None:
        await self._sender.aclose()
