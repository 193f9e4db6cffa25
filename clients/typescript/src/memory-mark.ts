/** The mark of a key in the test double. */

import { AlreadyDoneError, InvalidError } from "./errors.js";
import type { AcquireRequest } from "./request.js";

/** How many runs a mark lists. An older one runs again. */
const MAX_OCCURRENCES = 256;
/** How long a named occurrence counts as done without `keepMs`. */
const DEFAULT_KEEP_MS = 36_500 * 86_400_000;
/** How long a run without `keepMs` counts as part of a burst. */
const BURST_WINDOW_MS = 15 * 60_000;

/** Lists the last successful runs of a job. */
export class Mark {
  /** By occurrence, with the oldest first. */
  readonly #runs = new Map<string | undefined, { doneUntil: number; burstUntil: number }>();

  add({ occurrence, keepMs }: AcquireRequest): void {
    const now = performance.now();
    this.#runs.delete(occurrence);
    this.#runs.set(occurrence, {
      doneUntil: now + (keepMs ?? DEFAULT_KEEP_MS),
      burstUntil: keepMs === undefined ? now + BURST_WINDOW_MS : 0,
    });

    if (this.#runs.size > MAX_OCCURRENCES) {
      const [oldest] = this.#runs.keys();
      this.#runs.delete(oldest);
    }
  }

  /** Returns why a run must not start, or nothing if it may. */
  findRefusal({ keys, occurrence, keepMs }: AcquireRequest): Error | undefined {
    const now = performance.now();
    if (now < (this.#runs.get(occurrence)?.doneUntil ?? 0)) {
      return new AlreadyDoneError();
    }

    const burstUntil = Math.min(...this.#runs.values().map((run) => run.burstUntil));
    if (keepMs !== undefined || this.#runs.size < MAX_OCCURRENCES || burstUntil <= now) {
      return undefined;
    }

    const message =
      `did not start the run: the key ${keys[0]} remembers only ${MAX_OCCURRENCES} occurrences, ` +
      `and all of them ran in the last ${BURST_WINDOW_MS / 60_000} minutes, so one could run ` +
      "twice; give each item, such as a tenant or a message, a key of its own, under which it " +
      "runs anew, or if the oldest occurrences may run again, set keep";
    const options = { retryAfterMs: Math.ceil(burstUntil - now) };
    return new InvalidError(message, "too_many_occurrences", undefined, undefined, options);
  }
}
