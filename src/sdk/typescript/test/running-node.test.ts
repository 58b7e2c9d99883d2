// The test helper on a machine without `ratelimitd`.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Client } from "distributed-rate-limiter";
import { startTestNode } from "distributed-rate-limiter/testing";
import { PACKAGE, PATIENT, REFUSING, REPOSITORY, run, startCluster } from "./support.js";

process.env.RATELIMIT_BIN_DIR ??= `${REPOSITORY}target/debug`;
const policies = `${REPOSITORY}config/limits.toml`;

test("a running node gets the tests' policies, and serves one process at a time", async () => {
  await using running = await startTestNode();
  const node = await startTestNode({ url: running.url, policies, binary: "no-such-program" });
  assert.equal(node.adminToken, running.adminToken);

  const client = new Client({ ...PATIENT, endpoints: [node.url] });
  const check = async () => (await client.check("login", "key", { cost: 5 })).allowed;
  assert.deepEqual([await check(), await check()], [true, false]);
  await node.reset();
  assert.equal(await check(), true);
  await node.stop();

  const program = 'require("distributed-rate-limiter/testing").startTestNode()';
  const env = { ...process.env, RATELIMIT_TEST_URL: running.url };
  await run("node", ["--eval", program], { cwd: PACKAGE, env });
  await assert.rejects(node.reset(), /one at a time/);
  await assert.rejects(node.stop(), /one at a time/);
});

test("a durable node is not reset", async (t) => {
  const durable = await startCluster();
  t.after(() => durable.stop());
  await assert.rejects(startTestNode({ url: durable.endpoints[0] }), /not a test node/);
});

test("a wrong URL gets advice, even with the clock stopped", async (t) => {
  t.mock.method(Date, "now", () => 0);
  await assert.rejects(startTestNode({ url: REFUSING }), /cannot reach.*ratelimitd dev/);
  await assert.rejects(startTestNode({ url: "localhost:7480" }), /not an http:/);
});
