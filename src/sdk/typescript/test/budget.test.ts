import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { test } from "node:test";
import { Client } from "distributed-rate-limiter";
import { startTestNode } from "distributed-rate-limiter/testing";
import { listen, PACKAGE, PATIENT, REPOSITORY, run } from "./support.js";

// The example is outside the root directory of the other tests, so it is compiled apart.
await run(`${PACKAGE}/node_modules/.bin/tsc`, ["--project", `${PACKAGE}/test/budget`]);

test("the example's spending cap holds on the provider's bill", async () => {
  const driver = `${REPOSITORY}tests/sdk/spending_cap.py`;
  await run("python3", [driver, "node", `${PACKAGE}/build/budget/test/budget/app.js`]);
});

test("the guide to budgets quotes the example, and calls it", async (t) => {
  const guide = readFileSync(`${REPOSITORY}src/docs/guides/budgets.md`, "utf8");
  const blocks = [...guide.matchAll(/```ts\n(.*?)```/gs)].map((match) => match[1]);
  const [call = "", ...others] = blocks.filter((block) => block?.includes("openai"));
  assert.deepEqual(others, [readFileSync(`${PACKAGE}/examples/budget/budget.ts`, "utf8")]);

  const directory = `${PACKAGE}/build/budget/examples/budget`;
  const policies = `${directory}/limits.toml`;
  writeFileSync(policies, 'policy.team.limit = "500_000_000/30day"');
  const binaries = process.env.RATELIMIT_BIN_DIR ?? `${REPOSITORY}target/debug`;
  await using node = await startTestNode({ policies, binary: `${binaries}/ratelimitd` });
  const provider = createServer((_request, response) => {
    response.setHeader("content-type", "application/json");
    response.end(JSON.stringify({ usage: { prompt_tokens: 10, completion_tokens: 100 } }));
  });
  const { url } = await listen(t, provider);

  const options = { endpoints: [node.url], ...PATIENT };
  writeFileSync(`${directory}/call.js`, call.replace(/{ endpoints.*}/, JSON.stringify(options)));
  const env = { ...process.env, OPENAI_BASE_URL: url, OPENAI_API_KEY: "unused" };
  await run("node", [`${directory}/call.js`], { env });
  await using limiter = new Client(options);
  const { limits } = await limiter.usage("team", "research");
  assert.equal(limits[0]?.used, 10 * 2 + 100 * 8);
});
