// Checks the llms.txt of the site that tools/build-manual has built.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

const SITE = new URL("../../target/manual/", import.meta.url);

function read(path) {
  return readFileSync(new URL(path, SITE), "utf8");
}

test("llms.txt starts with a title and a summary", () => {
  assert.match(read("llms.txt"), /^# .+\n\n> .+\n\n## /);
});

test("llms.txt links to the Markdown of every page in the sidebar", () => {
  const links = [...read("llms.txt").matchAll(/^- \[.+\]\((.+)\.md\)$/gm)];
  const sidebar = [...read("toc.html").matchAll(/<a href="([^"]+)\.html"/g)];
  const pages = links.map(([, page]) => page);
  const expected = sidebar.map(([, page]) => page);
  assert.notEqual(pages.length, 0);
  assert.deepEqual(pages, expected);

  for (const page of pages) {
    assert.doesNotMatch(read(`${page}.md`), /\{\{#include/, page);
  }
});
