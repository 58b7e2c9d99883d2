"""Four processes share a provider's limits. See the guide "Calling a rate-limited API"."""

import argparse
import multiprocessing
import os
import threading

import openai
from provider import Provider
from throttle import throttled_openai

from distributed_rate_limiter import Client, RateLimitExceededError

WORKERS = 4
JOBS = [250, 250, 250, 100, 100, 100]  # the most tokens that each of a worker's calls may generate


def generate(llm: openai.OpenAI, max_tokens: int, stream: bool) -> str | None:
    answer = llm.chat.completions.create(
        model="stub",
        messages=[{"role": "user", "content": "Say hello."}],
        max_completion_tokens=max_tokens,
        stream=stream,
    )
    if isinstance(answer, openai.Stream):
        return "".join(chunk.choices[0].delta.content or "" for chunk in answer)
    return answer.choices[0].message.content


def work(stream: bool) -> None:
    # No end user is waiting for these jobs, so a slow limiter is better than a failed call.
    with Client(timeout=60) as limiter, throttled_openai(limiter) as llm:
        try:
            for max_tokens in JOBS:
                text = generate(llm, max_tokens, stream)
                assert text == "Hello."
        except (RateLimitExceededError, openai.RateLimitError) as error:
            print(f"a worker gave up: {error}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stream", action="store_true", help="ask for streamed responses")
    parser.add_argument("--retry-after", default="1", help="the header of the provider's 429s")
    options = parser.parse_args()

    provider = Provider(options.retry_after)
    threading.Thread(target=provider.serve_forever, daemon=True).start()
    os.environ.update(OPENAI_BASE_URL=provider.url, OPENAI_API_KEY="unused")

    with multiprocessing.get_context("spawn").Pool(WORKERS) as pool:
        pool.map(work, [options.stream] * WORKERS)
        pool.close()
        pool.join()
    print(", ".join(f"{result}: {count}" for result, count in provider.results.items()))


if __name__ == "__main__":
    main()
