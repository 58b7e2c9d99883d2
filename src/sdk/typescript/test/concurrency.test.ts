// How long the middleware holds a concurrency permit, with the real frameworks and a real node.

import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { createRequire } from "node:module";
import net from "node:net";
import { pipeline, Readable } from "node:stream";
import { after, describe, mock, type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { getRequestListener } from "@hono/node-server";
import { Client } from "distributed-rate-limiter";
import { rateLimit as expressMiddleware, limitUpgrades } from "distributed-rate-limiter/express";
import { rateLimit as honoMiddleware } from "distributed-rate-limiter/hono";
import express from "express";
import { type Handler, Hono } from "hono";
import { stream, streamSSE } from "hono/streaming";
import { WebSocket, WebSocketServer } from "ws";
import { BURST, listen, PATIENT, relay, SILENT, startCluster, until } from "./support.js";

const cluster = await startCluster();
after(() => cluster.stop());
const { endpoints, admin_token: token } = cluster;
const admin = new Client({ endpoints, token, ...PATIENT, ...SILENT });

/** A moment that a handler waits for, and that the test brings about. */
function gate() {
  const { promise: opened, resolve: open } = Promise.withResolvers<void>();
  return { open, opened };
}

/** Returns a rule for a new key, and a client whose renewals and releases are counted. */
function observe(policy: string) {
  const key = crypto.randomUUID();
  const sent = { renewals: 0, releases: 0 };
  const counting: typeof fetch = (url, init) => {
    if (`${url}`.includes("/renew")) sent.renewals++;
    if (`${url}`.includes("/settle")) sent.releases++;
    return fetch(url, init);
  };
  const held = async () => (await admin.usage(policy, key)).limits.at(-1)?.used;
  return {
    limiter: new Client({ endpoints, ...PATIENT, ...SILENT, fetch: counting }),
    rule: { policy, key: () => key },
    sent,
    untilReleased: () => until(async () => sent.releases > 0 && (await held()) === 0),
    /** Without further renewals, a permit is back within one lifetime. */
    async untilExpired() {
      const { renewals } = sent;
      await until(async () => {
        await sleep(200);
        assert.equal(sent.renewals, renewals, "the permit is still being renewed");
        return (await held()) === 0;
      });
      assert.equal(sent.releases, 0, "the permit was released");
    },
  };
}

type Permits = ReturnType<typeof observe>;

function expressApp({ limiter, rule }: Permits, handler: express.RequestHandler) {
  return express()
    .set("env", "test")
    .get("/stuck", () => {})
    .use(expressMiddleware(limiter, rule))
    .get("/", handler);
}

function honoApp({ limiter, rule }: Permits, handler: Handler): http.RequestListener {
  const app = new Hono()
    .get("/stuck", () => new Promise<Response>(() => {}))
    .use(honoMiddleware(limiter, rule))
    .get("/", handler)
    .onError((_error, c) => c.text("", 500));
  return getRequestListener(app.fetch);
}

/** Sends requests on one connection. Returns a function that hangs up, until the server notices. */
async function call(t: TestContext, listener: http.RequestListener, requests = ["GET /"]) {
  const { url, sockets } = await listen(t, http.createServer(listener));
  const socket = net.connect(Number(new URL(url).port), "127.0.0.1").on("error", () => {});
  socket.resume().write(requests.map((line) => `${line} HTTP/1.1\r\nHost: test\r\n\r\n`).join(""));
  return async () => {
    socket.destroy();
    await until(() => sockets.size === 0);
  };
}

/** A handler's work, which yields false if the handler should give up without a response. */
type Work = () => Promise<boolean>;

async function* chunks(work: Work) {
  yield Buffer.from("first");
  if (await work()) yield Buffer.from("last");
}

const EXPRESS_STYLES: Record<string, (work: Work) => express.RequestHandler> = {
  async: (work) => async (_req, res, next) => {
    if (await work().catch(next)) res.send("ok");
  },
  callback: (work) => (_req, res, next) => {
    work().then((responds) => responds && res.sendStatus(204), next);
  },
  write: (work) => async (_req, res, next) => {
    res.write("first");
    if (await work().catch(next)) res.end("last");
  },
  pipeline: (work) => (_req, res) => {
    pipeline(chunks(work), res, () => {});
  },
};

const HONO_STYLES: Record<string, (work: Work) => Handler> = {
  async: (work) => (c) => work().then(() => c.text("ok")),
  redirect: (work) => () => work().then(() => Response.redirect("http://example.com/")),
  stream: (work) => (c) => stream(c, async (body) => void (await body.write(`${await work()}`))),
  streamSSE: (work) => (c) =>
    streamSSE(c, async (sse) => sse.writeSSE({ data: `${await work()}` })),
  ReadableStream: (work) => () =>
    new Response(Readable.toWeb(Readable.from(chunks(work))) as ReadableStream),
};

interface Ending {
  requests?: string[];
  hangsUp?: boolean;
  result: "respond" | "fail" | "give up";
  /** The styles whose permit is released although the work goes on. */
  releasedDuringWork?: RegExp;
  /** The styles whose end the framework does not report. All others release their permit. */
  expires?: RegExp;
}

/** The styles whose response begins before their work. */
const STREAMS = /write|pipeline|stream/i;

const HANG_UP_WITHOUT_RESPONSE: Ending = {
  hangsUp: true,
  result: "give up",
  releasedDuringWork: STREAMS,
  expires: /Express (async|callback)/,
};

const ENDINGS: Record<string, Ending> = {
  "a response": { result: "respond" },
  "a response to HEAD": {
    requests: ["HEAD /"],
    result: "respond",
    releasedDuringWork: /Hono.*stream/i,
  },
  "an error": { result: "fail" },
  "a hang-up and a response": { hangsUp: true, result: "respond", releasedDuringWork: STREAMS },
  "a hang-up and an error": { hangsUp: true, result: "fail", releasedDuringWork: STREAMS },
  "a hang-up and no response": HANG_UP_WITHOUT_RESPONSE,
  "a hang-up behind another request": {
    requests: ["GET /stuck", "GET /"],
    ...HANG_UP_WITHOUT_RESPONSE,
  },
};

function testEndings(style: string, serve: (permits: Permits, work: Work) => http.RequestListener) {
  for (const [name, ending] of Object.entries(ENDINGS)) {
    const { requests, hangsUp, result, releasedDuringWork, expires } = ending;
    test(`${style}: ${name}`, async (t) => {
      const isReleased = !expires?.test(style);
      const permits = observe(isReleased ? "one-at-a-time" : "brief-jobs");
      const started = gate();
      const finished = gate();
      const work = async () => {
        started.open();
        await finished.opened;
        if (result === "fail") throw new Error("a bug");
        return result === "respond";
      };
      const hangUp = await call(t, serve(permits, work), requests);
      await started.opened;
      if (hangsUp) await hangUp();
      if (releasedDuringWork?.test(style)) {
        await permits.untilReleased();
      } else {
        await sleep(10);
        assert.equal(permits.sent.releases, 0, "the handler is still running");
      }

      finished.open();
      // Express reports an error some turns of the event loop later.
      for (let turn = 0; turn < 5; turn++) await sleep(1);
      await (isReleased ? permits.untilReleased() : permits.untilExpired());
    });
  }
}

describe("the permit comes back", { concurrency: true }, () => {
  // Hono logs the errors of streams.
  mock.method(console, "error", () => {});
  for (const [name, style] of Object.entries(EXPRESS_STYLES)) {
    testEndings(`Express ${name}`, (permits, work) => expressApp(permits, style(work)));
  }
  for (const [name, style] of Object.entries(HONO_STYLES)) {
    testEndings(`Hono ${name}`, (permits, work) => honoApp(permits, style(work)));
  }

  for (const requests of [["GET /"], ["GET /stuck", "GET /"]]) {
    test(`from an endless Hono stream, once the caller of ${requests} has left`, async (t) => {
      const permits = observe("brief-jobs");
      const app = honoApp(permits, (c) => stream(c, () => gate().opened));
      const hangUp = await call(t, app, requests);
      await until(() => permits.sent.renewals > 0);
      await hangUp();
      await permits.untilReleased();
    });
  }

  for (const [name, init] of Object.entries({
    "answers HEAD": { method: "HEAD" },
    "begins after a hang-up": { signal: AbortSignal.abort() },
  })) {
    test(`from a Hono stream that ${name}, after it is told to stop`, async () => {
      const { limiter, rule, sent, untilReleased } = observe("one-at-a-time");
      let releasesBeforeCancel: number | undefined;
      const cancel = () => {
        releasesBeforeCancel = sent.releases;
      };
      const handler = () => new Response(new ReadableStream({ cancel }));
      await new Hono().get("/", honoMiddleware(limiter, rule), handler).request("/", init);
      await untilReleased();
      assert.equal(releasesBeforeCancel, 0);
    });
  }

  test("before Hono answers HEAD with a complete body, which is still readable", async () => {
    const { limiter, rule } = observe("one-at-a-time");
    const app = new Hono()
      .use(async (c, next) => {
        await next();
        if (c.req.query("read")) assert.equal(await c.res.text(), "ok");
      })
      .get("/", honoMiddleware(limiter, rule), (c) => c.text("ok"));
    for (const path of ["/", "/?read=1", "/"]) {
      assert.equal((await app.request(path, { method: "HEAD" })).status, 200);
    }
  });

  test("from a Hono body that is never read", async () => {
    const { limiter, rule, untilExpired } = observe("brief-jobs");
    await new Hono().get("/", honoMiddleware(limiter, rule), (c) => c.text("dropped")).request("/");
    await untilExpired();
  });

  test("from a Hono handler that throws something other than an Error", async (t) => {
    const permits = observe("llm");
    await call(
      t,
      honoApp(permits, () => Promise.reject("a string")),
    );
    await permits.untilReleased();
  });

  test("if the Express middleware itself fails", async (t) => {
    const permits = observe("llm");
    const app = expressApp(permits, () => {}).disable("x-powered-by");
    await call(t, (req, res) => app(req, res.writeHead(200)));
    await permits.untilReleased();
  });
});

test("Express starts no handler for a caller who has left while the middleware decided", async (t) => {
  const { limiter, rule, untilReleased } = observe("llm");
  const deciding = gate();
  const callerLeft = gate();
  const skip = async () => {
    deciding.open();
    await callerLeft.opened;
    return false;
  };
  const handler = t.mock.fn();
  const app = express().use(expressMiddleware(limiter, { ...rule, skip }), handler);
  const hangUp = await call(t, app);
  await deciding.opened;
  await hangUp();
  callerLeft.open();
  await untilReleased();
  assert.equal(handler.mock.callCount(), 0);
});

test("a burst of pipelined requests shares a few connections", async (t) => {
  const tap = await relay(t, endpoints[0]);
  let connections = 0;
  let decided = 0;
  tap.server.on("connection", () => connections++);
  const onOutcome = () => decided++;
  await using limiter = new Client({
    endpoints: [tap.url],
    ...PATIENT,
    onUnavailable: "allow",
    onOutcome,
  });
  const rule = { policy: "pipelined", key: () => "key", limit: ["10/hour", "2 concurrent"] };
  const handler = t.mock.fn<express.RequestHandler>((_req, res) => res.end());
  const app = express().use(expressMiddleware(limiter, rule), handler);
  await call(t, app, Array(BURST).fill("GET /"));
  await until(() => decided === BURST);
  assert.ok(connections <= 16, `${connections} connections`);
  const handlers = handler.mock.callCount();
  assert.ok(handlers >= 2 && handlers <= 10, `${handlers} handlers`);
});

test("Express holds and releases permits in a serverless function", async () => {
  const serverless = createRequire(import.meta.url)("@codegenie/serverless-express");
  const permits = observe("llm");
  const invoke = serverless({ app: expressApp(permits, (_req, res) => res.send("ok")) });
  const requestContext = { http: { method: "GET", path: "/" } };
  const event = { version: "2.0", rawPath: "/", headers: {}, requestContext };
  for (let i = 0; i < 3; i++) {
    assert.equal((await invoke(event, {})).statusCode, 200);
    await permits.untilReleased();
  }
});

test("with Express, a WebSocket holds its permit until it closes", async (t) => {
  const { limiter, rule, sent, untilReleased } = observe("brief-jobs");
  const sockets = new WebSocketServer({ noServer: true });
  const listener = limitUpgrades(express(), expressMiddleware(limiter, rule), (...handshake) =>
    sockets.handleUpgrade(...handshake, () => {}),
  );
  const { url } = await listen(t, http.createServer().on("upgrade", listener));
  const socket = new WebSocket(url);
  await once(socket, "open");
  await until(() => sent.renewals > 0);
  assert.equal(sent.releases, 0);
  socket.close();
  await untilReleased();
});

test("a Hono handler can return the response of fetch, with or without a permit", async (t) => {
  const upstream = await listen(
    t,
    http.createServer((_req, res) => res.end("proxied")),
  );
  for (const policy of ["api", "llm"]) {
    const app = honoApp(observe(policy), () => fetch(upstream.url));
    const { url } = await listen(t, http.createServer(app));
    const response = await fetch(url);
    assert.equal(await response.text(), "proxied");
    assert.ok(response.headers.has("ratelimit"));
  }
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

for (const headers of [undefined, { "content-length": "2" }]) {
  test(`Hono releases before the last byte, with headers ${JSON.stringify(headers)}`, async (t) => {
    const slowRelease: typeof fetch = async (url, init) => {
      if (`${url}`.includes("/settle")) await sleep(50);
      return fetch(url, init);
    };
    const limiter = new Client({ endpoints, ...PATIENT, fetch: slowRelease });
    const permits = { ...observe("one-at-a-time"), limiter };
    const app = honoApp(permits, () => new Response("ok", { headers }));
    const { url } = await listen(t, http.createServer(app));
    for (let i = 0; i < 3; i++) assert.equal(await (await fetch(url)).text(), "ok");
  });
}
