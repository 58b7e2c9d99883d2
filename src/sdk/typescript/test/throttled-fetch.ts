import type { Client } from "distributed-rate-limiter";

const ACCOUNT = "our-account";
const DEFAULT_TOKENS = 250;

function isJson(headers: HeadersInit | undefined): boolean {
  const contentType = new Headers(headers).get("content-type") ?? "";
  return contentType.includes("application/json");
}

function estimateTokens(init: RequestInit | undefined): number {
  if (typeof init?.body !== "string" || !isJson(init.headers)) return DEFAULT_TOKENS;
  const maxTokens = JSON.parse(init.body).max_completion_tokens ?? DEFAULT_TOKENS;
  return Math.floor(init.body.length / 4) + maxTokens;
}

export function throttledFetch(limiter: Client): typeof fetch {
  return async (input, init) => {
    const estimate = estimateTokens(init);
    const checks = [
      { policy: "provider-requests", key: ACCOUNT, cost: 1 },
      { policy: "provider-tokens", key: ACCOUNT, cost: estimate },
    ];
    const options = { maxWaitMs: 600_000, signal: init?.signal ?? undefined };

    const reservation = await limiter.reserveAll(checks, options);
    try {
      const response = await fetch(input, init);
      // Errors of the limiter are only logged here, so that the response is not lost.
      if (response.status === 429) {
        const delay = response.headers.get("retry-after");
        await limiter.pause("provider-requests", ACCOUNT, delay).catch(console.warn);
        await reservation.settle([1, 0]).catch(console.warn); // 1 request, 0 tokens
      } else if (response.ok && isJson(response.headers)) {
        const { usage } = await response.clone().json();
        const tokens = usage?.total_tokens ?? estimate;
        await reservation.settle([1, tokens]).catch(console.warn);
      }
      return response;
    } finally {
      await reservation.close();
    }
  };
}
