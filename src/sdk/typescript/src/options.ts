import { createTransport, environmentVariable } from "#runtime";
import { createTransport as createFetchTransport } from "./fetch-transport.js";
import type { Logger, Outcome } from "./reporter.js";
import { MAX_DELAY_MS } from "./timers.js";
import type { TlsOptions, Transport } from "./transport.js";

export interface ClientOptions {
  /**
   * The HTTP addresses of some or all nodes, such as `http://127.0.0.1:7480`. Defaults to the
   * URLs in the comma-separated environment variable `RATELIMIT_ENDPOINTS`.
   */
  endpoints?: readonly string[];
  /** The bearer token, if the nodes require one. Defaults to `RATELIMIT_TOKEN`. */
  token?: string;
  tls?: TlsOptions;
  /** The deadline of each call, including retries. The default of 3000 outlasts a failover. */
  timeoutMs?: number;
  /**
   * What checks and reservations do during an outage: reject with an `UnavailableError` (the
   * default), or return a decision whose source is `degraded`. `"allow"` does not apply to an error
   * with `failsClosed`, so it never overrides a policy that fails closed.
   */
  onUnavailable?: "throw" | "allow" | "deny";
  /**
   * The number of denials to remember, each for up to a second. Defaults to 0, which turns the cache
   * off. A denial from the cache saves a round trip, but is missing from the nodes' metrics and from
   * the key's recent denials.
   */
  denialCacheSize?: number;
  /**
   * How often to measure the endpoints and choose one of the nearest at random, so that clients
   * spread out. Defaults to a minute.
   */
  rebalanceIntervalMs?: number;
  /** Is told when checks begin to fail and when they recover. Defaults to `console`. */
  logger?: Logger;
  /** Called once for each check, atomic check, charge, wait or reservation. Errors are ignored. */
  onOutcome?: (outcome: Outcome) => unknown;
  /** Replaces the default transport, which is `node:http` on Node and `fetch` elsewhere. */
  fetch?: typeof fetch;
}

/** Validated options, completed from the environment and the defaults. */
export interface Settings {
  urls: URL[];
  token: string | undefined;
  transport: Transport;
  timeoutMs: number;
  onUnavailable: "throw" | "allow" | "deny";
  rebalanceIntervalMs: number;
}

export function resolveOptions(options: ClientOptions): Settings {
  const { tls, fetch } = options;
  const { timeoutMs = 3000, onUnavailable = "throw", rebalanceIntervalMs = 60_000 } = options;
  if (!(Number.isFinite(timeoutMs) && timeoutMs > 0 && timeoutMs <= MAX_DELAY_MS)) {
    throw new RangeError(`timeoutMs must be a positive number below 2^31, but is ${timeoutMs}`);
  }
  requirePositive(rebalanceIntervalMs, "rebalanceIntervalMs");
  if (!["throw", "allow", "deny"].includes(onUnavailable)) {
    throw new TypeError(`onUnavailable must be "throw", "allow" or "deny", not "${onUnavailable}"`);
  }
  return {
    urls: parseEndpoints(options.endpoints ?? endpointsFromEnvironment()),
    token: parseToken(options.token ?? environmentVariable("RATELIMIT_TOKEN")),
    transport: fetch ? createFetchTransport(tls, fetch) : createTransport(tls),
    timeoutMs,
    onUnavailable,
    rebalanceIntervalMs,
  };
}

export function requirePositive(value: number, name: string): void {
  if (typeof value === "number" && value > 0) return;
  throw new RangeError(`${name} must be a positive number, but is ${value}`);
}

function endpointsFromEnvironment(): string[] {
  const items = environmentVariable("RATELIMIT_ENDPOINTS")?.split(",") ?? [];
  // Items without a scheme are QUIC addresses, for ratelimitctl.
  const endpoints = items.map((item) => item.trim()).filter((item) => item.includes("://"));
  if (endpoints.length > 0) return endpoints;
  throw new TypeError(
    "the rate limiter has no endpoints; pass the option endpoints, or add a URL such as http://127.0.0.1:7480 to the comma-separated list in RATELIMIT_ENDPOINTS",
  );
}

function parseEndpoints(endpoints: readonly string[]): URL[] {
  if (!Array.isArray(endpoints) || endpoints.length === 0) {
    throw new TypeError('endpoints must be a list of URLs, such as ["http://127.0.0.1:7480"]');
  }
  return endpoints.map((endpoint) => {
    if (!/^https?:\/\//.test(endpoint)) {
      throw new TypeError(`endpoint "${endpoint}" must start with http:// or https://`);
    }
    return new URL(endpoint);
  });
}

function parseToken(text: string | undefined): string | undefined {
  // A token that was read from a file usually ends with a newline.
  const token = text?.trim();
  // `fetch` would fail as if the network had, and quote the token in its error.
  if (token && /[^ -~]/.test(token)) {
    throw new TypeError("the token must be one line of printable ASCII characters");
  }
  return token;
}
