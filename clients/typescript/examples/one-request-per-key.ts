/**
 * Express 5 middleware that lets one request for each key run at a time, across all replicas.
 *
 *     app.use(express.json());
 *     app.post("/accounts/:id", oneRequestPerKey(locks, (req) => `account/${req.params.id}`, pay));
 *
 * The handler should send `lease.token` with its writes, or at least call `lease.check()` before it
 * commits.
 */

import { type Client, HeldError, type Lease, UnavailableError } from "@pawl/client";
import express, { type Request, type RequestHandler, type Response } from "express";

/**
 * Holds the lock until the handler's promise has settled, and not only until it has responded.
 *
 * It wraps the handler, because `next()` does not say when a handler has ended. Nor do the events
 * of the response: a handler may commit after it has responded, or after its caller has gone.
 *
 * It reads the body first, so that a slow upload cannot block the key. Put your parser, such as
 * `express.json()`, before it. Any other body is a `Buffer` in `request.body`, or 413 above 1 MiB.
 */
export function oneRequestPerKey(
  locks: Client,
  keyOf: (request: Request) => string,
  handler: (request: Request, response: Response, lease: Lease) => Promise<void>,
  waitMs = 10_000,
): RequestHandler[] {
  const readBody = express.raw({ type: () => true, limit: "1mb" });

  const lockAndHandle: RequestHandler = async (request, response) => {
    // A caller that has gone leaves the queue.
    const gone = new AbortController();
    response.once("close", () => gone.abort());

    let lease: Lease;
    try {
      lease = await locks.lock(keyOf(request), { waitMs, signal: gone.signal });
    } catch (error) {
      if (error instanceof HeldError || error instanceof UnavailableError) {
        response.set("Retry-After", "1").sendStatus(error instanceof HeldError ? 409 : 503);
      } else if (!gone.signal.aborted) {
        throw error;
      }
      return;
    }

    await using held = lease;
    await handler(request, response, held);
  };

  return [readBody, lockAndHandle];
}
