"""Four processes share a provider's limits. See the guide "Calling a rate-limited API"."""

import argparse
import multiprocessing
import threading
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

from provider import Provider

from distributed_rate_limiter import Client, RateLimitExceededError

ACCOUNT = "our-account"
MAX_WAIT = 600  # seconds
WORKERS = 4
JOBS = [300, 300, 300, 100, 100, 100]  # the most tokens that each of a worker's calls may use


def call_provider(url: str, max_tokens: int) -> int:
    """Returns the number of tokens used."""
    without_proxy = build_opener(ProxyHandler({}))
    with without_proxy.open(url, data=str(max_tokens).encode()) as response:
        return int(response.read())


def generate(limiter: Client, url: str, max_tokens: int) -> None:
    while True:
        with limiter.reserve(
            "provider-tokens", ACCOUNT, cost=max_tokens, max_wait=MAX_WAIT
        ) as reservation:
            if not limiter.wait("provider-requests", ACCOUNT, max_wait=MAX_WAIT).allowed:
                reservation.cancel()
                raise TimeoutError("no turn to call the provider")

            try:
                tokens_used = call_provider(url, max_tokens)
            except HTTPError as error:
                if error.code != 429:
                    raise
                retry_after = float(error.headers["Retry-After"])
                paused_for = limiter.pause("provider-requests", ACCOUNT, retry_after)
                print(f"paused all workers for {paused_for:g} s")
                reservation.cancel()
            else:
                reservation.settle(tokens_used)
                return


def work(url: str) -> None:
    # No end user is waiting for these jobs, so they can sit out a long outage of the limiter.
    with Client(timeout=60) as limiter:
        try:
            for max_tokens in JOBS:
                generate(limiter, url, max_tokens)
        except (RateLimitExceededError, TimeoutError) as error:
            print(f"a worker gave up: {error}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--busy", action="store_true", help="the provider refuses the first call")
    provider = Provider(is_busy=parser.parse_args().busy)
    threading.Thread(target=provider.serve_forever, daemon=True).start()

    with multiprocessing.get_context("spawn").Pool(WORKERS) as pool:
        pool.map(work, [provider.url] * WORKERS)
        pool.close()
        pool.join()
    results = provider.results
    print(f"served: {results['served']}, over a limit: {results['over a limit']}")


if __name__ == "__main__":
    main()
