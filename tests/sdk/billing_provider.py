"""A stand-in for OpenAI's chat completions, which keeps a ledger of what it bills.

It bills as much as a real provider could: a token for each byte of the prompt, and the whole answer
even if nobody reads it. A prompt starts with the team to bill, and with one of these behaviours:

    long         answers with as many tokens as the request allows
    short        answers with 200 tokens
    refuse       responds with 503, and bills nothing
    fail         responds with 500
    drop         closes the connection without a response
    hang         never responds
    endless      streams until the caller hangs up
    break        ends a stream with an error
    cut          ends a stream early, without an error, after the usage of the answer so far
    unreported   leaves out the usage
    zeros        reports a usage of zeros
    inline       reports the usage in the chunk that finishes the answer
"""

import asyncio
import collections
import json

from proxy import Message, serving

PROMPT_PRICE = 2
ANSWER_PRICE = 8
HIDDEN_TOKENS = 500
MODEL_MAX_TOKENS = 32_768
ANSWER = {"role": "assistant", "content": "lorem"}
ERROR = {"error": {"message": "the model has failed", "type": "server_error", "code": 503}}


def usage_of(request, behaviour):
    texts = [message["content"] for message in request["messages"]]
    texts += [tool["function"]["description"] for tool in request.get("tools", [])]
    prompt = len("".join(texts).encode()) + HIDDEN_TOKENS
    maximum = request.get("max_tokens") or request.get("max_completion_tokens") or MODEL_MAX_TOKENS
    answer = min(maximum, 200) if behaviour == "short" else maximum
    return {"prompt_tokens": prompt, "completion_tokens": answer, "total_tokens": prompt + answer}


def cost_of(usage):
    return usage["prompt_tokens"] * PROMPT_PRICE + usage["completion_tokens"] * ANSWER_PRICE


def completion(kind, choices, usage):
    header = {"id": "chatcmpl-1", "object": kind, "created": 1, "model": "gpt-4.1"}
    return {**header, "choices": choices, "usage": usage}


def event(value):
    return f"data: {json.dumps(value)}\n\n".encode()


def chunk(delta, finish_reason=None, usage=None):
    choice = {"index": 0, "delta": delta, "finish_reason": finish_reason}
    return event(completion("chat.completion.chunk", [choice], usage))


def respond(writer, status, body):
    response = Message.response(status, json.dumps(body))
    response.headers["connection"] = "close"
    writer.write(response.encode())


async def stream(writer, request, behaviour, usage):
    writer.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\n")
    writer.write(chunk(ANSWER))
    while behaviour == "endless":
        await asyncio.sleep(0.05)
        writer.write(chunk({"content": str(asyncio.get_running_loop().time())}))
        await writer.drain()
    if behaviour == "break":
        writer.write(event(ERROR))
    elif behaviour == "cut":
        writer.write(chunk({"content": "ipsum"}, usage={**usage, "completion_tokens": 2}))
    elif behaviour == "inline":
        writer.write(chunk({"content": "ipsum"}, "stop", usage) + b"data: [DONE]\n\n")
    else:
        writer.write(chunk({}, "stop"))
        if usage and request.get("stream_options", {}).get("include_usage"):
            writer.write(event(completion("chat.completion.chunk", [], usage)))
        writer.write(b"data: [DONE]\n\n")


class Provider:
    def __init__(self):
        self.requests = 0
        # For each team, the cost of each attempt.
        self.ledger = collections.defaultdict(list)
        # A test holds this to keep calls in progress.
        self.gate = asyncio.Lock()

    def bill(self, team):
        return sum(self.ledger[team])

    async def serve(self, reader, writer):
        with serving(writer):
            message = await Message.read(reader)
            if not message.body:  # LiteLLM asks for the list of models, which is free.
                return respond(writer, 404, ERROR)
            self.requests += 1
            request = json.loads(message.body)
            team, behaviour, *_ = request["messages"][0]["content"].split()
            usage = usage_of(request, behaviour)
            self.ledger[team].append(0 if behaviour == "refuse" else cost_of(usage))
            async with self.gate:
                reported = None if behaviour == "unreported" else usage
            if behaviour == "zeros":
                reported = dict.fromkeys(usage, 0)

            match behaviour:
                case "refuse":
                    respond(writer, 503, ERROR)
                case "fail":
                    respond(writer, 500, ERROR)
                case "drop":
                    pass
                case "hang":
                    await reader.read()
                case _ if request.get("stream"):
                    await stream(writer, request, behaviour, reported)
                case _:
                    choice = {"index": 0, "message": ANSWER, "finish_reason": "stop"}
                    respond(writer, 200, completion("chat.completion", [choice], reported))
