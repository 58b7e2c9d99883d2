/**
 * Middleware for Express 4 and newer. Start with {@link rateLimit}.
 *
 * @module distributed-rate-limiter/express
 */

import type { EventEmitter } from "node:events";
import { type IncomingMessage, type Server, ServerResponse } from "node:http";
import type { Socket } from "node:net";
import type { Express, NextFunction, Request, RequestHandler, Response } from "express";
import type { Limiter } from "./admitter.js";
import { UnavailableError } from "./errors.js";
import { ResponseWatcher } from "./express-watcher.js";
import { isBlocked } from "./headers.js";
import {
  type Computed,
  createEvaluator,
  type Denial,
  type MiddlewareOptions,
  type Rejection,
  type Rule,
} from "./middleware.js";

export type { Computed, Denial, Limiter, MiddlewareOptions, Rejection, Rule };

/** The options of {@link rateLimit}. */
export interface RateLimitOptions extends MiddlewareOptions {
  /**
   * A hook that is called for each rejected request. What happens next depends on how many
   * parameters your function declares:
   *
   * - With one or two, as in `(rejection, req)`, the middleware sends its default response
   *   afterwards. Use this form for logging.
   * - With three or four, as in `(rejection, req, res)`, your function must send the response or
   *   call `next`. The status and the headers are already set.
   */
  onRejected?(rejection: Rejection, req: Request, res: Response, next: NextFunction): unknown;
}

/**
 * Returns middleware that checks each request against one or more rules. If any rule denies the
 * request, none of them counts it. Your handler can read the
 * {@link distributed-rate-limiter!AtomicDecision | decision} from `res.locals.rateLimit`.
 *
 * The middleware responds by itself with 429, 400 or 503, as {@link Rejection.status} describes. It
 * passes any other error, such as an unknown policy, to your error handler.
 *
 * Under a concurrency limit, a request holds its permit until the response has been sent. If the
 * caller hangs up, the request holds its permit until your handler has stopped.
 *
 * @throws A `TypeError` if a rule or an option is unknown or invalid.
 */
export function rateLimit(
  limiter: Limiter,
  rules: Rule<Request> | readonly Rule<Request>[],
  options: RateLimitOptions = {},
): RequestHandler {
  const evaluate = createEvaluator(limiter, rules, options);
  const { onRejected } = options;
  // Whether the hook has responded cannot be seen when it returns, since `res.render` does so later.
  const hookResponds = onRejected !== undefined && onRejected.length >= 3;
  return async (req, res, next) => {
    try {
      const { headers, decision, rejection, release } = await evaluate(req);
      if (release) void ResponseWatcher.of(req, res).done.then(release);
      // An earlier middleware may have listed permits that the caller cannot use.
      if (decision?.decisions.some(isBlocked)) res.removeHeader("RateLimit");
      for (const [name, value] of Object.entries(headers)) res.append(name, value);
      res.locals.rateLimit = decision;
      if (rejection) {
        res.status(rejection.status);
        await onRejected?.(rejection, req, res, next);
        if (!hookResponds && !res.headersSent) res.type("text").send(rejection.message);
        return;
      }
    } catch (error) {
      // Express 4 does not handle rejected promises.
      return next(error);
    }
    // A handler that starts after a hang-up gets no event for it, and might hold its permit for good.
    const watcher = ResponseWatcher.find(res);
    if (watcher?.isClosed) return watcher.handlerStopped();
    next();
  };
}

/**
 * Applies middleware to WebSocket handshakes. Express never sees a handshake, because Node gives it
 * to the server's `upgrade` listeners. After this call, those listeners get only the handshakes
 * that the middleware lets pass. That includes listeners that you add later.
 *
 * @param server The HTTP server that receives the handshakes.
 * @param app The application whose settings apply, such as `trust proxy`. None of its own
 *   middleware runs for a handshake.
 * @param middleware The middleware to run. To authenticate first, or to limit only some paths, pass
 *   a `Router`.
 * @throws A `TypeError` if an argument is missing or has the wrong type.
 */
export function limitUpgrades(server: Server, app: Express, middleware: RequestHandler): void {
  // An application is an event emitter too, but never gets an `upgrade` event.
  if (typeof server !== "object" || !app?.request || typeof middleware !== "function") {
    throw new TypeError(
      "limitUpgrades needs an HTTP server, its Express application and middleware",
    );
  }
  // A listener cannot hold an event back from the other listeners.
  const emitter: EventEmitter = server;
  const emit = emitter.emit.bind(server);
  emitter.emit = (event, ...args) => {
    if (event !== "upgrade") return emit(event, ...args);
    const [request, socket] = args as [IncomingMessage, Socket];
    screenHandshake(app, middleware, request, socket).then((hasPassed) => {
      if (hasPassed) emit(event, ...args);
    });
    return true;
  };
}

/** Returns true if the middleware calls `next()`, and false once the connection is done with. */
async function screenHandshake(
  app: Express,
  middleware: RequestHandler,
  request: IncomingMessage,
  socket: Socket,
): Promise<boolean> {
  // Node has removed its own listener, so a caller could end the process by resetting the socket.
  socket.on("error", () => socket.destroy());
  const response = new ServerResponse(request);
  try {
    response.assignSocket(socket);
  } catch {
    // The handshake was pipelined behind a request whose response is still being written.
    socket.destroy();
    return false;
  }
  response.shouldKeepAlive = false;
  response.on("finish", () => socket.destroySoon());

  const prototype = Object.getPrototypeOf(request);
  const req: Request = Object.setPrototypeOf(request, app.request);
  const res: Response = Object.setPrototypeOf(response, app.response);
  req.res = res;
  req.originalUrl = req.url;
  res.locals = {};
  try {
    await new Promise<void>((resolve, reject) => {
      res.on("close", resolve);
      const next = (error?: unknown) => {
        // No handler follows, so concurrency permits last exactly as long as the connection.
        ResponseWatcher.find(res)?.handlerStopped();
        if (error) reject(error);
        else resolve();
      };
      Promise.resolve(middleware(req, res, next)).catch(reject);
    });
  } catch (error) {
    // Like the default error handler of Express. The client logs outages itself.
    const isOutage = error instanceof UnavailableError;
    if (!isOutage && app.get("env") !== "test") console.error(error);
    if (res.headersSent) socket.destroy();
    else res.sendStatus(isOutage ? 503 : 500);
  }
  if (res.headersSent || socket.destroyed) return false;

  response.detachSocket(socket);
  req.res = undefined;
  Object.setPrototypeOf(request, prototype);
  return true;
}
