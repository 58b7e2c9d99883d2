import type { NextFunction, Request, RequestHandler, Response } from "express";
import type { Client } from "./client.js";
import { evaluate, type Rejection, type Rule } from "./middleware.js";

export type { Rejection, Rule };

export interface RateLimitOptions {
  /** Sends the response to a rejected request. Its status and headers are already set. */
  onRejected?(rejection: Rejection, req: Request, res: Response, next: NextFunction): unknown;
}

/**
 * Returns Express middleware that counts a request against all rules, or none if any denies it.
 * The decision is available as `res.locals.rateLimit`.
 */
export function rateLimit(
  client: Client,
  rules: Rule<Request> | readonly Rule<Request>[],
  { onRejected }: RateLimitOptions = {},
): RequestHandler {
  return async (req, res, next) => {
    try {
      const { headers, decision, rejection } = await evaluate(client, rules, req);
      for (const [name, value] of Object.entries(headers)) res.append(name, value);
      res.locals.rateLimit = decision;
      if (rejection) {
        res.status(rejection.status);
        if (onRejected) await onRejected(rejection, req, res, next);
        else res.type("text").send(rejection.message);
        return;
      }
    } catch (error) {
      // Express 4 does not handle rejected promises.
      return next(error);
    }
    next();
  };
}
