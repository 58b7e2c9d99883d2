import { createTransport, environmentVariable } from "#runtime";
import { createTransport as createFetchTransport } from "./fetch-transport.js";
import type { Logger, Outcome } from "./reporter.js";
import { MAX_DELAY_MS } from "./timers.js";
import type { TlsOptions, Transport } from "./transport.js";
import { type OptionTypes, validateOptions, validateType } from "./validation.js";

/** The options of a {@link Client}. */
export interface ClientOptions {
  /**
   * The HTTP or HTTPS addresses of some or all nodes, such as `http://127.0.0.1:7480`. The client
   * sends its requests to one endpoint, and moves on to another if that endpoint fails.
   *
   * By default, the client reads the comma-separated environment variable `RATELIMIT_ENDPOINTS`.
   * That variable may list both URLs and the QUIC addresses that `ratelimitctl` needs. The client
   * uses only the URLs.
   */
  endpoints?: readonly string[];
  /**
   * The access token, if the nodes require one. A client token is enough for checks. The methods
   * that change overrides or policies need an admin token. The default is the environment variable
   * `RATELIMIT_TOKEN`.
   */
  token?: string;
  /**
   * The certificates for HTTPS endpoints. This option works only on Node, and cannot be combined
   * with `fetch`. To renew a certificate, assign `cert` and `key` on the same object.
   */
  tls?: TlsOptions;
  /**
   * The longest time that a call may take, in milliseconds. It includes retries, and starts when
   * the call's request is first sent. It must be above 0 and below 2^31. The default is 3000, which
   * is long enough for another node to take over from a node that has failed.
   */
  timeoutMs?: number;
  /**
   * What checks, waits and reservations do during an outage:
   *
   * - `"throw"`, the default, rejects the call with an {@link UnavailableError}.
   * - `"allow"` returns an allowed decision whose `source` is `"degraded"`.
   * - `"deny"` returns a denied decision whose `source` is `"degraded"`, with a `retryAfterMs` of
   *   1000.
   *
   * `"allow"` does not apply to an error that has {@link UnavailableError.failsClosed}. For
   * example, if a node responds that it cannot get a key's counts, and the policy has
   * `on_failure = "deny"`, the call still throws. Errors that are not outages, such as a wrong
   * token, are always thrown.
   */
  onUnavailable?: "throw" | "allow" | "deny";
  /**
   * The number of denials that the client remembers. It repeats a remembered denial for up to a
   * second without asking a node. The default is 0, which turns the cache off.
   *
   * The cache saves round trips when one key is flooded with requests. However, the nodes do not
   * see the repeated denials, so those are missing from their metrics and from the key's recent
   * denials. The cache does not apply to reservations.
   */
  denialCacheSize?: number;
  /**
   * How often the client chooses its endpoint again, in milliseconds. It measures the round trip to
   * each endpoint and picks one of the nearest at random, so that clients spread over the nodes.
   * The value must be above 0, and the default is 60,000.
   */
  rebalanceIntervalMs?: number;
  /**
   * Where the client logs that checks have begun to fail, and that they have recovered. The default
   * is `console`.
   */
  logger?: Logger;
  /**
   * A hook for your own metrics. The client calls it once at the end of each check, peek, charge,
   * wait or reservation. A call with several checks, such as `checkAll`, has one outcome. The
   * client does not wait for the hook, and ignores any error that the hook throws.
   */
  onOutcome?: (outcome: Outcome) => unknown;
  /**
   * A function with which the client sends its requests. By default, the client uses `node:http` on
   * Node, and the global `fetch` on other runtimes. `fetch` chooses its own connections, so with it
   * the client cannot keep a charge off a connection that has died while idle.
   */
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

const OPTION_TYPES: OptionTypes<ClientOptions> = {
  endpoints: ["array", "undefined"],
  token: ["string", "undefined"],
  tls: ["object", "undefined"],
  timeoutMs: ["number", "undefined"],
  onUnavailable: ["string", "undefined"],
  denialCacheSize: ["number", "undefined"],
  rebalanceIntervalMs: ["number", "undefined"],
  logger: ["object", "function", "undefined"],
  onOutcome: ["function", "undefined"],
  fetch: ["function", "undefined"],
};
const PEM = ["string", "object", "undefined"] as const;
const TLS_TYPES: OptionTypes<TlsOptions> = { ca: PEM, cert: PEM, key: PEM };

export function resolveOptions(options: ClientOptions): Settings {
  validateOptions("Client", options, OPTION_TYPES);
  const { tls, fetch, logger = console, denialCacheSize = 0 } = options;
  if (tls) validateOptions("tls", tls, TLS_TYPES);
  validateType("logger", "warn", logger.warn, ["function"]);
  validateType("logger", "info", logger.info, ["function"]);
  if (!Number.isSafeInteger(denialCacheSize) || denialCacheSize < 0) {
    throw new RangeError(
      `denialCacheSize must be a whole number from 0, but is ${denialCacheSize}`,
    );
  }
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
  if (value > 0) return;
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
  if (endpoints.length === 0) {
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
