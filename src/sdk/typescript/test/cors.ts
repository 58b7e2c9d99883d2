// What the guide "Serving pages on another origin" promises.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { REPOSITORY } from "./support.js";

const PAGE = await readFile(`${REPOSITORY}src/docs/guides/browsers.md`, "utf8");
const ORIGIN = "https://app.example.com";

/** Returns the guide's code for a framework. */
export function corsExample(heading: string): string {
  const [, code] = PAGE.split(`### ${heading}\n`)[1]?.match(/```ts\n(.*?)```/s) ?? [];
  assert.ok(code, `the guide has no example for ${heading}`);
  return code;
}

/** The application at `url` must answer "hello" to `limit` requests of each `x-user`. */
export async function assertCorsWorks(url: string, limit: number): Promise<void> {
  async function send(method: string, headers: Record<string, string>) {
    const all = { origin: ORIGIN, connection: "close", ...headers };
    const response = await fetch(url, { method, headers: all });
    assert.equal(response.headers.get("access-control-allow-origin"), ORIGIN);
    return { status: response.status, headers: response.headers, body: await response.text() };
  }
  const user = { "x-user": "page" };
  const preflight = {
    "access-control-request-method": "GET",
    "access-control-request-headers": "x-user",
  };

  for (let used = 0; used < limit; used++) {
    const { status, headers } = await send("OPTIONS", preflight);
    assert.equal(status, 204);
    assert.match(`${headers.get("access-control-allow-headers")}`, /x-user/i);
    assert.equal((await send("GET", user)).body, "hello");
  }

  // Posing as a preflight does not get the spent key to the handler.
  for (const headers of [user, { ...user, ...preflight }]) {
    const denied = await send("GET", headers);
    assert.equal(denied.status, 429);
    assert.ok(denied.headers.has("retry-after"));
    assert.match(`${denied.headers.get("access-control-expose-headers")}`, /retry-after/i);
    assert.notEqual((await send("OPTIONS", headers)).body, "hello");
  }
}
