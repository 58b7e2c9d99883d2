"""Calls the fake provider through LangChain and the transports of examples/budget."""

import asyncio

import httpx2
import openai
from budget import AsyncBudgetTransport, BudgetTransport
from distributed_rate_limiter import AsyncClient, Client
from langchain_openai import ChatOpenAI
from pydantic import BaseModel

from acceptance import expect
from billing_provider import TEXT, Provider
from cluster import run_cluster

CAP = 100_000
MAX_ESTIMATE = 10_000


class Word(BaseModel):
    text: str


class Answer(BaseModel):
    word: Word


def f() -> str:
    """A tool."""
    return "result"


async def make_ordinary_calls(llm, prompt):
    answer = await asyncio.to_thread(llm.invoke, prompt)
    expect(answer.text == TEXT, f"got {answer}")
    chunks = [chunk async for chunk in llm.astream(prompt)]
    expect(chunks, "the stream is empty")
    parsed = await llm.with_structured_output(Answer).ainvoke(prompt)
    expect(parsed.word.text == TEXT, f"got {parsed}")

    agent = llm.bind_tools([f])
    call = await agent.ainvoke(prompt)
    result = {"role": "tool", "tool_call_id": call.tool_calls[0]["id"], "content": f()}
    answer = await agent.ainvoke([prompt, call, result])
    expect(answer.text == TEXT and not answer.tool_calls, f"got {answer}")


async def main(limiter, async_limiter):
    provider = Provider()
    server = await asyncio.start_server(provider.serve, "127.0.0.1", 0)
    for team in ["chat", "responses"]:
        async_transport = AsyncBudgetTransport(async_limiter, team)
        llm = ChatOpenAI(
            model="gpt-4.1",
            max_tokens=1000,
            use_responses_api=team == "responses",
            base_url=f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/v1",
            api_key="unused",
            http_client=httpx2.Client(transport=BudgetTransport(limiter, team)),
            http_async_client=httpx2.AsyncClient(transport=async_transport),
        )
        await make_ordinary_calls(llm, f"{team} short")
        while provider.bill(team) <= CAP:
            try:
                await llm.ainvoke(f"{team} long")
            except openai.RateLimitError:
                break

        bill = provider.bill(team)
        counted = limiter.usage("team", team).limits[0].used
        expect(CAP - MAX_ESTIMATE <= bill == counted <= CAP, f"billed {bill}, counted {counted}")
        print(f"ok: LangChain with {team}", flush=True)


with run_cluster(1, f'[policy.team]\nlimit = "{CAP}/30day"') as cluster:
    endpoints = cluster["endpoints"]
    asyncio.run(main(Client(endpoints, timeout=60), AsyncClient(endpoints, timeout=60)))
