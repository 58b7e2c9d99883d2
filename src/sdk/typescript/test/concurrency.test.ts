// How long the middleware holds a concurrency permit, with the real frameworks and a real node.

import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import net from "node:net";
import { PassThrough } from "node:stream";
import { after, describe, type TestContext, test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { getRequestListener } from "@hono/node-server";
import { Client, type Limiter, type Outcome, type ReserveOptions } from "distributed-rate-limiter";
import { rateLimit as expressMiddleware, limitUpgrades } from "distributed-rate-limiter/express";
import { rateLimit as honoMiddleware } from "distributed-rate-limiter/hono";
import express from "express";
import { type Handler, Hono } from "hono";
import { stream, streamSSE } from "hono/streaming";
import { WebSocket, WebSocketServer } from "ws";
import { listen, PATIENT, SILENT, startCluster, until } from "./support.js";

const cluster = await startCluster();
after(() => cluster.stop());
const { endpoints, admin_token: token } = cluster;
const admin = new Client({ endpoints, token, ...PATIENT, ...SILENT });

/** A moment that a handler waits for, and that the test brings about. */
function gate() {
  let open = () => {};
  const opened = new Promise<void>((resolve) => {
    open = resolve;
  });
  return { open, opened };
}

/** Passes calls to the node, and notes at once when the middleware releases a permit. */
class Permits implements Limiter {
  readonly rule = { policy: "llm", key: () => this.#key };
  readonly #key = crypto.randomUUID();
  options: ReserveOptions | undefined;
  #held = 0;

  checkAll: Limiter["checkAll"] = (checks, options) => admin.checkAll(checks, options);

  reserveAll: Limiter["reserveAll"] = async (checks, options) => {
    const reservation = await admin.reserveAll(checks, options);
    const { allowed, retryAfterMs, decisions } = reservation;
    this.options = options;
    if (allowed) this.#held++;
    const close = () => {
      this.#held--;
      return reservation.close();
    };
    return { allowed, retryAfterMs, decisions, close };
  };

  async assertHeld(message?: string): Promise<void> {
    await setImmediate();
    assert.equal(this.#held, 1, message);
  }

  /** Also asserts that the `requests` stay counted under the policy's rate limit. */
  async untilReleased(requests = 1): Promise<void> {
    const usage = async () => (await admin.usage(this.rule.policy, this.#key)).limits;
    await until(async () => (await usage())[0]?.used === requests);
    await until(async () => (await usage())[2]?.used === 0);
    assert.equal(this.#held, 0);
  }
}

function expressApp(permits: Permits, handler: express.RequestHandler): http.RequestListener {
  return express()
    .set("env", "test")
    .use(expressMiddleware(permits, permits.rule))
    .get("/", handler);
}

function honoApp(permits: Permits, handler: Handler): http.RequestListener {
  const app = new Hono()
    .use(honoMiddleware(permits, permits.rule))
    .get("/", handler)
    .onError((_error, c) => c.text("", 500));
  return getRequestListener(app.fetch, { overrideGlobalObjects: false });
}

/** Sends requests on one connection. Returns a function that hangs up, until the server notices. */
async function call(t: TestContext, listener: http.RequestListener, requests = 1) {
  const { url, sockets } = await listen(t, http.createServer(listener));
  const socket = net.connect(Number(new URL(url).port), "127.0.0.1").on("error", () => {});
  socket.resume().write("GET / HTTP/1.1\r\nHost: test\r\n\r\n".repeat(requests));
  return async () => {
    socket.destroy();
    await until(() => sockets.size === 0);
  };
}

function permutations<T>(items: readonly T[]): T[][] {
  if (items.length === 0) return [[]];
  return items.flatMap((first) => {
    const others = items.filter((item) => item !== first);
    return permutations(others).map((rest) => [first, ...rest]);
  });
}

/** Each streams a first chunk, waits for `finish`, and then streams a second one. */
const STREAMING = {
  Express: (permits: Permits, finish: Promise<void>) =>
    expressApp(permits, async (_req, res) => {
      res.write("first ");
      await finish;
      res.end("second");
    }),
  Hono: (permits: Permits, finish: Promise<void>) =>
    honoApp(permits, (c) =>
      stream(c, async (body) => {
        await body.write("first ");
        await finish;
        await body.write("second");
      }),
    ),
};

for (const [name, application] of Object.entries(STREAMING)) {
  test(`with ${name}, two streams run to their end, and a third gets a 429`, async (t) => {
    const permits = new Permits();
    const finish = gate();
    const { url } = await listen(t, http.createServer(application(permits, finish.opened)));
    const running = [await fetch(url), await fetch(url)];
    const third = await fetch(url);
    assert.equal(await third.text(), "Rate limit exceeded: 2 concurrent. Retry in 1 second.");
    assert.equal(permits.options?.maxHoldMs, Infinity);

    finish.open();
    for (const response of running) assert.equal(await response.text(), "first second");
    await permits.untilReleased(2);
  });
}

test("a permit is released after a failure, and after a response without a body", async (t) => {
  const fail = () => Promise.reject(new Error("a bug"));
  const failMidway: express.RequestHandler = (_req, res) => {
    res.write("first");
    return fail();
  };
  t.mock.method(console, "error", () => {});
  for (const application of [
    (permits: Permits) => expressApp(permits, fail),
    (permits: Permits) => expressApp(permits, failMidway),
    (permits: Permits) => expressApp(permits, (_req, res) => res.sendStatus(204)),
    (permits: Permits) => honoApp(permits, fail),
    (permits: Permits) => honoApp(permits, () => Promise.reject("not an Error")),
    (permits: Permits) => honoApp(permits, () => new Response(new ReadableStream({ pull: fail }))),
    (permits: Permits) => honoApp(permits, (c) => c.body(null, 204)),
  ]) {
    const permits = new Permits();
    await call(t, application(permits));
    await permits.untilReleased();
  }
});

describe("after a hang-up, Express", { concurrency: true }, () => {
  test("releases the permit once the handler has stopped, in any order of events", async (t) => {
    const orders = permutations(["write", "hang up", "return", "end"] as const);
    for (const order of orders.filter((each) => each.indexOf("write") < each.indexOf("end"))) {
      const permits = new Permits();
      const returning = gate();
      let response: express.Response | undefined;
      const application = expressApp(permits, (_req, res) => {
        response = res;
        return returning.opened;
      });
      const hangUp = await call(t, application);
      await until(() => response !== undefined);

      const actions = {
        write: () => response?.write("chunk"),
        "hang up": hangUp,
        return: returning.open,
        end: () => response?.end(),
      };
      for (const event of order) {
        await permits.assertHeld(`before "${event}" in ${order}`);
        await actions[event]();
        if (event === "end") break;
      }
      await permits.untilReleased();
    }
  });

  test("starts no handler for a caller who has left while the middleware decided", async (t) => {
    const permits = new Permits();
    const [deciding, callerLeft] = [gate(), gate()];
    const skip = async () => {
      deciding.open();
      await callerLeft.opened;
      return false;
    };
    const handler = t.mock.fn();
    const app = express().use(expressMiddleware(permits, { ...permits.rule, skip }), handler);
    const hangUp = await call(t, app);
    await deciding.opened;
    await hangUp();
    callerLeft.open();
    await permits.untilReleased();
    assert.equal(handler.mock.callCount(), 0);
  });

  test("releases the permit of a quiet stream, unless its async handler is running", async (t) => {
    const [awaited, piped] = [new Permits(), new Permits()];
    const [writing, piping] = [gate(), gate()];
    let response: express.Response | undefined;
    const thinking = expressApp(awaited, async (_req, res) => {
      response = res;
      res.write("chunk");
      writing.open();
      await gate().opened;
    });
    // A pipe never ends a response whose caller is gone.
    const pipe = expressApp(piped, (_req, res) => {
      new PassThrough().pipe(res);
      piping.open();
    });
    const hangUps = [await call(t, thinking), await call(t, pipe)];
    await Promise.all([writing.opened, piping.opened]);
    for (const hangUp of hangUps) await hangUp();

    await piped.untilReleased();
    await awaited.assertHeld();
    response?.end();
    await awaited.untilReleased();
  });

  test("releases the permits of pipelined requests", async (t) => {
    const permits = new Permits();
    const responses: express.Response[] = [];
    const application = expressApp(permits, (_req, res) => void responses.push(res));
    const hangUp = await call(t, application, 2);
    await until(() => responses.length === 2);
    await hangUp();
    for (const response of responses) response.end();
    await permits.untilReleased(2);
  });
});

describe("after a hang-up, Hono", () => {
  /** Each returns a response whose producer goes on until `stop`, even if it is cancelled. */
  const PRODUCERS: Record<string, (stop: Promise<void>) => Handler> = {
    stream: (stop) => (c) => stream(c, () => stop),
    streamSSE: (stop) => (c) => streamSSE(c, () => stop),
    "a ReadableStream": (stop) => () => new Response(new ReadableStream({ cancel: () => stop })),
  };

  for (const [name, producer] of Object.entries(PRODUCERS)) {
    test(`holds the permit until ${name} has stopped, in any order of events`, async (t) => {
      for (const order of permutations(["respond", "hang up"] as const)) {
        const permits = new Permits();
        const [started, responding, stopping] = [gate(), gate(), gate()];
        const application = honoApp(permits, async (c, next) => {
          started.open();
          await responding.opened;
          return producer(stopping.opened)(c, next);
        });
        const actions = { respond: responding.open, "hang up": await call(t, application) };
        await started.opened;
        for (const event of order) {
          await actions[event]();
          await permits.assertHeld(`after "${event}" in ${order}`);
        }
        stopping.open();
        await permits.untilReleased();
      }
    });
  }
});

test("Hono releases the permit of a body that is never read", async (t) => {
  const permits = new Permits();
  const app = new Hono().use(honoMiddleware(permits, permits.rule)).get("/", (c) => {
    t.mock.timers.enable({ apis: ["setTimeout"] });
    return c.text("dropped");
  });
  await app.request("/");
  await permits.assertHeld();
  t.mock.timers.tick(10_000);
  t.mock.timers.reset();
  await permits.untilReleased();
});

test("with Express, a WebSocket holds its permit until it closes", async (t) => {
  const permits = new Permits();
  const app = express();
  const server = http.createServer(app);
  new WebSocketServer({ server });
  limitUpgrades(server, app, expressMiddleware(permits, permits.rule));
  const socket = new WebSocket((await listen(t, server)).url);
  await once(socket, "open");
  await permits.assertHeld();
  socket.close();
  await permits.untilReleased();
});

/** Returns a function that starts a request, whose permits are held until its body is read. */
function holding(client: Client, policies: string[], cost = 1) {
  const key = crypto.randomUUID();
  const rules = policies.map((policy) => ({ policy, key: () => key, cost }));
  const app = new Hono()
    .use(honoMiddleware(client, rules))
    .get("/", (c) => c.json(c.get("rateLimit")?.decisions.map((each) => each.shadowDenied)));
  return { key, start: () => app.request("/") };
}

test("a request of cost 0 needs a permit too", async () => {
  const { start } = holding(admin, ["one-at-a-time"], 0);
  assert.deepEqual([(await start()).status, (await start()).status], [200, 429]);
});

test("in shadow mode, only the excess is a would-be denial, and other rules count once", async () => {
  const { key, start } = holding(admin, ["five", "shadow-jobs"]);
  const [first, second] = [await start(), await start()];
  assert.deepEqual(await first.json(), [false, false]);
  assert.deepEqual(await second.json(), [false, true]);
  assert.equal((await admin.usage("five", key)).limits[0]?.used, 2);
});

test("finding the shortest max_ttl is neither logged nor reported as a failure", async (t) => {
  const { toml, etag } = await admin.getPolicies();
  const policy = (name: string, maxTtl: string) =>
    `\n[policy.${name}]\nlimit = "5 concurrent"\nmax_ttl = "${maxTtl}"\n`;
  await admin.putPolicies({
    toml: toml + policy("seconds", "12500ms") + policy("milliseconds", "999ms"),
    etag,
  });
  const results: string[] = [];
  const onOutcome = ({ result }: Outcome) => results.push(result);
  const logger = { warn: t.mock.fn(), info() {} };
  await using client = new Client({ endpoints, ...PATIENT, logger, onOutcome });
  const reserveAll = t.mock.method(client, "reserveAll");

  const { start } = holding(client, ["seconds", "milliseconds"]);
  await (await start()).text();
  await (await start()).text();
  const ttls = reserveAll.mock.calls.map((each) => each.arguments[1]?.ttlMs);
  assert.deepEqual(ttls.slice(-2), [999, 999]);
  assert.deepEqual(results, ["allowed", "allowed"]);
  assert.equal(logger.warn.mock.callCount(), 0);
});
