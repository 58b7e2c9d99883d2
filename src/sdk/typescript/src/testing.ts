/// <reference lib="esnext.disposable" preserve="true" />

/**
 * Runs a real node for your application's tests, under any test runner. Start with
 * {@link startTestNode}.
 *
 * @module distributed-rate-limiter/testing
 */

import { spawn } from "node:child_process";
import type { Socket } from "node:net";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { clearTimeout, setTimeout } from "node:timers";
import { fileURLToPath } from "node:url";
import { announceReset } from "./resets.js";

/** How long a node may take to start, reset or stop before it is killed. */
const TIMEOUT_MS = 60_000;
/** How much of the end of the node's log an error quotes, in characters. */
const MAX_LOG_LENGTH = 4000;

/** The options of {@link startTestNode}. */
export interface TestNodeOptions {
  /**
   * The path or `file:` URL of your policy file. By default, the node has the same demonstration
   * policies as `tools/dev`.
   */
  policies?: string | URL;
  /**
   * The path of `ratelimitd`. By default, it is looked up in the directory that the environment
   * variable `RATELIMIT_BIN_DIR` names, or on the `PATH` if that variable is not set.
   */
  binary?: string;
}

/**
 * A running node. It does not keep your process alive, and it exits when your process does. If you
 * declare it with `await using`, it stops at the end of the block.
 */
export interface TestNode extends AsyncDisposable {
  /** The node's HTTP address, for a client's `endpoints` or for `RATELIMIT_ENDPOINTS`. */
  readonly url: string;
  /** The access token for the methods that need an admin token. */
  readonly adminToken: string;
  /**
   * Discards all counts, overrides and reservations.
   *
   * Clients that share your test's `globalThis` also forget the denials that they have cached.
   * Other clients forget them within a second.
   */
  reset(): Promise<void>;
  /** Stops the node, and waits for it to exit. */
  stop(): Promise<void>;
}

/**
 * Starts a node on a free port, and waits until it is ready.
 *
 * @throws An `Error` if `ratelimitd` is missing or exits, for example because the policy file is
 *   invalid.
 */
export async function startTestNode(options: TestNodeOptions = {}): Promise<TestNode> {
  const { policies, binary = join(process.env.RATELIMIT_BIN_DIR ?? "", "ratelimitd") } = options;
  const args = ["dev", "--listen", "127.0.0.1:0", "--json"];
  if (policies !== undefined) {
    args.push("--policies", typeof policies === "string" ? policies : fileURLToPath(policies));
  }

  const child = spawn(binary, args);
  const lines = createInterface(child.stdout)[Symbol.asyncIterator]();
  const exited = new Promise((resolve) => child.on("close", resolve));
  let log = "";
  child.stderr.setEncoding("utf8").on("data", (text) => {
    log = (log + text).slice(-MAX_LOG_LENGTH);
  });
  child.on("error", ({ message }) => {
    log += `${message}; put ratelimitd on the PATH, set RATELIMIT_BIN_DIR, or pass the option binary`;
  });
  // Writing fails if the node has exited, which `ready` reports.
  child.stdin.on("error", () => {});
  child.unref();
  for (const pipe of child.stdio) (pipe as Socket).unref();

  /** The timer also keeps this process alive during the wait. */
  async function waitFor<T>(event: Promise<T>): Promise<T> {
    const timer = setTimeout(() => {
      log += `\nit was killed after ${TIMEOUT_MS} ms without a response`;
      child.kill("SIGKILL");
    }, TIMEOUT_MS);
    return event.finally(() => clearTimeout(timer));
  }

  async function ready(): Promise<{ endpoints: [string]; admin_token: string }> {
    const line = await waitFor(lines.next());
    if (!line.done) return JSON.parse(line.value);
    await waitFor(exited);
    throw new Error(`the test node is not running: ${log.trim()}`);
  }

  async function reset(): Promise<void> {
    child.stdin.write("reset\n");
    await ready();
    announceReset();
  }

  async function stop(): Promise<void> {
    child.stdin.end();
    await waitFor(exited);
  }

  const { endpoints, admin_token: adminToken } = await ready();
  return { url: endpoints[0], adminToken, reset, stop, [Symbol.asyncDispose]: stop };
}
