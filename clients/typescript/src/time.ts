/** Clocks and timers. All durations are in milliseconds. */

/** Longer timers are split, because `setTimeout` fires at once if its delay exceeds 24 days. */
export const MAX_TIMER_MS = 60_000;

/**
 * An instant on both clocks. A deadline needs both: the monotonic clock stands still while the
 * machine sleeps, and the wall clock can be set back.
 */
export interface Instant {
  readonly monotonic: number;
  readonly wall: number;
}

/** Returns the current instant. */
export function now(): Instant {
  return { monotonic: performance.now(), wall: Date.now() };
}

/** Returns the time until a deadline on the clock that reaches it first, or 0 if it has passed. */
export function timeUntil(deadline: Instant, from: Instant = now()): number {
  return Math.max(0, Math.min(deadline.monotonic - from.monotonic, deadline.wall - from.wall));
}

/** Waits for a time. Rejects with the signal's reason as soon as it is aborted. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();

    const abort = () => {
      clearTimeout(timer);
      reject(signal?.reason);
    };
    const timer = setTimeout(() => {
      signal?.removeEventListener("abort", abort);
      resolve();
    }, ms);
    signal?.addEventListener("abort", abort, { once: true });
  });
}
