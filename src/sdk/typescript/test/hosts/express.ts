import { RateLimitStore } from "distributed-rate-limiter/express-rate-limit";
import express, { type Request } from "express";
import {
  type Options,
  type RateLimitRequestHandler,
  rateLimit,
  type Store,
} from "express-rate-limit";
import { type Options as SlowDownOptions, slowDown } from "express-slow-down";
import { type RedisReply, RedisStore } from "rate-limit-redis";
import {
  type Backend,
  type Case,
  HOUR_MS,
  type Host,
  IPV6_REQUESTS,
  ODD_KEY_CASE,
  OUTAGE_CASE,
} from "./compare.js";
import { SILENT_LOGGER } from "./servers.js";

const DEFAULTS = { windowMs: HOUR_MS, logger: SILENT_LOGGER };
const ADDRESS = "127.0.0.1";
const PRO = { plan: "pro" };

function createStore(backend: Backend, prefix: string): Store {
  if ("client" in backend)
    return new RateLimitStore(backend.client, { prefix, policy: backend.policy });
  const sendCommand = (command: string, ...args: string[]) =>
    backend.redis.call(command, ...args) as Promise<RedisReply>;
  return new RedisStore({ prefix, sendCommand });
}

/** Answers a request that was delayed with 429, so that the two hosts can share their cases. */
function application(middleware: RateLimitRequestHandler, store: Store, property: string) {
  const app = express().set("env", "test").set("trust proxy", 1);
  app.get("/get", async (_req, res) => res.json((await middleware.getKey(ADDRESS))?.totalHits));
  app.get("/reset", (_req, res) => {
    void middleware.resetKey(ADDRESS);
    res.sendStatus(204);
  });
  app.get("/decrement", async (_req, res) => {
    await store.decrement(ADDRESS);
    res.sendStatus(204);
  });
  return app.use(middleware, (req, res) => {
    const { limit, used, remaining, delay } = Reflect.get(req, property) ?? {};
    if (delay > 0) res.status(429);
    else if (req.path === "/fail") res.status(401);
    res.json({ limit, used, remaining, delay });
  });
}

const limitOfPlan = async (req: Request) => (req.get("plan") === "pro" ? 4 : 2);
const BY_PLAN = { requests: ["/", "/", "/", PRO, PRO], statuses: [200, 200, 429, 200, 429] };
const REFUND = "A request that takes more than five minutes is not refunded.";
const FAILURES = {
  requests: ["/fail", "/fail", "/fail", "/", "/", "/", "/"],
  statuses: [401, 401, 401, 200, 200, 429, 429],
  note: REFUND,
};

/** The options that express-slow-down passes on to express-rate-limit. */
type SharedOptions = Partial<Omit<Options, "limit" | "max" | "handler">>;

const SHARED_CASES: Case<SharedOptions>[] = [
  { options: { windowMs: HOUR_MS - 1000 }, covers: ["store", "init", "increment", "prefix"] },
  { options: { legacyHeaders: true, standardHeaders: "draft-6" } },
  { options: { headers: false, standardHeaders: "draft-7" } },
  { options: { standardHeaders: "draft-8", identifier: "hourly", retryAfter: 7 } },
  { options: { standardHeaders: "draft-8", identifier: async () => "mine", retryAfter: () => 7 } },
  { options: { message: { error: "slow down" }, statusCode: 429 } },
  { options: { message: (req: Request) => req.path } },
  { options: { requestPropertyName: "quota" } },
  { options: { validate: false, logger: SILENT_LOGGER }, covers: ["localKeys"] },
  {
    options: { skip: async (req) => req.path === "/free" },
    requests: ["/free", "/", "/", "/", "/free"],
    statuses: [200, 200, 200, 429, 200],
  },
  {
    options: {
      keyGenerator: async (req) => JSON.parse(`${req.get("key")}`),
      passOnStoreError: true,
    },
    ...ODD_KEY_CASE,
  },
  { options: { ipv6Subnet: 56 }, requests: IPV6_REQUESTS, statuses: [200, 200, 429, 429, 200] },
  {
    options: { ipv6Subnet: () => 64 },
    requests: IPV6_REQUESTS,
    statuses: [200, 200, 429, 200, 200],
  },
  { options: { ipv6Subnet: false }, requests: IPV6_REQUESTS, statuses: [200, 200, 200, 200, 200] },
  {
    options: {},
    covers: ["get", "resetKey"],
    requests: ["/", "/get", "/", "/", "/get", "/reset", "/", "/", "/", "/get"],
    statuses: [200, 200, 200, 429, 200, 204, 200, 200, 429, 200],
  },
  { options: { skipFailedRequests: true }, ...FAILURES },
  {
    options: { skipSuccessfulRequests: true },
    requests: ["/", "/", "/fail", "/", "/fail", "/fail", "/"],
    statuses: [200, 200, 401, 200, 401, 429, 429],
    note: REFUND,
  },
  {
    options: {
      skipSuccessfulRequests: true,
      requestWasSuccessful: async (req) => req.path === "/fail",
    },
    ...FAILURES,
  },
  { options: { passOnStoreError: true }, ...OUTAGE_CASE },
  {
    options: {},
    covers: ["decrement"],
    label: "`decrement` called by the application",
    requests: ["/", "/", "/decrement", "/"],
    statuses: [200, 200, 204, 200],
    stricter: [200, 200, 204, 429],
    note: "It refunds only the current request, and only if `skipFailedRequests` or `skipSuccessfulRequests` is set. Otherwise it does nothing, and logs a warning once.",
  },
  {
    options: { windowMs: 367 * 24 * HOUR_MS, passOnStoreError: true },
    label: "`windowMs` above 366 days",
    refused: /windowMs must be between/,
    note: "The application fails to start. Nodes support windows of up to 366 days.",
  },
];

const DECLARATIONS = { "express-rate-limit/dist/index.d.ts": ["Options", "Store"] };
const ABSENT = "Neither this store nor the Redis store has these methods.";
const OVERRIDDEN = "express-slow-down does not accept these options with any store.";

export const expressRateLimit: Host<Partial<Options>> = {
  name: "express-rate-limit",
  declarations: DECLARATIONS,
  inapplicable: { resetAll: ABSENT, shutdown: ABSENT },
  async application(backend, prefix, options) {
    const store = createStore(backend, prefix);
    const middleware = rateLimit({ ...DEFAULTS, max: 2, store, ...options });
    return application(middleware, store, options?.requestPropertyName ?? "rateLimit");
  },
  cases: [
    { options: { limit: 1 }, statuses: [200, 429, 429, 429] },
    { options: { limit: 0 }, statuses: [429, 429, 429, 429] },
    { options: { limit: 2.5 } },
    { options: { limit: "2" as never } },
    { options: { limit: 1000 }, statuses: [200, 200, 200, 200] },
    { options: { limit: Number.POSITIVE_INFINITY }, statuses: [200, 200, 200, 200] },
    { options: { max: 3, statusCode: 420 }, statuses: [200, 200, 200, 420] },
    {
      options: { handler: (req, res) => res.status(429).json(Reflect.get(req, "rateLimit").used) },
    },
    {
      options: { limit: limitOfPlan },
      label: "`limit` as a function",
      ...BY_PLAN,
    },
    {
      options: { max: () => 2, passOnStoreError: true },
      label: "`max` as a function",
    },
    {
      options: { limit: () => 2, skipFailedRequests: true },
      label: "`skipFailedRequests`",
      ...FAILURES,
    },
    ...SHARED_CASES,
    {
      options: { limit: Number.NaN },
      label: "`limit: NaN`",
      statuses: [200, 200, 200, 200],
      refused: /limit must be a number/,
      note: "The application fails to start. With Redis, it would run without a limit.",
    },
  ],
};

export const expressSlowDown: Host<Partial<SlowDownOptions>> = {
  name: "express-slow-down",
  declarations: { ...DECLARATIONS, "express-slow-down/dist/index.d.ts": ["SlowDownOptions"] },
  inapplicable: {
    ...expressRateLimit.inapplicable,
    limit: OVERRIDDEN,
    max: OVERRIDDEN,
    handler: OVERRIDDEN,
  },
  async application(backend, prefix, options) {
    const store = createStore(backend, prefix);
    const middleware = slowDown({
      ...DEFAULTS,
      delayAfter: 2,
      delayMs: () => 1,
      store,
      ...options,
    });
    return application(middleware, store, options?.requestPropertyName ?? "slowDown");
  },
  cases: [
    { options: { delayMs: 2, validate: false } },
    { options: { delayMs: async (used) => used * 2, maxDelayMs: 7 } },
    { options: { delayMs: undefined, maxDelayMs: () => 3 } },
    { options: { delayAfter: 0 }, statuses: [429, 429, 429, 429] },
    { options: { delayAfter: limitOfPlan }, ...BY_PLAN },
    ...SHARED_CASES,
  ],
};
