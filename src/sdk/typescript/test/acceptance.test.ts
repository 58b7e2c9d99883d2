import { test } from "node:test";
import { PACKAGE, REPOSITORY, run } from "./support.js";

test("an Express application survives callers that hang up, and nodes that hang", async () => {
  const driver = `${REPOSITORY}tests/sdk/acceptance.py`;
  await run("python3", [driver, "node", `${PACKAGE}/build/acceptance-app.js`]);
});
