/** The mark of a key in the test double. */

import { AlreadyDoneError, InvalidError } from "./errors.js";
import type { AcquireRequest } from "./request.js";

/** How many runs a mark lists. An older one runs again. */
const MAX_OCCURRENCES = 256;
/** How long a named occurrence counts as done without `keepMs`. */
const DEFAULT_KEEP_MS = 36_500 * 86_400_000;
/** A full mark is a burst if its runs had no `keepMs`, and all lie within this time. */
const BURST_SPAN_MS = 15 * 60_000;
/** How long after its first run a burst refuses further runs without `keepMs`. */
const BURST_REFUSAL_MS = 86_400_000;

/** Lists the last successful runs of a job. */
export class Mark {
  /** By occurrence, with the oldest first. */
  readonly #runs = new Map<string | undefined, { at: number; keepMs: number | undefined }>();

  add({ occurrence, keepMs }: AcquireRequest): void {
    this.#runs.delete(occurrence);
    this.#runs.set(occurrence, { at: performance.now(), keepMs });

    if (this.#runs.size > MAX_OCCURRENCES) {
      const [oldest] = this.#runs.keys();
      this.#runs.delete(oldest);
    }
  }

  /** Returns why a run must not start, or nothing if it may. */
  findRefusal({ keys, occurrence, keepMs }: AcquireRequest): Error | undefined {
    const now = performance.now();
    const run = this.#runs.get(occurrence);
    if (run && now < run.at + (run.keepMs ?? DEFAULT_KEEP_MS)) {
      return new AlreadyDoneError();
    }

    const refusedUntil = keepMs === undefined ? this.#findBurstEnd() : 0;
    if (refusedUntil <= now) {
      return undefined;
    }

    const message =
      `did not start the run: the key ${keys[0]} remembers only ${MAX_OCCURRENCES} occurrences, ` +
      "and all of them ran within 15 minutes, so it refuses new ones for a day; give each item, " +
      "such as a tenant or a day of a backfill, a key of its own, under which it runs anew, or " +
      `if all runs may repeat, as they do when a loop over more than ${MAX_OCCURRENCES} items ` +
      "starts again, set keep";
    const options = { retryAfterMs: Math.ceil(refusedUntil - now) };
    return new InvalidError(message, "too_many_occurrences", undefined, undefined, options);
  }

  /** Returns until when the mark is a burst, or 0 if it is none. */
  #findBurstEnd(): number {
    const times = [...this.#runs.values()].flatMap((run) => (run.keepMs ? [] : run.at));
    const [first, last] = [Math.min(...times), Math.max(...times)];
    const isBurst = times.length === MAX_OCCURRENCES && last - first <= BURST_SPAN_MS;
    return isBurst ? first + BURST_REFUSAL_MS : 0;
  }
}
