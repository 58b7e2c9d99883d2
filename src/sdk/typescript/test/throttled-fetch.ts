import type { Client } from "distributed-rate-limiter";

export function throttledFetch(limiter: Client, account: string): typeof fetch {
  return async (input, init) => {
    const signal = init?.signal ?? (input instanceof Request ? input.signal : undefined);
    await limiter.wait("provider-requests", account, { maxWaitMs: 600_000, signal });
    const response = await fetch(input, init);
    if (response.status === 429) {
      const retryAfter = response.headers.get("retry-after");
      await limiter.pause("provider-requests", account, retryAfter).catch(console.warn);
    }
    return response;
  };
}
