/**
 * Middleware for Express 4.16 and newer. Start with {@link rateLimit}.
 *
 * @module distributed-rate-limiter/express
 */

import { type IncomingMessage, ServerResponse } from "node:http";
import type { Socket } from "node:net";
import type { Duplex } from "node:stream";
import { setTimeout as sleep } from "node:timers/promises";
import type { Express, NextFunction, Request, RequestHandler, Response } from "express";
import { type Admitted, findAdmitted } from "./admitted.js";
import { hasResponse } from "./errors.js";
import {
  type Computed,
  createEvaluator,
  type Denial,
  type Limiter,
  type MiddlewareOptions,
  type Rejection,
  type Rule,
  type Verdict,
} from "./middleware.js";
import { applyVerdict, asError, headersOf, onResponseEnd } from "./node-response.js";
import { forbidCaching } from "./response-headers.js";

export type { Computed, Denial, Limiter, MiddlewareOptions, Rejection, Rule };

/** The responses that `limitUpgrades` has made. They never end if the handshake passes. */
const handshakes = new WeakSet<ServerResponse>();

/** How long a hook that has returned may take to begin its response, as with `res.render`. */
const HOOK_PATIENCE_MS = 2000;

/** The options of {@link rateLimit}. */
export interface RateLimitOptions extends MiddlewareOptions {
  /**
   * Is called for each rejected request, whose status and headers are already set. It may send a
   * response or call `next`. If it does neither, the caller gets the default response.
   *
   * That happens as soon as the hook has finished, if it declares only `rejection`, or `rejection`
   * and `req`. Any other hook has two more seconds to respond from a callback.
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
 * caller hangs up after the response has begun, the permit returns at once, so stop your work on the
 * response's `close` event. If the caller hangs up before the response has begun, the permit returns
 * when the response ends, or else expires within a minute.
 *
 * @throws A `TypeError` if a rule or an option is unknown or invalid.
 */
export function rateLimit(
  limiter: Limiter,
  rules: Rule<Request> | readonly Rule<Request>[],
  options: RateLimitOptions = {},
): RequestHandler {
  const evaluate = createEvaluator(limiter, rules, options, (key, req) => key === req.ip);
  const { onRejected = sendMessage } = options;
  return async (req, res, next) => {
    // At a hang-up, the socket is destroyed a moment before the response is closed.
    const { socket } = req;
    const isOpen = () => !res.closed && !socket?.destroyed;
    let verdict: Verdict | undefined;
    try {
      verdict = await evaluate(req, isOpen);
      const { decision, rejection, release } = verdict;
      // A handler that started now would get no event that tells it to stop.
      if (release && !isOpen()) return release();
      if (release) onResponseEnd(res, release);
      if (release && handshakes.has(res)) socket.once("close", release);
      applyVerdict(headersOf(res), verdict);
      res.locals.rateLimit = decision;
      if (rejection) {
        res.status(rejection.status);
        await reject(onRejected, rejection, req, res, next);
        return;
      }
    } catch (error) {
      await verdict?.release?.();
      if (!res.headersSent) forbidCaching(headersOf(res));
      // Express 4 does not handle rejected promises.
      return next(asError(error));
    }
    next();
  };
}

/**
 * Returns the object with which a handler can refund its request or keep its permits. It returns
 * nothing if no middleware has allowed the request.
 */
export function admitted(req: Request): Admitted | undefined {
  return findAdmitted(req);
}

/** Calls the hook, and sends the default response unless it responds or passes the request on. */
async function reject(
  hook: NonNullable<RateLimitOptions["onRejected"]>,
  rejection: Rejection,
  req: Request,
  res: Response,
  next: NextFunction,
): Promise<void> {
  let isPassedOn = false;
  const isUnanswered = () => !isPassedOn && !res.headersSent && !res.closed;
  await hook(rejection, req, res, (error?: unknown) => {
    isPassedOn = true;
    next(error);
  });

  // A rest parameter, as in a wrapper, is not counted in `length`.
  const mayRespondLater = hook.length === 0 || hook.length > 2;
  if (mayRespondLater && isUnanswered()) await sleep(HOOK_PATIENCE_MS, undefined, { ref: false });
  if (isUnanswered()) sendMessage(rejection, req, res);
}

function sendMessage({ message }: Rejection, _req: Request, res: Response): void {
  res.type("text").send(message);
}

/** A listener for the `upgrade` event of an HTTP server. */
export type UpgradeListener = (request: IncomingMessage, socket: Duplex, head: Buffer) => void;

/**
 * Applies middleware to WebSocket handshakes. Express never sees a handshake, because Node gives it
 * to the server's `upgrade` listeners. Add the result as the only such listener.
 *
 * @param app The application whose settings apply, such as `trust proxy`. None of its own
 *   middleware runs for a handshake.
 * @param middleware The middleware to run. To authenticate first, or to limit only some paths, pass
 *   a `Router`.
 * @param accept Receives the handshakes that the middleware lets pass.
 * @throws A `TypeError` if an argument is missing or has the wrong type.
 */
export function limitUpgrades(
  app: Express,
  middleware: RequestHandler,
  accept: UpgradeListener,
): UpgradeListener {
  if (!app?.request || typeof middleware !== "function" || typeof accept !== "function") {
    throw new TypeError("limitUpgrades needs an Express application, middleware and a listener");
  }
  return async (request, socket, head) => {
    const hasPassed = await screenHandshake(app, middleware, request, socket as Socket);
    if (hasPassed) accept(request, socket, head);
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
  handshakes.add(response);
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
      const next = (error?: unknown) => (error ? reject(error) : resolve());
      Promise.resolve(middleware(req, res, next)).catch(reject);
    });
  } catch (error) {
    // Like the default error handler of Express. The client logs outages itself.
    if (!hasResponse(error) && app.get("env") !== "test") console.error(error);
    if (res.headersSent) socket.destroy();
    else if (hasResponse(error)) res.set(error.headers).sendStatus(error.status);
    else res.sendStatus(500);
  }
  if (res.headersSent || socket.destroyed) return false;

  response.detachSocket(socket);
  req.res = undefined;
  Object.setPrototypeOf(request, prototype);
  return true;
}
