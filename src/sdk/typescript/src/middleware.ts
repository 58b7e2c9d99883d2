// The part of the middleware that does not depend on a framework.

import { withoutPort } from "./address.js";
import { Holders } from "./admitted.js";
import { answerDenial, UNAVAILABLE } from "./denial-message.js";
import { InvalidRequestError, type RateLimiterError, UnavailableError } from "./errors.js";
import { rateLimitHeaders, validateStyle } from "./headers.js";
import type {
  Admission,
  AdmitOptions,
  AtomicDecision,
  Check,
  Decision,
  HeaderStyle,
} from "./types.js";
import { type OptionTypes, validateClient, validateOptions } from "./validation.js";

/** What the middleware needs of a client. A test can give it a stub with this method instead. */
export interface Limiter {
  /** Decides one request, like {@link distributed-rate-limiter!Client.admit | Client.admit}. */
  admit(
    checks: readonly Check[],
    isOpen: () => boolean,
    options?: AdmitOptions,
  ): Promise<Admission>;
}

/** A function that computes a value from the incoming request. It may be asynchronous. */
export type Computed<Request, T> = (request: Request) => T | Promise<T>;

/**
 * Tells the middleware how to turn an incoming request into a check.
 *
 * @typeParam Request What the rule's functions receive. That is the request in Express and
 *   Fastify, and the context in Hono.
 */
export interface Rule<Request> {
  /** The name of the policy, or a function that returns it. */
  policy: string | Computed<Request, string>;
  /**
   * Returns the key that the request counts against. If the key is missing, is empty or has more
   * than 256 bytes, the request is rejected with 400. To let a request without a key pass, use
   * `skip`.
   *
   * If the key is the client's address, it counts without its port. Any other key counts as it is
   * written.
   */
  key: Computed<Request, string | number | undefined>;
  /**
   * The number of permits that the request takes, or a function that returns it. The default is 1.
   * If the cost is negative, is not a whole number or exceeds the limit, the request is rejected
   * with 400.
   */
  cost?: number | Computed<Request, number>;
  /**
   * An inline limit such as `"100/min"`, a list of up to four, or a function that returns them. The
   * policy file must have `allow_inline_limits = true`.
   *
   * If the function can return different windows for the same key, make `policy` return a different
   * name for each window. Otherwise, a request under `10/min` would drop the older counts that
   * `100/hour` still needs.
   */
  limit?: Check["limit"] | Computed<Request, Check["limit"]>;
  /**
   * Returns true if this rule does not apply to the request. The other rules still apply. Any other
   * truthy result, such as a function that was not called, fails the request with a `TypeError`.
   */
  skip?: Computed<Request, boolean>;
}

/** The options that the middleware has in every framework. */
export interface MiddlewareOptions {
  /**
   * Which rate limit headers responses get. The default is `"ietf"`, for which you can also write
   * true. False means `"none"`.
   */
  headers?: HeaderStyle | boolean;
  /**
   * Whether a handler may {@link distributed-rate-limiter!Admitted.refund | refund} its request. The default is false. Each
   * request then takes a second round trip, when it ends.
   */
  refundable?: boolean;
}

/** The decision on a denied check, together with the check's key. */
export interface Denial extends Decision {
  /** The key that was denied. */
  readonly key: string;
}

/** Why the middleware has rejected a request. The hook `onRejected` receives it. */
export interface Rejection {
  /**
   * The status of the default response:
   *
   * - 429 if the request was denied.
   * - 400 if its key or its cost is invalid.
   * - 503 during an outage, or if the nodes have no room for another key or reservation.
   */
  status: 400 | 429 | 503;
  /** The body of the default response. It never contains the key, or an admin's note on a block. */
  message: string;
  /**
   * For a 429, the denial that `message` describes. If several rules have denied the request, this
   * is the denial with the longest wait.
   */
  denial?: Denial;
  /**
   * The request's checks, in the same order as `decision.decisions`. They are absent if the
   * middleware has rejected the key or the cost before calling the client.
   */
  checks?: readonly Check[];
  /** The decisions on all of the request's checks, if the client has returned any. */
  decision?: AtomicDecision;
  /**
   * The error that has led to a 400 or a 503, if there was one. If the request has no key, its code
   * is `key-empty`.
   */
  error?: RateLimiterError;
}

export interface Verdict {
  headers: Record<string, string>;
  decision?: AtomicDecision;
  rejection?: Rejection;
  release?: Admission["release"];
}

const INVALID = {
  status: 400,
  message:
    "The rate limit key or cost is missing or invalid. " +
    "Send the API key or other identifier that this service expects, or a smaller request.",
} as const;
/** Keys and costs come from the incoming request, so these are its sender's fault. */
const SENDER_ERRORS = ["key-empty", "key-too-long", "cost-above-limit"];
const NO_ROOM_ERRORS = ["new-key-refused", "too-many-reservations", "key-overloaded"];

const RULE_TYPES: OptionTypes<Rule<unknown>> = {
  policy: ["string", "function"],
  key: ["function"],
  cost: ["number", "function", "undefined"],
  limit: ["string", "array", "function", "undefined"],
  skip: ["function", "undefined"],
};
const OPTION_TYPES = {
  headers: ["string", "boolean", "undefined"],
  refundable: ["boolean", "undefined"],
  onRejected: ["function", "undefined"],
};

/**
 * Validates the arguments of `rateLimit`, and returns a function that decides a request.
 *
 * @param isAddress Says whether a key is the address of the request's client.
 */
export function createEvaluator<Request extends object>(
  limiter: Limiter,
  ruleOrRules: Rule<Request> | readonly Rule<Request>[],
  options: MiddlewareOptions,
  isAddress: (key: string, request: Request) => boolean,
): (request: Request, isOpen: () => boolean) => Promise<Verdict> {
  const rules = [ruleOrRules].flat();
  validateClient("rateLimit", limiter, "admit");
  validateOptions("rateLimit", options, OPTION_TYPES);
  if (rules.length === 0) throw new TypeError("rateLimit needs at least one rule");
  rules.forEach(validateRule);
  const { headers = true, refundable = false } = options;
  const style = headers === true ? "ietf" : headers === false ? "none" : headers;
  validateStyle('"headers" of rateLimit', style);

  return async (request, isOpen) => {
    const checks: Check[] = [];
    for (const rule of rules) {
      if (await isExempt(rule, request)) continue;
      const key = (await rule.key(request)) ?? "";
      // The rule's other functions may rely on what the request lacks.
      if (key === "") return { headers: {}, rejection: missingKey() };
      const check = await checkOf(rule, request, key);
      if (!check) return { headers: {}, rejection: { ...INVALID } };
      const address = withoutPort(check.key);
      const hasPort = address !== check.key && isAddress(check.key, request);
      checks.push(hasPort ? { ...check, key: address } : check);
    }
    const holders = new Holders();
    if (checks.length === 0) {
      holders.admit(request, refundable);
      return { headers: {} };
    }

    let admission: Admission;
    try {
      admission = await limiter.admit(checks, () => holders.isKept || isOpen(), { refundable });
    } catch (error) {
      return verdictOnError(checks, error);
    }
    const { allowed, retryAfterMs, decisions } = admission;
    const decision = { allowed, retryAfterMs, decisions };
    const verdict = { headers: rateLimitHeaders(decision, style), decision };
    if (!allowed) return { ...verdict, rejection: rejectionOf(checks, decision) };
    holders.admit(request, refundable, decision, admission);
    return { ...verdict, release: admission.release && (() => holders.endResponse()) };
  };
}

function validateRule<Request>(rule: Rule<Request>): void {
  validateOptions("a rule", rule, RULE_TYPES);
  const { policy, cost, limit } = rule;
  if (policy === "") throw new TypeError('"policy" of a rule must not be empty');
  if (typeof cost === "number" && !isValidCost(cost)) {
    throw new TypeError(`"cost" of a rule must be a whole number from 0, but is ${cost}`);
  }
  if (limit === undefined || typeof limit === "function") return;
  const limits = [limit].flat();
  if (limits.length === 0 || limits.some((each) => typeof each !== "string" || each === "")) {
    throw new TypeError('"limit" of a rule must be one or more limits such as "100/min"');
  }
}

async function isExempt<Request>(rule: Rule<Request>, request: Request): Promise<boolean> {
  const result: unknown = await rule.skip?.(request);
  // A function that was not called would exempt every request.
  if (result && result !== true) {
    throw new TypeError(
      `"skip" of a rule must return a boolean, not a value of type ${typeof result}`,
    );
  }
  return result === true;
}

function missingKey(): Rejection {
  const error = new InvalidRequestError("the request has no key", { code: "key-empty" });
  return { ...INVALID, error };
}

/** Returns nothing if the request's key or cost cannot be sent, such as the list in `?id=1&id=2`. */
async function checkOf<Request>(
  rule: Rule<Request>,
  request: Request,
  key: string | number,
): Promise<Check | undefined> {
  const isValidKey = typeof key === "string" ? !/\p{Surrogate}/u.test(key) : Number.isFinite(key);
  const cost = typeof rule.cost === "function" ? await rule.cost(request) : (rule.cost ?? 1);
  if (!isValidKey || !isValidCost(cost)) return undefined;

  const policy = typeof rule.policy === "function" ? await rule.policy(request) : rule.policy;
  const limit = typeof rule.limit === "function" ? await rule.limit(request) : rule.limit;
  return { policy, key: String(key), cost, limit };
}

function isValidCost(cost: number): boolean {
  return Number.isSafeInteger(cost) && cost >= 0;
}

function verdictOnError(checks: readonly Check[], error: unknown): Verdict {
  if (error instanceof UnavailableError) {
    const rejection = { ...UNAVAILABLE, checks, error };
    return { headers: { "Retry-After": error.headers["Retry-After"] ?? "1" }, rejection };
  }
  if (error instanceof InvalidRequestError && NO_ROOM_ERRORS.includes(error.code)) {
    return { headers: { "Retry-After": "1" }, rejection: { ...UNAVAILABLE, checks, error } };
  }
  if (error instanceof InvalidRequestError && SENDER_ERRORS.includes(error.code)) {
    return { headers: {}, rejection: { ...INVALID, checks, error } };
  }
  throw error;
}

function rejectionOf(checks: readonly Check[], decision: AtomicDecision): Rejection {
  const keyed = decision.decisions.map(
    (each, index): Denial => ({ ...each, key: checks[index]?.key ?? "" }),
  );
  return { ...answerDenial(keyed, decision.retryAfterMs), checks, decision };
}
