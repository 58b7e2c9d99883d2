import plugin, { type RateLimitOptions, type RateLimitPluginOptions } from "@fastify/rate-limit";
import { createStore } from "distributed-rate-limiter/fastify-rate-limit";
import Fastify, { type FastifyRequest } from "fastify";
import { HOUR_MS, type Host, IPV6_REQUESTS, ODD_KEY_CASE, OUTAGE_CASE } from "./compare.js";

/** `route` has the options of the routes `/a` and `/b`. */
type Options = RateLimitPluginOptions & { route?: RateLimitOptions };

const UNLIMITED = { config: { rateLimit: false } } as const;
const PRO = { plan: "pro" };
const BANNED = [200, 200, 429, 403];
const ROUTE = ["/a", "/a", "/a", "/a"];
const COMPUTED_MAX = {
  label: "`max` as a function",
  note: "If the function later returns a higher limit, the requests that were denied before do not count against it.",
};
const BACKOFF = {
  label: "`exponentialBackoff`",
  refused: /does not support exponentialBackoff/,
  note: "The application fails to start. Use `continueExceeding` or `ban` instead.",
};
const REFUND = {
  covers: ["decr"],
  label: "`decr` (`refund: true`)",
  note: "A process can refund only its own last 10,000 requests, for up to five minutes. Any other refund does nothing, and logs a warning once.",
};

/** Returns a callback that leaves its name in the response's `x-callback` header. */
function record(name: string) {
  return (request: FastifyRequest) => {
    request.headers.callback = name;
  };
}

export const fastifyRateLimit: Host<Options> = {
  name: "@fastify/rate-limit",
  declarations: {
    "@fastify/rate-limit/types/index.d.ts": [
      "CreateRateLimitOptions",
      "RateLimitOptions",
      "RateLimitPluginOptions",
      "FastifyRateLimitStore",
    ],
  },
  inapplicable: { redis: "Remove this option, and pass `store` instead." },

  async application(backend, prefix, { route = {}, ...options } = {}) {
    const storage =
      "client" in backend
        ? { store: createStore(backend.client, { prefix, policy: backend.policy }) }
        : { redis: backend.redis, nameSpace: prefix };
    const app = Fastify({ trustProxy: true, pluginTimeout: 0 });
    await app.register(plugin, { max: 2, timeWindow: HOUR_MS, ...storage, ...options });
    app.addHook("onSend", async (request, reply) => {
      reply.header("x-callback", request.headers.callback);
    });

    const ok = async () => "ok";
    app.get("/", ok);
    app.get("/a", { config: { rateLimit: route } }, ok);
    app.get("/b", { config: { rateLimit: route } }, ok);
    app.get("/hook", { ...UNLIMITED, preHandler: app.rateLimit({ max: 3 }) }, ok);

    const limiters = { "/own": app.createRateLimit({}), "/global": app.createRateLimit() };
    const calls = { "": {}, "/peek": { increment: false }, "/refund": { refund: true } };
    for (const [path, limiter] of Object.entries(limiters)) {
      for (const [suffix, flags] of Object.entries(calls)) {
        app.get(path + suffix, UNLIMITED, async (request, reply) => {
          const result = await limiter(request, flags);
          if (!result.isAllowed && result.isExceeded) reply.code(429);
          return { ...result, ttl: undefined };
        });
      }
    }
    await app.ready();
    return app.routing;
  },

  cases: [
    { options: { max: 1 }, covers: ["store", "incr"], statuses: [200, 429, 429, 429] },
    { options: { max: 0 }, statuses: [429, 429, 429, 429] },
    { options: { max: 1000 }, statuses: [200, 200, 200, 200] },
    {
      options: { max: async (request) => (request.headers.plan ? 3 : 2) },
      ...COMPUTED_MAX,
      requests: ["/", "/", PRO, "/", PRO],
      statuses: [200, 200, 200, 429, 429],
    },
    { options: { max: () => 2.5, skipOnError: true }, ...COMPUTED_MAX },
    {
      options: { max: () => -1, skipOnError: true },
      ...COMPUTED_MAX,
      statuses: [429, 429, 429, 429],
    },
    { options: { timeWindow: "1 hour" } },
    {
      options: { timeWindow: async (request) => Number(request.headers.window ?? HOUR_MS) },
      label: "`timeWindow` as a function",
      requests: ["/", { window: "1" }, { window: "2" }, { window: "7200000" }],
    },
    {
      options: { global: false },
      requests: ["/", "/", "/", ...ROUTE],
      statuses: [200, 200, 200, 200, 200, 429, 429],
    },
    { options: { hook: "preHandler", cache: 1, enableDraftSpec: true } },
    {
      options: {
        addHeaders: { "retry-after": false },
        addHeadersOnExceeding: { "x-ratelimit-limit": false },
      },
    },
    { options: { errorResponseBuilder: (_request, context) => ({ ...context, ttl: undefined }) } },
    { options: { onExceeding: record("exceeding"), onExceeded: record("exceeded") } },
    { options: { allowList: ["127.0.0.1"] }, statuses: [200, 200, 200, 200] },
    {
      options: { allowList: async (request) => "plan" in request.headers },
      requests: [PRO, "/", "/", "/", PRO],
      statuses: [200, 200, 200, 429, 200],
    },
    {
      options: {
        keyGenerator: async (request) => JSON.parse(`${request.headers.key}`),
        skipOnError: true,
      },
      ...ODD_KEY_CASE,
    },
    { options: { ipv6Subnet: 56 }, requests: IPV6_REQUESTS, statuses: [200, 200, 429, 429, 200] },
    { options: { ipv6Subnet: 128 }, requests: IPV6_REQUESTS, statuses: [200, 200, 200, 200, 200] },
    { options: { ban: 0 }, statuses: [200, 200, 403, 403] },
    { options: { ban: 1, max: 0 }, statuses: [429, 403, 403, 403] },
    { options: { ban: 1, onBanReach: record("banned") }, statuses: BANNED },
    { options: { route: { ban: 1 } }, label: "`ban`", requests: ROUTE, statuses: BANNED },
    {
      options: { route: { max: 1, groupId: "group" } },
      covers: ["child", "groupId"],
      label: "`groupId`, `child` (a route's options)",
      requests: ["/a", "/a", "/b", "/b", "/"],
      statuses: [200, 429, 200, 429, 200],
    },
    {
      options: {},
      label: "`rateLimit()`, `createRateLimit()`",
      requests: ["/own", "/own", "/hook", "/hook", "/own", "/global", "/", "/global"],
      statuses: [200, 200, 200, 429, 429, 200, 200, 429],
    },
    {
      options: { ban: 0 },
      covers: ["read"],
      label: "`read` (`increment: false`)",
      requests: ["/own/peek", "/own", "/own/peek", "/own", "/own/peek", "/own", "/own/peek"],
      statuses: [200, 200, 200, 200, 429, 429, 429],
    },
    {
      options: {},
      requests: [
        "/own/refund",
        "/own",
        "/own",
        "/own/refund",
        "/own",
        "/own",
        "/own/refund",
        "/own",
      ],
      statuses: [200, 200, 200, 200, 200, 429, 200, 429],
      ...REFUND,
    },
    { options: { skipOnError: true }, ...OUTAGE_CASE },
    {
      options: { nameSpace: "app" },
      note: "It has no effect, because the plugin does not pass it to the store. Use `createStore(limiter, { prefix })` instead.",
    },
    { options: { continueExceeding: true } },
    {
      options: { continueExceeding: true, timeWindow: () => HOUR_MS },
      label: "`continueExceeding`",
      requests: ["/own", "/own", "/own", "/own/peek", "/own"],
      statuses: [200, 200, 429, 429, 429],
    },
    {
      options: { skipOnError: true },
      label: "`refund: true` on `createRateLimit()` without options",
      requests: ["/global", "/global/refund"],
      statuses: [200, 200],
      stricter: [200, 500],
      note: "The call throws. Use `createRateLimit({})` instead.",
    },
    {
      options: { max: () => Number.NaN, skipOnError: true },
      label: "A `max` function that returns `NaN`",
      requests: ["/"],
      statuses: [200],
      stricter: [500],
      note: "The request fails, even with `skipOnError`.",
    },
    { options: { exponentialBackoff: true }, ...BACKOFF },
    { options: { route: { exponentialBackoff: true } }, requests: ROUTE, ...BACKOFF },
    {
      options: { ban: 1, continueExceeding: true },
      label: "`ban` together with `continueExceeding`",
      statuses: BANNED,
      refused: /cannot combine ban with continueExceeding/,
      note: "The application fails to start. Use only one of the two.",
    },
    {
      options: { timeWindow: "2 years", skipOnError: true },
      label: "`timeWindow` above 366 days",
      refused: /timeWindow must be between/,
      note: "The application fails to start. Nodes support windows of up to 366 days.",
    },
  ],
};
