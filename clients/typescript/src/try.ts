/** The requests of a try. Only a timeout lets it retry during an outage. */

import { attempt, INITIAL_RETRY_DELAY_MS, MAX_RETRY_DELAY_MS } from "./acquire.js";
import { allowsSkip, HeldError, UnavailableError } from "./errors.js";
import type { StreamLease } from "./lease.js";
import type { AcquireRequest } from "./request.js";
import { sleep } from "./time.js";
import type { Transport } from "./transport.js";

/** `setTimeout` fires at once after a longer delay than this, which is 24 days. */
const MAX_TIMEOUT_MS = 2 ** 31 - 1;

type OnObstacle = (refusal: HeldError | UnavailableError) => void;

/** Returns a lease that is held. Otherwise it leaves no stream open, and rejects. */
export async function tryAcquire(
  transport: Transport,
  request: AcquireRequest,
): Promise<StreamLease> {
  const { timeoutMs } = request;
  if (!timeoutMs) {
    return tryOnce(transport, request, () => {});
  }

  // The last refusal explains a timeout.
  let obstacle: Error | undefined;
  const timeout = new AbortController();
  const giveUp = () => timeout.abort(obstacle ?? timedOut(timeoutMs));
  // Timers run before I/O. The immediate lets a blocked event loop read the response first.
  const timer = setTimeout(() => setImmediate(giveUp), Math.min(timeoutMs, MAX_TIMEOUT_MS));

  const signal = request.signal
    ? AbortSignal.any([request.signal, timeout.signal])
    : timeout.signal;
  try {
    return await retry(transport, { ...request, signal }, (refusal) => {
      obstacle = refusal;
    });
  } finally {
    clearTimeout(timer);
  }
}

/** Repeats the try while the sidecar is unavailable, until the request's signal is aborted. */
async function retry(
  transport: Transport,
  request: AcquireRequest,
  onObstacle: OnObstacle,
): Promise<StreamLease> {
  let delayMs = INITIAL_RETRY_DELAY_MS;
  while (true) {
    try {
      return await tryOnce(transport, request, onObstacle);
    } catch (error) {
      if (!(error instanceof UnavailableError)) {
        throw error;
      }
      onObstacle(error);
    }

    await sleep(delayMs, request.signal);
    delayMs = Math.min(2 * delayMs, MAX_RETRY_DELAY_MS);
  }
}

/**
 * First asks without a wait, because the sidecar keeps a waiter through an outage. It waits only if
 * the refusal shows that the backend works, and that nobody is using the key.
 */
async function tryOnce(
  transport: Transport,
  request: AcquireRequest,
  onObstacle: OnObstacle,
): Promise<StreamLease> {
  try {
    return await attempt(transport, request);
  } catch (error) {
    if (!(error instanceof HeldError && waitsFor(error, request))) {
      throw error;
    }
    onObstacle(error);
  }
  return attempt(transport, { ...request, skipIfHeld: true, waitMs: request.timeoutMs });
}

function waitsFor(refusal: HeldError, { timeoutMs, shared }: AcquireRequest): boolean {
  if (allowsSkip(refusal)) {
    return false;
  }
  if (timeoutMs !== undefined) {
    return timeoutMs > 0;
  }

  // A queued writer may wait for the other readers without limit.
  return !(shared && refusal.reason === "reserved");
}

function timedOut(timeoutMs: number): UnavailableError {
  return new UnavailableError(
    `the try got no response within its timeout of ${timeoutMs} ms; ` +
      "the sidecar or its backend is slow",
    "timed_out",
  );
}
