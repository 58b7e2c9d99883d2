"""Throttles every request of an `openai` client, including its own retries."""

import json
from contextlib import suppress

import httpx2
import openai

from distributed_rate_limiter import Client, UnavailableError

ACCOUNT = "our-account"


class Throttle(httpx2.HTTPTransport):
    def __init__(self, limiter: Client) -> None:
        super().__init__()
        self.limiter = limiter

    def handle_request(self, request: httpx2.Request) -> httpx2.Response:
        body = json.loads(request.content)
        estimate = len(request.content) // 4 + body["max_completion_tokens"]
        checks = [("provider-requests", ACCOUNT, 1), ("provider-tokens", ACCOUNT, estimate)]

        with self.limiter.reserve_all(checks, max_wait=600) as reservation:
            response = super().handle_request(request)
            with suppress(UnavailableError):  # An outage must not cost us the response.
                if response.status_code == 429:
                    retry_after = response.headers.get("Retry-After")
                    self.limiter.pause("provider-requests", ACCOUNT, retry_after)
                    reservation.settle(1, 0)
                elif response.is_success and not body.get("stream"):
                    response.read()
                    reservation.settle(1, response.json()["usage"]["total_tokens"])
            return response


def throttled_openai(limiter: Client) -> openai.OpenAI:
    return openai.OpenAI(http_client=httpx2.Client(transport=Throttle(limiter)))
