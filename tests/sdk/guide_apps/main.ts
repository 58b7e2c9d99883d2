// Calls the functions of the guides for guides.py, and stands in for the reader's own code.

import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { Client, RateLimiterError } from "distributed-rate-limiter";

type Answer = { text: string; promptTokens: number; tokens: number };

declare global {
  var RefusedError: new (message: string) => Error;
  var callModel: (prompt: string, options: object) => Promise<Answer>;
  var exportPage: (customer: string) => Promise<boolean>;
  var passwordMatches: (account: string, password: string) => Promise<boolean>;
  var readChunks: (file: string) => AsyncIterable<Uint8Array>;
  var runRenderer: (scene: string, maxSeconds: number) => Promise<number>;
  var send: (chunk: Uint8Array) => Promise<void>;
}

function work(name: string) {
  if (name === "failing") throw new Error("the work failed");
  if (name === "refused") throw new RefusedError("the work was refused");
}

globalThis.RefusedError = class extends Error {};
globalThis.callModel = async (prompt, options) => {
  assert.deepEqual(options, { maxTokens: 1000, maxRetries: 0 });
  work(prompt);
  return { text: "Hi", promptTokens: prompt.includes("unmetered") ? 0 : 10, tokens: 100 };
};
globalThis.exportPage = (customer) => setTimeout(10, customer !== "endless");
globalThis.passwordMatches = async (_account, password) => password === "right";
globalThis.readChunks = async function* (file) {
  yield* Array(file === "failing" ? 1 : Number(file)).fill(new Uint8Array(1_000_000));
  work(file);
};
globalThis.runRenderer = async (scene) => {
  work(scene);
  return 45;
};
globalThis.send = async () => {};

const { NODE_URL = "", OFFLINE_URL = "", ADMIN_TOKEN } = process.env;
const clients: Record<string, Client> = {
  ordinary: new Client({ endpoints: [NODE_URL], timeoutMs: 60_000 }),
  admin: new Client({ endpoints: [NODE_URL], timeoutMs: 60_000, token: ADMIN_TOKEN }),
  offline: new Client({ endpoints: [OFFLINE_URL], timeoutMs: 100, onUnavailable: "allow" }),
};

for await (const line of createInterface(process.stdin)) {
  const { page, name, client, args } = JSON.parse(line);
  const functions = await import(`./guide-${page}.js`);
  const result = await functions[name](clients[client], ...args).then(
    (value: unknown) => (value instanceof Object ? Object.values(value) : value),
    (error: Error) => ({ error: error instanceof RateLimiterError ? error.code : error.message }),
  );
  console.log(JSON.stringify(result ?? null));
}
