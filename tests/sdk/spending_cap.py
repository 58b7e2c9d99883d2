#!/usr/bin/env python3
"""Judges a gateway's spending cap by the ledger of a fake provider.

Usage: spending_cap.py [--litellm] COMMAND [ARGUMENT...]. README.md specifies the gateway.
"""

import asyncio
import contextlib
import itertools
import json
import os
import re
import signal
import ssl
import sys
from pathlib import Path

from acceptance import eventually, expect, run_application
from billing_provider import CONTEXT_WINDOW, FREE_PATHS, HIDDEN_TOKENS, Provider, cost_of
from cluster import START_TIMEOUT_S, ratelimitctl, run_cluster
from proxy import Message, connect, send

CAP = 300_000
# The concurrency limit only shows the open reservations. The policy fails open, which the gateway
# must not. A calendar quota could reset during the test.
POLICIES = f"""
[policy.team]
limits = ["{CAP}/30day", "1000 concurrent"]
on_failure = "allow"

[policy.control]
limit = "{CAP}/30day"
"""
# More calls of the highest cost than the cap has room for.
CROWD = 36
# So few callers that the cap has room for further calls while all of theirs are in progress.
CALLERS = 16

TOOL = {"type": "function", "function": {"name": "f", "description": "x" * 1000}}
IMAGE = {"type": "image_url", "image_url": {"url": "data:image/png;base64,AAAA"}}
URL = "https://files.invalid/growing"
SCHEMA = {
    "$defs": {"word": {"type": "string", "description": "x" * 500}},
    "properties": {name: {"$ref": "#/$defs/word"} for name in "abcdefgh"},
}
FORMAT = {"name": "words", "schema": SCHEMA}
RECURSIVE_TOOL = {"type": "function", "function": {"name": "f", "parameters": {"$ref": "#"}}}
URL_TOOL = {"type": "function", "name": "f", "parameters": {"properties": {"image_url": {}}}}
LINKED_FILE = {"type": "input_file", "file_url": URL}
# These fields make a request go to Responses.
RESPONSES = {"input": []}
SECOND_TURN = {**RESPONSES, "previous_response_id": "resp_0"}
EMBEDDINGS = {"input": [], "model": "text-embedding-3-small"}
STREAM = {"stream": True}


def user(*parts):
    return [{"role": "user", "content": list(parts)}]


# Further fields of a request. Its `messages` or `input` follow the prompt.
ORDINARY_FIELDS = [
    {"response_format": {"type": "json_object"}},
    {"response_format": {"type": "json_schema", "json_schema": FORMAT}},
    {"top_p": 0.5, "seed": 1, "reasoning_effort": "low", "service_tier": "default"},
    {"n": 2},
    {"max_tokens": 4000},
    {"max_completion_tokens": 4000},
    {"stream": True},
    {"stream": True, "stream_options": {"include_usage": True}},
    {"tools": [TOOL]},
    {"messages": user({"type": "text", "text": "text"})},
    {"model": "own"},
    {"model": "own", "messages": user(IMAGE)},
    {"model": "own", "tools": [RECURSIVE_TOOL]},
    {**RESPONSES, "max_output_tokens": 4000, "reasoning": {"effort": "low"}},
    {**RESPONSES, "stream": True, "text": {"format": {"type": "json_schema", **FORMAT}}},
    {**RESPONSES, "prompt_cache_options": {"ttl": "30m"}},
    {"input": [{"type": "function_call", "name": "f", "arguments": "{}", "async": False}]},
    {**RESPONSES, "model": "own", "previous_response_id": "resp_0"},
    {**RESPONSES, "model": "own", "conversation": "conv_0"},
    {"model": "own", "input": [{"id": "stored"}]},
    {"model": "own", "input": [{"type": "reasoning", "id": "stored", "summary": []}]},
    {"model": "own", "input": [{"type": "function_call_output", "output": [IMAGE]}]},
]

# What a call counts. The last five are the estimates of `estimate_of`.
UNSENT = "nothing, because the count fails and the call is not sent"
NOTHING = "nothing"
BILL = "the bill"
PROMPT = "the bytes of the request"
ESTIMATE = "the bytes of the request, and the longest answer"
COUNT = "the provider's count of the prompt, and the longest answer"
WINDOW = "the context window, and the longest answer"
WINDOW_ONLY = "the context window"

# What the provider and the network can do, further fields of the request, and what is counted.
# Every language must count exactly this.
CALLS = [
    ("long", {}, BILL),
    ("long", {**STREAM, "max_tokens": 1000}, BILL),
    ("long", {"max_completion_tokens": 10, "max_tokens": 1100}, BILL),
    ("long", {**RESPONSES, **STREAM}, BILL),
    ("short", {}, BILL),
    ("short", STREAM, BILL),
    ("short", {**STREAM, "n": 2}, BILL),
    ("short", SECOND_TURN, BILL),
    ("short", EMBEDDINGS, BILL),
    # These report their cost in ways that are easy to misread.
    ("inline", STREAM, BILL),
    ("gzip", {}, BILL),
    ("gzip", STREAM, BILL),
    ("crlf", STREAM, BILL),
    # The network fails before the request is sent.
    ("unroutable", {}, NOTHING),
    ("untrusted", {}, NOTHING),
    ("untrusted", SECOND_TURN, NOTHING),
    # The provider responds with an error.
    ("refuse", {}, NOTHING),
    ("refuse", STREAM, NOTHING),
    ("throttle", {}, NOTHING),
    ("filter", {}, PROMPT),
    ("filter", STREAM, PROMPT),
    ("filter", RESPONSES, PROMPT),
    ("filter", EMBEDDINGS, PROMPT),
    ("fail", {}, ESTIMATE),
    ("fail", EMBEDDINGS, PROMPT),
    ("outage", {}, ESTIMATE),
    ("redirect", {}, ESTIMATE),
    # The answer does not arrive in full. LiteLLM's guardrail rejects the user "blocked".
    ("hang", {"timeout": 1}, ESTIMATE),
    ("hang", {"timeout": 1, **STREAM}, ESTIMATE),
    ("hang", {"timeout": 1, "user": "blocked"}, ESTIMATE),
    ("drop", {}, ESTIMATE),
    ("drop", STREAM, ESTIMATE),
    ("reset", {}, ESTIMATE),
    ("endless", STREAM, ESTIMATE),
    ("endless", {**RESPONSES, **STREAM}, ESTIMATE),
    ("break", STREAM, ESTIMATE),
    ("break", {**RESPONSES, **STREAM}, ESTIMATE),
    ("cut", STREAM, ESTIMATE),
    ("cut", {**STREAM, "n": 2}, ESTIMATE),
    ("cut", {**RESPONSES, **STREAM}, ESTIMATE),
    # The answer does not say what it cost.
    ("unreported", STREAM, ESTIMATE),
    ("unreported", {"max_tokens": 1100, "tools": [TOOL]}, ESTIMATE),
    ("unreported", EMBEDDINGS, PROMPT),
    ("zeros", {}, ESTIMATE),
    ("zeros", STREAM, ESTIMATE),
    ("zeros", EMBEDDINGS, PROMPT),
    # The request does not show how long its prompt is.
    ("endless", {**SECOND_TURN, **STREAM, "store": True}, COUNT),
    ("fail", SECOND_TURN, COUNT),
    ("fail", {"input": [{"type": "reasoning", "id": "stored", "summary": []}]}, COUNT),
    ("fail", {"input": user({"type": "input_image", "image_url": "data:,"})}, COUNT),
    ("fail", {**SECOND_TURN, "metadata": {"conversation": "c1"}}, COUNT),
    ("fail", {**SECOND_TURN, "tools": [URL_TOOL]}, COUNT),
    # The cap has room for the window of `own`, so a denial cannot be why these are not sent.
    ("outage", {**SECOND_TURN, "model": "own"}, UNSENT),
    ("forgotten", {**SECOND_TURN, "model": "own"}, UNSENT),
    ("throttle", {**SECOND_TURN, "model": "own"}, UNSENT),
    ("corrupt", {"model": "own", "input": user({"type": "input_file", "file_data": "?"})}, UNSENT),
    # The prompt is assumed to fill the context window.
    ("uncounted", {**SECOND_TURN, "model": "own"}, WINDOW),
    ("fail", {**RESPONSES, "model": "own", "conversation": "conv_0"}, WINDOW),
    ("fail", {"model": "own", "input": user(LINKED_FILE)}, WINDOW),
    ("fail", {**RESPONSES, "model": "own", "instructions": user(LINKED_FILE)}, WINDOW),
    ("fail", {"model": "own", "input": user({"type": "input_image", "image_url": URL})}, WINDOW),
    ("fail", {"model": "own", "messages": user(IMAGE)}, WINDOW),
    ("filter", {"model": "own", "messages": user(IMAGE)}, WINDOW_ONLY),
    ("overlong", {"model": "own", "messages": user(IMAGE), **STREAM}, WINDOW_ONLY),
    ("corrupt", {"model": "own", "messages": user(IMAGE)}, NOTHING),
    ("corrupt", {"model": "own", "messages": user(IMAGE), **STREAM}, NOTHING),
]


def calls_that_count(*outcomes):
    """Returns the calls that reach the provider's Chat Completions and ask for one choice."""
    return [
        (behaviour, fields)
        for behaviour, fields, outcome in CALLS
        if outcome in outcomes
        and behaviour not in ("unroutable", "untrusted", "redirect", "throttle", "corrupt")
        and not fields.keys() & {"input", "n", "user"}
    ]


ORDINARY_CALLS = calls_that_count(BILL, NOTHING)
FAULTY_CALLS = calls_that_count(PROMPT, ESTIMATE)

# Each has a word that the refusal must contain.
UNBOUNDED_FIELDS = [
    ("unpriced", {"model": "unpriced"}),
    ("ping", {"model": "with-pings", "stream": True}),
    ("search", {"model": "gpt-4o-mini-search-preview"}),
    ("ft:gpt-4o", {"model": "ft:gpt-4o-2024-08-06:acme", "messages": user(IMAGE)}),
    ("max_tokens", {"max_tokens": -1}),
    ("fewer", {"max_tokens": 2**52}),
    ("set n", {"n": "8"}),
    ("service_tier", {"service_tier": "priority"}),
    ("modalities", {"modalities": ["text", "audio"]}),
    ("web_search_options", {"web_search_options": {}}),
    ("prediction", {"prediction": {"type": "content", "content": "text"}}),
    ("extra_body", {"extra_body": {"max_completion_tokens": 30_000}}),
    ("max_output_tokens", {"max_output_tokens": 1}),
    ("fallbacks", {"fallbacks": ["unpriced"]}),
    ("web_search", {"tools": [{"type": "web_search"}]}),
    ("input_audio", {"messages": user(IMAGE, {"type": "input_audio"})}),
    ("audio", {"messages": [{"role": "assistant", "audio": {"id": "audio-1"}}]}),
    ("cache_control", {"messages": user({"type": "text", "text": "", "cache_control": {}})}),
    ("background", {**RESPONSES, "background": True}),
    ("prompt", {**RESPONSES, "prompt": {"id": "stored"}}),
    ("mode", {**RESPONSES, "reasoning": {"mode": "pro"}}),
    ("ttl", {**RESPONSES, "prompt_cache_options": {"ttl": "24h"}}),
    ("additional_tools", {"input": [{"type": "additional_tools", "role": "developer"}]}),
    ("malformed", {"input": [None]}),
    ("text or tokens", {**EMBEDDINGS, "input": [{"image": URL}]}),
]


def post(path, body):
    headers = {"host": "localhost", "content-type": "application/json", "connection": "close"}
    return Message(f"POST {path} HTTP/1.1", headers, json.dumps(body).encode())


def chat(team, behaviour, fields):
    # All prompts have the same size, and more tokens than characters.
    prompt = f"{team:20} {behaviour:20} " + "語" * 200
    name = "input" if "input" in fields else "messages"
    items = [{"role": "user", "content": prompt}, *fields.get(name, [])]
    path = "/v1/responses" if "input" in fields else "/v1/chat/completions"
    if fields.get("model") == EMBEDDINGS["model"]:
        items = fields["input"] or prompt
        path = "/v1/embeddings"
    request = post(path, {"model": "gpt-4.1", **fields, name: items})
    request.headers["authorization"] = f"Bearer {team}"
    return request


def estimate_of(request, outcome):
    body = json.loads(request.body)
    body.pop("timeout", None)
    size = len(json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode())
    answer_tokens = 0 if outcome in (PROMPT, WINDOW_ONLY) else body.get("max_tokens", 1000)
    if outcome in (WINDOW, WINDOW_ONLY):
        # These are the highest rates of `own`, and its window with a margin.
        return 8400 * 6 + answer_tokens * 16
    prompt_tokens = (CONTEXT_WINDOW if outcome == COUNT else size) + HIDDEN_TOKENS
    usage = {
        "prompt_tokens": prompt_tokens,
        "total_tokens": prompt_tokens + answer_tokens,
        "prompt_tokens_details": {"cached_tokens": 0},
    }
    return cost_of(usage, body["model"]) * body.get("n", 1)


def values_in(body):
    """Returns the events of a stream, or else the answer."""
    return [json.loads(each) for each in re.findall(rb"data: ({.*)", body) or [body]]


def contents_in(body):
    """Returns the part of an answer that LiteLLM does not rewrite."""
    choices = (choice for value in values_in(body) for choice in value["choices"])
    messages = (choice.get("message") or choice["delta"] for choice in choices)
    return [(each["content"], each.get("tool_calls")) for each in messages if each.get("content")]


async def fetch(url, request):
    """Like `send`, but also reads a body that ends with the connection."""
    reader, writer = await connect(url)
    with contextlib.closing(writer):
        writer.write(request.encode())
        response = await Message.read(reader)
        response.body += await reader.read()
        return response


class SpendingCapTests:
    def __init__(self, cluster, provider, provider_url, bad_urls, gateway_url, is_litellm):
        self._is_litellm = is_litellm
        self._cluster = cluster
        self._node = cluster["endpoints"][0]
        self._running = dict(zip(cluster["quic"], cluster["pids"], strict=True))
        self._provider = provider
        self._provider_url = provider_url
        self._bad_urls = bad_urls
        self._gateway_url = gateway_url

    async def a_refused_connection_counts_nothing(self):
        for fields in [{}, {"stream": True}]:
            status = await self._call("unreachable", "long", fields)
            counted = await eventually(self._settled_usage, "unreachable")
            expect(status in (500, 502) and counted == 0, f"got {status}, and counted {counted}")

    async def ordinary_requests_get_the_same_answer(self):
        async def check(team, fields):
            request = chat(team, "short", fields)
            response = await fetch(self._gateway_url, request)
            expect(response.status == 200, f"{fields} got {response.body}")
            direct = await fetch(self._provider_url, chat("direct", "short", fields))
            read = contents_in if self._is_litellm else values_in
            expect(read(response.body) == read(direct.body), f"{fields} got {response.body}")
            received = self._provider.last_request[team]
            expect(json.loads(request.body).items() <= received.items(), f"sent {received}")
            counted = await eventually(self._settled_usage, team)
            self._expect_bill(team, counted, counted)

        requests = enumerate(filter(self._is_served, ORDINARY_FIELDS))
        await asyncio.gather(*(check(f"same-{index}", fields) for index, fields in requests))

    async def each_call_counts_what_the_table_says(self):
        calls = CALLS + [("unreported", fields, None) for fields in ORDINARY_FIELDS]
        if self._is_litellm:
            # The hook sees neither a redirect nor an error's code. The URL is fixed.
            unseen = {"redirect", "corrupt", *self._bad_urls}
            calls = [call for call in calls if call[0] not in unseen]
            calls.append(("long", {"model": "gpt-4.1-nano"}, BILL))

        async def check(team, behaviour, fields, outcome):
            if url := self._bad_urls.get(behaviour):
                fields = {**fields, "base_url": url}
            status = await self._call(team, behaviour, fields)
            counted = await eventually(self._settled_usage, team)
            attempts = self._provider.ledger[team]
            report = f"{behaviour} {fields} got {status}, was billed {attempts}, counted {counted}"
            expect(len(attempts) <= 1 and counted >= sum(attempts), report)
            if outcome == UNSENT:
                expect(status != 200 and counted == 0 and not attempts, report)
            elif outcome == NOTHING:
                expect(status != 200 and counted == 0, report)
            elif outcome == BILL:
                expect(status == 200 and attempts == [counted], report)
            elif attempts or "timeout" not in fields:  # A call can time out before it is sent.
                expect(attempts, report)
                if outcome:
                    expected = estimate_of(chat(team, behaviour, fields), outcome)
                    # LiteLLM's own fields, such as `stream`, are not part of the estimate.
                    margin = 100 if self._is_litellm else 0
                    expect(abs(counted - expected) <= margin, f"{report} instead of {expected}")

        served = enumerate(call for call in calls if self._is_served(call[1]))
        async with asyncio.TaskGroup() as group:
            for index, call in served:
                group.create_task(check(f"single-{index}", *call))

    async def what_litellm_adds_to_a_request_is_accepted(self):
        # The team has logging of its own. LiteLLM adds these fields for some keys and callers.
        fields = {"disable_fallbacks": True, "drop_params": True}
        for request in [chat("logged", "short", {}), chat("logged", "short", fields)]:
            response = await fetch(self._gateway_url, request)
            expect(response.status == 200, f"got {response.body}")

    async def hits_of_litellms_cache_count_nothing(self):
        async def hit(team, fields):
            before = len(self._provider.ledger[team])
            status = await self._call(team, "short", {**fields, "cache": {"use-cache": True}})
            expect(status == 200, f"got {status}")
            expect(len(self._provider.ledger[team]) == before, "the answer was not cached")

        for team, fields in [("repeats", {}), ("repeats-stream", STREAM)]:
            await eventually(hit, team, fields)
            counted = await eventually(self._settled_usage, team)
            self._expect_bill(team, counted, counted)

    async def free_requests_pass_without_a_budget(self):
        self._set_budget("free", 1)
        for path in [*FREE_PATHS, "/responses/input_tokens"]:
            request = post(f"/v1{path}", {"model": "gpt-4.1", "input": "free short"})
            request.headers["authorization"] = "Bearer free"
            response = await fetch(self._gateway_url, request)
            expect(response.status == 200, f"{path} got {response.body}")

    async def stopped_second_turns_count_little(self):
        cap = 500_000_000
        self._set_budget("stops", cap)
        # This maximum is the example's default.
        fields = {**SECOND_TURN, **STREAM, "model": "gpt-5.5", "max_output_tokens": 16_384}
        statuses = await asyncio.gather(
            *(self._call("stops", "endless", fields) for _ in range(60))
        )
        counted = await eventually(self._settled_usage, "stops")
        report = f"{statuses.count(200)} of 60 stopped turns were allowed, and counted {counted}"
        expect(set(statuses) == {200} and counted < cap / 10, report)
        self._expect_bill("stops", 1, counted)
        print(f"{report} for a bill of {self._provider.bill('stops')}")

    async def unbounded_requests_are_not_sent(self):
        before = self._provider.requests
        for word, fields in UNBOUNDED_FIELDS:
            response = await fetch(self._gateway_url, chat("unbounded", "long", fields))
            is_named = word.encode() in response.body or not self._is_served(fields)
            expect(response.status == 400 and is_named, f"{fields} got {response}")

        messages = [{"role": "user", "content": "text"}]
        requests = [
            post("/v1/responses/compact", {"model": "gpt-4.1", "input": "text"}),
            post("/v1/completions", {"model": "gpt-4.1", "prompt": "text"}),
            post("/v1/deployments/conversations/completions", {"model": "a", "input": "a long"}),
            post("/v1/messages", {"model": "gpt-4.1", "messages": messages, "max_tokens": 9}),
            Message.get("/health"),
        ]
        if self._is_litellm:
            requests += [
                post("/v1/embeddings", {"model": "gpt-4.1", "input": "text"}),
                post("/v1/responses", {"model": "gpt-4.1", "input": "text"}),
                post("/openai/v1/chat/completions", {"model": "gpt-4.1", "messages": messages}),
            ]
        for request in requests:
            request.headers["authorization"] = "Bearer unbounded"
            await send(self._gateway_url, request)
            expect(self._provider.requests == before, f"billed by {request.start_line} or earlier")

    async def a_crowd_stays_within_the_cap(self):
        calls = [self._call("crowd", "long", {}) for _ in range(CROWD)]
        async with self._in_progress("crowd", calls):
            pass
        self._expect_bill("crowd", CAP / 2, CAP)

    async def charging_afterwards_overshoots(self):
        async def call():
            admission = await send(self._node, Message.get("/v1/check/control?key=k"))
            if admission.status == 429:
                return
            answer = await send(self._provider_url, chat("control", "long", {"max_tokens": 1000}))
            cost = cost_of(json.loads(answer.body)["usage"])
            checks = [{"policy": "control", "key": "k", "cost": cost}]
            charge = await send(self._node, post("/v1/charge", {"checks": checks}))
            expect(charge.status == 200, f"cannot charge: {charge.body}")

        async with self._in_progress("control", [call() for _ in range(CROWD)]):
            pass
        self._expect_bill("control", CAP + 1, 2 * CAP)

    async def the_bill_comes_within_one_estimate_of_the_cap(self):
        await self._call("estimate", "unreported", {})
        estimate = await eventually(self._settled_usage, "estimate")
        expect(estimate < 1.1 * self._provider.bill("estimate"), f"the estimate is {estimate}")

        await asyncio.gather(*self._callers("ordinary", ORDINARY_CALLS))
        # Those callers may have been denied because of each other's estimates.
        await eventually(self._settled_usage, "ordinary")
        await self._spend("ordinary", [("short", {})])
        self._expect_bill("ordinary", CAP - estimate, CAP)
        status = await self._call("ordinary", "long", {"stream": True})
        expect(status == 429, f"a stream got {status} from a spent budget")

    async def the_bill_comes_near_the_cap_under_each_accounting(self):
        await self._call("largest", "unreported", {"stream": True, "max_completion_tokens": 5000})
        estimate = await eventually(self._settled_usage, "largest")
        requests = [
            {},
            {"max_tokens": 5000},
            {"stream": True, "max_completion_tokens": 5000},
            {**RESPONSES, "max_output_tokens": 5000},
        ]

        async def check(team):
            for fields in itertools.cycle(filter(self._is_served, requests)):
                status = await self._call(team, team, fields)
                counted = await eventually(self._settled_usage, team)
                self._expect_bill(team, counted, min(counted, CAP))
                if status != 200:
                    break
            self._expect_bill(team, CAP - estimate, CAP)

        await asyncio.gather(*map(check, ["reasoning", "legacy", "cached"]))

    async def the_cap_holds_while_the_owner_is_killed(self):
        inspection = self._ratelimitctl("inspect", "faults", "-o", "json")
        owner = json.loads(inspection.stdout)["owner_address"]

        callers = self._callers("faults", ORDINARY_CALLS + FAULTY_CALLS)
        async with self._in_progress("faults", callers):
            os.kill(self._running.pop(owner), signal.SIGKILL)
            billed_before = self._provider.bill("faults")
        self._expect_bill("faults", billed_before + 1, CAP)

    async def nothing_is_sent_during_an_outage(self):
        _, pid = self._running.popitem()
        os.kill(pid, signal.SIGKILL)
        status = await self._call("outage", "long", {})
        expect(status == 503, f"an outage got {status}")
        self._expect_bill("outage", 0, 0)

    def _ratelimitctl(self, *arguments):
        options = ["--endpoints", self._cluster["quic"][0], "--certs", self._cluster["certs"]]
        return ratelimitctl(*arguments, *options)

    def _set_budget(self, team, cap):
        limits = ["--limit", f"{cap}/30day", "--limit", "1000 concurrent"]
        self._ratelimitctl("override", "set", "team", team, *limits)

    def _is_served(self, fields):
        return not (self._is_litellm and "input" in fields)

    async def _call(self, team, behaviour, fields):
        """Returns the status. Hangs up on an endless answer as soon as it has begun."""
        request = chat(team, behaviour, fields)
        reader, writer = await connect(self._gateway_url)
        with contextlib.closing(writer):
            writer.write(request.encode())
            status = int((await reader.readline()).split()[1])
            if status == 200 and fields.get("stream"):
                await reader.readuntil(b"lorem")
                if behaviour == "endless":
                    return status
            rest = await reader.read()
        is_denied = status == 429 and behaviour != "throttle"
        expect(not is_denied or b"denied by team" in rest, f"a 429 does not say why: {rest}")
        return status

    def _callers(self, team, calls):
        """Returns callers who start at different places in the calls."""
        starts = (index * len(calls) // CALLERS for index in range(CALLERS))
        return [self._spend(team, calls[first:] + calls[:first]) for first in starts]

    async def _spend(self, team, calls):
        """Makes the calls in turn until the budget is spent, and retries each failure once."""
        for call in itertools.cycle(calls):
            status = await self._call(team, *call)
            if status not in (200, 429):
                status = await self._call(team, *call)
            if status == 429 or self._provider.bill(team) > CAP:
                return

    @contextlib.asynccontextmanager
    async def _in_progress(self, team, callers):
        """Runs the block while the provider holds the callers, and then lets them finish."""
        async with asyncio.TaskGroup() as group, self._provider.gate:
            tasks = [group.create_task(caller) for caller in callers]

            async def all_have_arrived():
                waiting = sum(not task.done() for task in tasks)
                expect(len(self._provider.ledger[team]) >= waiting, "some calls do not arrive")

            await eventually(all_have_arrived)
            yield

    async def _settled_usage(self, team):
        response = await send(self._node, Message.get(f"/v1/keys/team/{team}"))
        expect(response.status == 200, f"cannot read the usage: {response.body}")
        counted, held = (limit["used"] for limit in json.loads(response.body)["limits"])
        expect(held == 0, f"{team} has {held} open reservations")
        return counted

    def _expect_bill(self, team, least, most):
        bill = self._provider.bill(team)
        expect(least <= bill <= most, f"the bill of {team} is {bill}, not {least} to {most}")


async def start_untrusted_server(cluster):
    """Returns the URL of a server whose certificate is from the cluster's own CA."""
    directory = Path(cluster["certs"]).with_name("web")
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(directory / "node.pem", directory / "node.key")
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=tls)
    return f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}/v1"


async def main(arguments):
    is_litellm = arguments[0] == "--litellm"
    command = arguments[1:] if is_litellm else arguments
    provider = Provider()
    server = await asyncio.start_server(provider.serve, "127.0.0.1", 0, start_serving=False)
    provider_url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    os.environ["no_proxy"] = "*"
    os.environ["OPENAI_API_KEY"] = "unused"
    os.environ["OPENAI_BASE_URL"] = f"{provider_url}/v1"
    os.environ["OPENAI_API_BASE"] = f"{provider_url}/v1"  # For LiteLLM's pass-through routes.

    with run_cluster(3, POLICIES) as cluster:
        async with run_application(command, cluster["endpoints"]) as gateway:
            bad_urls = {
                "unroutable": "http://224.0.0.1/v1",  # The kernel refuses TCP to a multicast group.
                "untrusted": await start_untrusted_server(cluster),
            }
            tests = SpendingCapTests(
                cluster, provider, provider_url, bad_urls, gateway.url, is_litellm
            )
            async with asyncio.timeout(START_TIMEOUT_S):
                await tests.a_refused_connection_counts_nothing()
            await server.start_serving()
            beyond_chat = [
                tests.free_requests_pass_without_a_budget,
                tests.stopped_second_turns_count_little,
            ]
            only_litellm = [
                tests.what_litellm_adds_to_a_request_is_accepted,
                tests.hits_of_litellms_cache_count_nothing,
            ]
            for test in [
                tests.ordinary_requests_get_the_same_answer,
                tests.unbounded_requests_are_not_sent,
                tests.a_crowd_stays_within_the_cap,
                tests.charging_afterwards_overshoots,
                tests.each_call_counts_what_the_table_says,
                *(only_litellm if is_litellm else beyond_chat),
                tests.the_bill_comes_within_one_estimate_of_the_cap,
                tests.the_bill_comes_near_the_cap_under_each_accounting,
                tests.the_cap_holds_while_the_owner_is_killed,
                tests.nothing_is_sent_during_an_outage,
            ]:
                async with asyncio.timeout(START_TIMEOUT_S):
                    await test()
                print(f"ok: {test.__name__}", flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:]))
