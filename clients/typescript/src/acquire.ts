/** Acquires a lease, and retries while the sidecar is unavailable. */

import { InvalidError, timeLeftInPause, UnavailableError } from "./errors.js";
import { StreamLease } from "./lease.js";
import { debug } from "./log.js";
import type { AcquireRequest } from "./request.js";
import { sleep } from "./time.js";
import type { Granted, Stream, Transport } from "./transport.js";

export const INITIAL_RETRY_DELAY_MS = 50;
export const MAX_RETRY_DELAY_MS = 1000;

/**
 * Returns a lease that is held. Otherwise it leaves no stream open, and rejects with one of the
 * four errors, an `AlreadyDoneError`, or the reason of the request's signal.
 */
export async function acquire(
  transport: Transport,
  request: AcquireRequest,
  retryForMs: number,
): Promise<StreamLease> {
  const waitUntil = performance.now() + (request.waitMs ?? 0);
  let giveUpAt: number | undefined;
  let delayMs = INITIAL_RETRY_DELAY_MS;

  while (true) {
    const startedAt = performance.now();
    let stream: Stream | undefined;

    try {
      return await attempt(transport, request, (opened) => {
        stream = opened;
      });
    } catch (error) {
      if (!(error instanceof UnavailableError)) {
        throw error;
      }

      // Time in the queue is not part of an outage, so a caller that has waited for hours still
      // survives a restart of the sidecar.
      const isWaiting = performance.now() < waitUntil;
      const failedAt = stream && isWaiting ? stream.lastReceived : startedAt;
      if (giveUpAt === undefined || failedAt - startedAt > retryForMs) {
        giveUpAt = failedAt + retryForMs;
        delayMs = INITIAL_RETRY_DELAY_MS;
      }

      const pauseMs = isWaiting || request.skipIfHeld ? undefined : timeLeftInPause(error);
      if (performance.now() + (pauseMs ?? 0) >= giveUpAt) {
        throw error;
      }
      debug("retrying the acquire of %s: %s", request.keys.join(", "), error.message);
    }

    await sleep(Math.max(0, Math.min(delayMs, giveUpAt - performance.now())), request.signal);
    delayMs = Math.min(2 * delayMs, MAX_RETRY_DELAY_MS);
    if (request.waitMs !== undefined) {
      request = { ...request, waitMs: Math.max(0, waitUntil - performance.now()) };
    }
  }
}

/** Sends one request. Unless it returns a lease, it leaves no stream open. */
export async function attempt(
  transport: Transport,
  request: AcquireRequest,
  onOpen?: (stream: Stream) => void,
): Promise<StreamLease> {
  request.signal?.throwIfAborted();
  if (transport.enclosingRuns) {
    await transport.enclosingRuns.check(request);
    request.signal?.throwIfAborted();
  }

  const stream = transport.open(request);
  onOpen?.(stream);
  try {
    return await receiveLease(stream, request);
  } catch (error) {
    // This leaves the queue, and releases a grant that raced with a cancellation
    // (invariant: Cancellation).
    stream.close();
    throw error;
  }
}

async function receiveLease(stream: Stream, request: AcquireRequest): Promise<StreamLease> {
  const grant = await waitForGrant(stream, request);
  // A grant has at least half of its ttl left, unless `maxHold` is shorter. Scale the margin down
  // in that case, or the lease could be lost before the work starts.
  const { marginMs = Math.max(0, Math.min(grant.ttlMs / 10, grant.expiresInMs / 5)) } = request;

  // The sidecar renews only when two thirds of the ttl are left.
  if (marginMs > grant.ttlMs / 2) {
    await new StreamLease(stream, request, grant, 0).release().catch(() => {});
    throw new InvalidError(
      `marginMs is ${marginMs}, but must be at most half of the ttl, which is ${grant.ttlMs} ms; ` +
        "use a smaller margin or a longer ttl",
      "invalid_field",
    );
  }

  const lease = new StreamLease(stream, request, grant, marginMs);
  debug("acquired %o", lease.tokens);

  // The process may have been paused since the grant was sent. The release then rejects.
  if (!lease.isHeld()) {
    await lease.release();
  }
  return lease;
}

async function waitForGrant(stream: Stream, request: AcquireRequest): Promise<Granted> {
  const { keys, signal, isTry } = request;
  let isFailing = false;
  const wake = () => stream.onEvents();
  signal?.addEventListener("abort", wake);

  try {
    while (true) {
      signal?.throwIfAborted();

      const event = stream.next();
      if (event) {
        request.onEvent?.(event);
      }

      switch (event?.type) {
        case "waiting":
          if (event.failure && isTry) {
            throw event.failure;
          }
          if (event.failure && !isFailing) {
            const message = `still waiting for ${keys.join(", ")}, but backend calls are failing`;
            process.emitWarning(`${message}: ${event.failure.message}`, "PawlWarning");
          }
          isFailing = event.failure !== undefined;
          break;
        case "granted":
          return event;
        case "refused":
          throw event.error;
        case "ended":
          throw new UnavailableError(
            `the sidecar did not grant a lease: ${event.detail}`,
            "no_sidecar",
          );
        case undefined:
          await new Promise<void>((resolve) => {
            stream.onEvents = resolve;
          });
      }
    }
  } finally {
    signal?.removeEventListener("abort", wake);
  }
}
