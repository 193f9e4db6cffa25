/**
 * Lets node-cron run each scheduled time of a task once, however many replicas schedule it.
 *
 * @example
 * ```ts
 * cron.setRunCoordinator(new PawlCoordinator(new Client()));
 * cron.schedule("0 3 * * *", backup, { name: "backup", distributed: true });
 * ```
 *
 * @packageDocumentation
 */

import { takeBackgroundRun, watchBackgroundRuns } from "./background-runs.js";
import type { Client, OnceResult } from "./client.js";
import { HeldError, InvalidError, timeLeftInPause } from "./errors.js";
import type { Lease, Work } from "./lease.js";
import { MAX_KEEP_MS } from "./limits.js";
import type { LeaseOptions, OnceOptions } from "./options.js";
import { MAX_TIMER_MS, sleep } from "./time.js";

/** A task watches no signal, so its lease has to outlast a short outage of the backend. */
const DEFAULT_TTL_MS = 60_000;
/** The ttl follows a short `maxHoldMs` only down to this, because a backend may need that much. */
const MIN_DEFAULT_TTL_MS = 5000;

/** node-cron's key of a run is the task's name, a colon, and the scheduled time. */
const RUN_KEY = /^(.+):(\d{4}-\d\d-\d\dT[\d:.]+Z)$/s;

/** The options of every run. */
export type CoordinatorOptions = LeaseOptions & Pick<OnceOptions, "keepMs">;

/** What `leaseOf` reads of node-cron's `TaskContext`. */
export interface RunContext {
  date: Date;
  task?: { name?: string | undefined } | undefined;
  execution?: { reason?: string | undefined } | undefined;
}

/** A run whose task node-cron has been told to start. */
interface Run {
  lease: Lease;
  /** Ends the work, and waits until the run is marked. */
  complete(): Promise<unknown>;
}

/**
 * A `RunCoordinator` for node-cron 4.6 and later.
 *
 * Each run is a `once` call, with the key `cron/NAME` and the scheduled time as its occurrence. A
 * replica whose clock is behind therefore finds the run done, unless 256 later ones have succeeded.
 *
 * Scheduled runs of one task do not overlap, but `task.execute()` bypasses the coordinator and the
 * lock. A replica waits for the key for the task's `distributedLease`, and then skips its run. If
 * the runner dies during that wait, the replica takes over. A task that throws counts as done,
 * because node-cron does not tell its coordinator the outcome.
 *
 * If the wait ends in a recovery pause, the replica waits out the pause, and then tries once more.
 * It skips the run instead if the task's next time comes first, or if it is a background task.
 *
 * A run keeps its lease until its task has ended, unless `maxHoldMs` or the policy's
 * `lease.maxHold` limits it. If the process of a background task dies, the run ends without a mark.
 *
 * The default `ttlMs` is one minute, or less if `maxHoldMs` or the policy's `lease.maxTtl` is less.
 * The default `keepMs` is 400 days.
 */
export class PawlCoordinator {
  readonly #client: Client;
  readonly #options: CoordinatorOptions;
  readonly #runs = new Map<string, Run>();
  /** For each task that is waiting, what its next tick aborts. */
  readonly #latestTicks = new Map<string, AbortController>();

  /** The options apply to every run. Abort their `signal` at shutdown, to end the waits. */
  constructor(client: Client, options: CoordinatorOptions = {}) {
    this.#client = client;
    // Without `keepMs`, the sidecar would refuse a task of every second as a burst.
    this.#options = { ...options, keepMs: options.keepMs ?? MAX_KEEP_MS };
    watchBackgroundRuns();
  }

  /**
   * Returns the lease of the calling task, from the context that node-cron passes to it.
   *
   * @throws {@link InvalidError} if this coordinator did not start the run. That is the case in a
   *   background task, which has its own process, and after a manual `execute()`.
   */
  leaseOf({ date, task, execution }: RunContext): Lease {
    const key = `${task?.name}:${date.toISOString()}`;
    const isManual = execution?.reason === "invoked";
    const run = this.#runs.get(key);

    if (!run || isManual) {
      const remedy = isManual
        ? `execute() bypasses the lock, so run the job in withLock("cron/${task?.name}", job)`
        : "its task needs distributed: true and this coordinator, and cannot be a background task";
      throw new InvalidError(`the run ${key} has no lease; ${remedy}`, "not_held");
    }
    return run.lease;
  }

  /** Is called by node-cron before a run. If it rejects, node-cron logs that and skips the run. */
  async shouldRun(key: string, waitMs: number): Promise<boolean> {
    const gone = takeBackgroundRun(key);
    const [, name, time] = RUN_KEY.exec(key) ?? [];
    if (name === undefined || time === undefined) {
      const message = `expected node-cron's key to be NAME:TIME, but it is ${key}`;
      throw new InvalidError(message, "invalid_key");
    }

    // The signal ends only the wait. If it reached `once`, a complete run would not be marked.
    const { signal } = this.#options;
    const wait = new AbortController();
    const endWait = () => wait.abort(signal?.reason);
    signal?.throwIfAborted();
    signal?.addEventListener("abort", endWait);

    try {
      const cancel = gone ? AbortSignal.any([wait.signal, gone]) : wait.signal;
      const options = { ...this.#options, occurrence: new Date(time), waitMs, signal: cancel };
      const start = () => this.#start(key, name, options, gone);
      return await (gone ? start() : this.#retryAfterPause(name, start, cancel));
    } finally {
      signal?.removeEventListener("abort", endWait);
    }
  }

  /** Calls `start` again when a recovery pause has ended, unless the task has had a newer tick. */
  async #retryAfterPause(
    name: string,
    start: () => Promise<boolean>,
    signal: AbortSignal,
  ): Promise<boolean> {
    const tick = new AbortController();
    this.#latestTicks.get(name)?.abort();
    this.#latestTicks.set(name, tick);

    try {
      return await start();
    } catch (error) {
      const pauseMs = timeLeftInPause(error);
      if (pauseMs === undefined) {
        throw error;
      }

      // node-cron logs why the run is skipped, which after a newer tick is the pause.
      await sleep(pauseMs, AbortSignal.any([signal, tick.signal])).catch(() => {
        throw signal.aborted ? signal.reason : error;
      });
      return await start();
    } finally {
      if (!tick.signal.aborted) {
        this.#latestTicks.delete(name);
      }
    }
  }

  /** Returns whether the run has started. `gone` says that its background task has vanished. */
  #start(key: string, name: string, options: OnceOptions, gone?: AbortSignal): Promise<boolean> {
    return new Promise((resolve, reject) => {
      // The work stands for the task, and lasts until node-cron calls `onComplete`.
      const work = (lease: Lease) =>
        new Promise<void>((endWork) => {
          // Two tasks may have the same name, and the first one may still run after a loss.
          if (this.#runs.has(key)) {
            throw new HeldError(`the run ${key} has not ended yet`, "held");
          }

          gone?.throwIfAborted();
          const stopWatching = onAbandoned(lease, endWork);
          const complete = () => {
            stopWatching();
            endWork();
            return result;
          };
          this.#runs.set(key, { lease, complete });

          // `once` has this signal too, so it releases the key without a mark.
          gone?.addEventListener("abort", () => {
            this.#runs.delete(key);
            stopWatching();
            endWork();
          });
          resolve(true);
        });

      const result = this.#once(`cron/${name}`, work, options);
      result.then(
        () => resolve(false),
        (error) => (error instanceof HeldError ? resolve(false) : reject(error)),
      );
    });
  }

  /** Is called by node-cron after a run. Rejects if the lease was lost, or the mark failed. */
  async onComplete(key: string): Promise<void> {
    const run = this.#runs.get(key);
    this.#runs.delete(key);
    await run?.complete();
  }

  /** Calls `once` with the default ttl of a run, as far as the policy allows it. */
  async #once(key: string, work: Work<void>, given: OnceOptions): Promise<OnceResult<void>> {
    const maxHoldMs = given.maxHoldMs ?? Infinity;
    const ttlMs = given.ttlMs ?? Math.min(DEFAULT_TTL_MS, Math.max(maxHoldMs, MIN_DEFAULT_TTL_MS));

    try {
      return await this.#client.once(key, work, { ...given, ttlMs });
    } catch (error) {
      const maxTtlMs = error instanceof InvalidError && error.field === "ttl" && error.maxMs;
      if (!maxTtlMs || given.ttlMs !== undefined) {
        throw error;
      }
      return await this.#client.once(key, work, { ...given, ttlMs: maxTtlMs });
    }
  }
}

/**
 * Calls `callback` when the lease is lost and its deadline has passed. An earlier release would
 * free the key while a live task may still be stopping. Returns a function that cancels the call.
 */
function onAbandoned(lease: Lease, callback: () => void): () => void {
  // A lost lease does not tell its deadline. That is at most a ttl away, and a new lease has at
  // least half of its ttl left.
  const delayMs = Math.min(2 * lease.remainingMs(), MAX_TIMER_MS);
  let timer: NodeJS.Timeout | undefined;
  const onLoss = () => {
    timer = setTimeout(callback, delayMs);
  };

  const { signal } = lease;
  signal.throwIfAborted();
  signal.addEventListener("abort", onLoss);

  return () => {
    signal.removeEventListener("abort", onLoss);
    clearTimeout(timer);
  };
}
