import type { Context, Next } from "hono";
import { IS_REQUEST_SCOPED, waitUntil } from "#runtime";
import { backgroundTimer, sleep } from "./timers.js";

type Release = () => Promise<void>;

/** How long outer middleware has to start reading a body that will not be sent, as for an ETag. */
const UNSENT_BODY_GRACE_MS = 1000;

/** Follows a request to its end. A handler returns its response before the body is produced. */
export class Exchange {
  readonly #context: Context;
  /** A body is `unread` before its first read, which may never come. */
  #state: "handling" | "unread" | "sending" | "cancelled" = "handling";
  /** The reads that tested whether an abandoned body is complete. A late reader gets them first. */
  #readsAhead: ReturnType<ReadableStreamDefaultReader["read"]>[] = [];

  constructor(context: Context) {
    this.#context = context;
  }

  /** Whether the handler is running, or its body is being sent to a caller who is still there. */
  isOpen(): boolean {
    return this.#state === "handling" || (this.#state === "sending" && this.#isBodyWanted());
  }

  #isBodyWanted(): boolean {
    const { req, env } = this.#context;
    // With @hono/node-server 1, a signal that is first read after the hang-up never aborts.
    const hasHungUp = req.raw.signal.aborted || env?.incoming?.socket?.destroyed;
    // Outer middleware may have begun to read the body, and then sent another response.
    const isReplaced = env?.outgoing?.writableEnded;
    return !hasHungUp && !isReplaced && req.method !== "HEAD";
  }

  /** Runs the handler, and awaits `release` before the response's last byte or after an error. */
  run(next: Next, release: Release): Promise<void> {
    const handling = this.#handle(next, release);
    // A Worker would otherwise be stopped at a hang-up, before it can release anything.
    waitUntil(handling.catch(release));
    return handling;
  }

  async #handle(next: Next, release: Release): Promise<void> {
    const c = this.#context;
    await next();
    this.#state = "unread";
    if (!c.finalized || !c.res.body) return release();

    const length = Number(c.res.headers.get("content-length") ?? Infinity);
    const reader = c.res.body.getReader();
    copyResponse(c, this.#follow(reader, length, release));

    const abandon = () =>
      this.#state === "unread" ? this.#abandonUnread(reader, release) : release();
    if (this.#isBodyWanted()) c.req.raw.signal.addEventListener("abort", abandon);
    else await abandon();
  }

  /**
   * A server may drop a body without cancelling it, so its producer keeps the permit until the body
   * has ended or we have cancelled it. A body that is already complete, such as a text, ends at once.
   */
  async #abandonUnread(reader: ReadableStreamDefaultReader, release: Release): Promise<void> {
    const first = reader.read();
    const second = first.then(() => reader.read());
    this.#readsAhead = [first, second];
    const hasEnded = second.then(({ done }) => done).catch(() => true);
    if (await Promise.race([hasEnded, sleep(0)])) return release();
    waitUntil(this.#cancelUnlessRead(reader, release));
  }

  async #cancelUnlessRead(reader: ReadableStreamDefaultReader, release: Release): Promise<void> {
    const graceEnd = performance.now() + UNSENT_BODY_GRACE_MS;
    const grace = new Promise<boolean>((resolve) =>
      backgroundTimer(graceEnd, () => resolve(false)),
    );
    const hasEnded = reader.closed.catch(() => {}).then(() => true);
    if (await Promise.race([hasEnded, grace])) return release();
    if (this.#state !== "unread") return;
    this.#state = "cancelled";
    await reader.cancel().catch(() => {});
    await release();
  }

  /** Returns a stream with the content of `reader`, which reads no further ahead than it is read. */
  #follow(reader: ReadableStreamDefaultReader, length: number, release: Release): ReadableStream {
    let unsentBytes = length;
    const pull = async (controller: ReadableStreamDefaultController) => {
      // A late reader, such as a cache, must not take the body for an empty one.
      if (this.#state === "cancelled")
        throw new Error("the body was cancelled, since no caller reads it");
      this.#state = "sending";
      const read = this.#readsAhead.shift() ?? reader.read();
      const { done, value } = await read.catch(async (error) => {
        await release();
        throw error;
      });
      // The stream was cancelled during the read.
      if (this.#state !== "sending") return;
      unsentBytes -= value?.byteLength ?? 0;
      if (done || unsentBytes <= 0) await release();
      if (done) controller.close();
      else controller.enqueue(value);
    };
    const cancel = async (reason: unknown) => {
      this.#state = "cancelled";
      await Promise.all([reader.cancel(reason), release()]);
    };
    return new ReadableStream({ pull, cancel }, { highWaterMark: 0 });
  }
}

/** Replaces the response with a copy that has `body`, and whose headers are not immutable. */
export function copyResponse(c: Context, body: ReadableStream | null): void {
  const { status, statusText } = c.res;
  // The `Response` of @hono/node-server 1 keeps the headers that it is given, without copying them.
  const headers = new Headers(c.res.headers);
  // A Worker's response also has settings that cannot be read, such as `encodeBody`.
  const copy = new Response(body, IS_REQUEST_SCOPED ? c.res : { status, statusText, headers });
  // Hono would otherwise merge the two, for which older versions change the original's headers.
  c.res = undefined;
  c.res = copy;
}
