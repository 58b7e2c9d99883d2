// Finds out when Express is done with a request, so that its concurrency permits can be released.
//
// Usually that is when the response has been sent. But a handler goes on working after its caller
// has hung up, and if that released the permit, any caller could run any number of handlers. Express
// does not say when a handler has stopped, so after a hang-up this waits for the first of:
//
// - The handler ends the response, or fails.
// - A stream has been quiet for `QUIET_STREAM_MS`, and no async handler of the route is running.
// - The handler has written nothing for `DEFAULT_MAX_HOLD_MS`, and so has forgotten the response.
//
// It is not enough that a handler returns, since it may have left its work to callbacks.

import type { IRoute, NextFunction, Request, RequestHandler, Response } from "express";
import { DEFAULT_MAX_HOLD_MS } from "./reservation.js";
import { backgroundTimer, type Timer } from "./timers.js";

const QUIET_STREAM_MS = 5000;

/** `unknown` stands for any code that has given us no promise, such as a handler's callbacks. */
type HandlerState = "unknown" | "awaited" | "stopped";

const watchers = new WeakMap<Response, ResponseWatcher>();
const wrappedLayers = new WeakSet<object>();

export class ResponseWatcher {
  /** Resolves when the response has been sent, or the caller is gone and the handler has stopped. */
  readonly done: Promise<void>;
  readonly #res: Response;
  #resolve = () => {};
  #handler: HandlerState = "unknown";
  #isClosed = false;
  #isStreaming = false;
  #quietTimer: Timer | undefined;

  /** Returns the response's watcher, which all middleware of a request share. */
  static of(req: Request, res: Response): ResponseWatcher {
    const watcher = watchers.get(res) ?? new ResponseWatcher(req, res);
    watchers.set(res, watcher);
    return watcher;
  }

  static find(res: Response): ResponseWatcher | undefined {
    return watchers.get(res);
  }

  private constructor(req: Request, res: Response) {
    this.#res = res;
    this.done = new Promise((resolve) => {
      this.#resolve = resolve;
    });
    // Once the connection is closed, no event reports these calls.
    afterEachCall(res, "end", () => this.handlerStopped());
    afterEachCall(res, "write", () => this.#noteOutput());
    res.on("pipe", () => this.#noteOutput());
    onEachRoute(req, (route) => wrapHandler(route, req.method));
    onceClosed(req, res, () => {
      this.#isClosed = true;
      this.#update();
    });
  }

  get isClosed(): boolean {
    return this.#isClosed;
  }

  handlerStopped(): void {
    this.#handler = "stopped";
    this.#update();
  }

  /** Calls a route's handler, and follows the promise that it returns. */
  run(handler: RequestHandler, req: Request, next: NextFunction): unknown {
    let hasPassedOn = false;
    const passOn = (argument?: unknown) => {
      if (!hasPassedOn) this.#setHandler("unknown");
      hasPassedOn = true;
      next(argument);
    };
    const result: unknown = handler(req, this.#res, passOn);
    if (hasPassedOn || !(result instanceof Promise)) return result;

    this.#setHandler("awaited");
    return result.then(
      () => {
        if (!hasPassedOn) this.#setHandler("unknown");
      },
      (error) => {
        this.handlerStopped();
        throw error;
      },
    );
  }

  #setHandler(state: HandlerState): void {
    if (this.#handler !== "stopped") this.#handler = state;
    this.#update();
  }

  #noteOutput(): void {
    this.#isStreaming = true;
    this.#update();
  }

  #update(): void {
    if (!this.#isClosed) return;
    clearTimeout(this.#quietTimer);
    if (this.#handler === "stopped" || this.#res.writableEnded) {
      this.#resolve();
      return;
    }
    const hasResponded = this.#isStreaming || this.#res.headersSent;
    const mayHaveStopped = hasResponded && this.#handler === "unknown";
    const quietMs = mayHaveStopped ? QUIET_STREAM_MS : DEFAULT_MAX_HOLD_MS;
    this.#quietTimer = backgroundTimer(performance.now() + quietMs, this.#resolve);
  }
}

/** Calls `listener` when the response has been sent or the connection is lost, if not already. */
function onceClosed({ socket }: Request, res: Response, listener: () => void): void {
  const close = () => {
    res.off("close", close);
    socket.off("close", close);
    listener();
  };
  res.on("close", close);
  // A response that is pipelined behind another one gets no event of its own.
  socket.on("close", close);
  if (res.closed || socket.destroyed) close();
}

function afterEachCall(res: Response, method: "write" | "end", listener: () => void): void {
  const original = res[method];
  res[method] = (...args: unknown[]) => {
    const result = Reflect.apply(original, res, args);
    listener();
    return result;
  };
}

/** Calls `listener` with the request's current route, and with each that the router assigns later. */
function onEachRoute(req: Request, listener: (route: IRoute) => void): void {
  let current: IRoute | undefined;
  const set = (route: IRoute | undefined) => {
    current = route;
    if (route?.stack) listener(route);
  };
  set(req.route);
  const get = () => current;
  Object.defineProperty(req, "route", { get, set, configurable: true, enumerable: true });
}

/** Lets watchers run the route's last handler. Requests without a watcher pass straight through. */
function wrapHandler(route: IRoute, method: string): void {
  const layer = route.stack.findLast((each) => {
    const isErrorHandler = each.handle.length > 3;
    return !isErrorHandler && (!each.method || each.method === method.toLowerCase());
  });
  if (!layer || wrappedLayers.has(layer)) return;
  wrappedLayers.add(layer);

  const handler = layer.handle;
  layer.handle = (req, res, next) => {
    const watcher = watchers.get(res);
    return watcher ? watcher.run(handler, req, next) : handler(req, res, next);
  };
}
