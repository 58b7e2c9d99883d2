import type { EventEmitter } from "node:events";
import { type IncomingMessage, type Server, ServerResponse } from "node:http";
import type { Socket } from "node:net";
import type { Express, NextFunction, Request, RequestHandler, Response } from "express";
import type { Limiter } from "./admitter.js";
import { UnavailableError } from "./errors.js";
import { ResponseWatcher } from "./express-watcher.js";
import { isBlocked } from "./headers.js";
import {
  createEvaluator,
  type Denial,
  type MiddlewareOptions,
  type Rejection,
  type Rule,
} from "./middleware.js";

export type { Denial, Limiter, Rejection, Rule };

export interface RateLimitOptions extends MiddlewareOptions {
  /**
   * Is called for each rejected request. If it has the parameter `res`, it sends the response, whose
   * status and headers are already set. Otherwise the default response follows, so it can just log.
   */
  onRejected?(rejection: Rejection, req: Request, res: Response, next: NextFunction): unknown;
}

/**
 * Returns Express middleware that counts a request against all rules, or none if any denies it.
 * The decision is available as `res.locals.rateLimit`.
 *
 * Under a concurrency limit, a request holds its permit until the response has been sent, or until
 * the caller has hung up and the handler has stopped.
 *
 * @throws {TypeError} If a rule or an option is unknown or invalid.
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
 * Runs `middleware` on WebSocket handshakes, which Node hands to the server's `upgrade` listeners
 * and not to Express. All of those listeners, whenever they were added, then see only the
 * handshakes that the middleware lets pass.
 *
 * The settings of `app` apply, such as `trust proxy`, but none of its other middleware runs. To
 * authenticate first, or to limit only some paths, pass a `Router`.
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
