// Searches the site that tools/build-manual has built, with its own index and search library.
//
// If a query fails, use its words in a heading or a first sentence of the right page. All the words
// of a query must be in one section's heading, or all in its text. A heading counts for more.
import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { test } from "node:test";
import { createContext, runInContext } from "node:vm";

const SITE = new URL("../../target/manual/", import.meta.url);

/** What users type, and the page that answers them. */
const QUERIES = [
  ["fail open", "guides/failure-handling.html"],
  ["allowlist", "guides/overrides.html"],
  ["kubernetes", "operations/kubernetes.html"],
  ["CI", "guides/testing.html"],
  ["time zone", "concepts/limit-types.html"],
  ["429", "guides/explaining-a-denial.html"],
  ["brute force", "guides/login.html"],
  ["token bucket", "concepts/limit-types.html"],
  ["refund", "guides/reservations.html"],
  ["spending cap", "guides/budgets.html"],
  ["pytest", "guides/testing.html"],
  ["django", "sdks/python-frameworks.html"],
  ["express", "sdks/typescript-frameworks.html"],
  ["docker", "operations/installing.html"],
  ["prometheus", "operations/monitoring.html"],
  ["environment variables", "reference/configuration.html"],
  ["max_memory", "reference/node-toml.html"],
  ["dry run", "guides/choosing-limits.html"],
  ["rolling upgrade", "operations/upgrading.html"],
  ["circuit breaker", "sdks/clients.html"],
];

/** Runs the site's scripts, whose names end with a hash, and returns their global variables. */
function runScripts(...names) {
  const window = createContext({ search: {} });
  window.window = window;
  for (const name of names) {
    const file = readdirSync(SITE).find((file) => file.startsWith(`${name}-`));
    runInContext(readFileSync(new URL(file, SITE), "utf8"), window);
  }
  return window;
}

const { elasticlunr, search } = runScripts("elasticlunr", "searchindex");
const index = elasticlunr.Index.load(search.index);

for (const [query, page] of QUERIES) {
  test(`"${query}" finds ${page} among the first three hits`, () => {
    // This is the call that mdBook's search box makes.
    const hits = index.search(query, search.search_options);
    const urls = hits.slice(0, 3).map((hit) => search.doc_urls[hit.ref]);
    const isFound = urls.some((url) => url.startsWith(page));
    assert.ok(isFound, `the first hits are [${urls.join(", ")}]`);
  });
}
