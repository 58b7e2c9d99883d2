import assert from "node:assert/strict";
import { after, type TestContext, test } from "node:test";
import { Client } from "distributed-rate-limiter";
import { build } from "esbuild";
import { Miniflare } from "miniflare";
import { PACKAGE, PATIENT, post, startCluster, times, until } from "./support.js";

const cluster = await startCluster();
after(() => cluster.stop());

// These are Wrangler's settings. Bundling fails if anything imports a module of Node.
const { outputFiles } = await build({
  entryPoints: [`${PACKAGE}/build/worker.js`],
  bundle: true,
  format: "esm",
  conditions: ["workerd", "worker", "browser"],
  external: ["cloudflare:*"],
  write: false,
});

/** Starts the worker, which reaches the node through a faulty proxy. */
async function startWorker(t: TestContext, setup?: string) {
  const { endpoints, proxy } = await post(cluster.control, { setup });
  const worker = new Miniflare({
    workers: [
      {
        config: {
          name: "worker",
          compatibilityDate: "2025-09-01",
          compatibilityFlags: ["enable_request_signal"],
          manifest: {
            mainModule: "worker.js",
            modules: { "worker.js": { type: "esm", contents: outputFiles[0]?.text ?? "" } },
          },
          env: { RATELIMIT_ENDPOINTS: { type: "text", value: endpoints.join() } },
        },
        // Lets a test hang up on workerd itself, and not on Miniflare's proxy.
        dev: { unsafeDirectSockets: [{ host: "127.0.0.1", port: 0 }] },
      },
    ],
    cf: false,
    enableDevRegistry: false,
    // workerd prints a stack trace for each failed connection.
    handleStructuredLogs() {},
  });
  t.after(() => worker.dispose());
  const get = async (path: string) => {
    const response = await worker.dispatchFetch(`http://worker${path}`);
    return `${response.status} ${await response.text()}`;
  };
  return { get, proxy, worker };
}

test("concurrent requests share a client on workerd", async (t) => {
  const { get, proxy } = await startWorker(t);
  await post(proxy, { op: "fault", fault: "hold" });
  const responses = times(10, () => get("/limited?key=shared"));
  await post(proxy, { op: "requests", kind: "check", min: 10 });
  await post(proxy, { op: "fault", fault: "none" });
  const denied = "429 Rate limit exceeded: 5/hour";
  const expected = [...Array(5).fill("200 owner"), ...Array(5).fill(denied)];
  const firstSentences = (await responses).map((response) => response.split(".")[0]);
  assert.deepEqual(firstSentences.sort(), expected);
});

test("the circuit breaker opens and closes on workerd", async (t) => {
  const { get, proxy } = await startWorker(t);
  await post(proxy, { op: "fault", fault: "drop" });
  // Only an open breaker probes.
  await until(async () => {
    assert.equal(await get("/limited?key=outage"), "200 degraded");
    const noProbes = post(proxy, { op: "requests", kind: "probe", max: 0 });
    return noProbes.then(
      () => false,
      () => true,
    );
  });

  await post(proxy, { op: "fault", fault: "none" });
  await until(async () => (await get("/limited?key=recovered")) === "200 owner");
});

test("clean-up outlives its request on workerd", async (t) => {
  const { get, proxy } = await startWorker(t);
  const observer = new Client({ endpoints: cluster.endpoints, ...PATIENT });
  const held = async () => (await observer.usage("streams", "abandoned")).limits[1]?.used;
  await post(proxy, { op: "fault", fault: "hold" });
  assert.equal(await get("/abandon"), "200 AbortError");
  await until(async () => (await held()) === 1);
  await post(proxy, { op: "fault", fault: "none" });
  await until(async () => (await held()) === 0);
});

test("the middleware holds a permit for as long as a stream is read on workerd", async (t) => {
  const { get, worker } = await startWorker(t);
  const admin = new Client({
    endpoints: cluster.endpoints,
    token: cluster.admin_token,
    ...PATIENT,
  });
  const held = async () => (await admin.usage("llm", "worker")).limits[2]?.used;
  const url = new URL("/stream?key=worker", await worker.unsafeGetDirectURL());

  const failed = await fetch(new URL("/fail?key=worker", url));
  assert.deepEqual([await failed.text(), failed.headers.has("ratelimit")], ["Error", true]);
  await until(async () => (await held()) === 0);

  const hangUp = new AbortController();
  const headers = { "accept-encoding": "identity" };
  const finished = await fetch(url, { headers });
  await fetch(url, { headers, signal: hangUp.signal });
  const denied = "429 Rate limit exceeded: 2 concurrent. Retry in 1 second.";
  for (let i = 0; i < 5; i++) assert.equal(await get("/stream?key=worker"), denied);

  hangUp.abort();
  await until(async () => (await held()) === 1);

  await admin.block("api", "worker");
  assert.match(await finished.text(), /^\.+$/);
  await until(async () => (await held()) === 0);
});

test("a body that the handler has encoded is not encoded again on workerd", async (t) => {
  const { worker } = await startWorker(t);
  // The second policy has a concurrency limit.
  for (const policy of ["five", "llm"]) {
    const url = new URL(`/compressed/${policy}`, await worker.unsafeGetDirectURL());
    const response = await fetch(url);
    assert.equal(await response.text(), "compressed once");
    assert.ok(response.headers.has("ratelimit"));
  }
});

test("an untrusted certificate never fails open on workerd", async (t) => {
  const { get } = await startWorker(t, "untrusted-certificate");
  for (let i = 0; i < 4; i++) assert.equal(await get("/limited?key=a"), "500 UnauthorizedError");
});
