/**
 * The lease that an application gets, inside which other acquires can nest.
 *
 * The leases that share a lock form a tree. One leaves it when it is released and has no inner
 * ones. The keys are free when the root has left (invariant: The work stops before the lock moves).
 */

import { refuseDeferredWork } from "./deferred-work.js";
import { HeldError, InvalidError, LostError } from "./errors.js";
import type { Lease, StreamLease, Work } from "./lease.js";
import type { AcquireRequest } from "./request.js";
import { MAX_TIMER_MS } from "./time.js";

/** What all leases of one tree have in common. */
interface Lock {
  /** The URL or the test double. */
  readonly sidecar: unknown;
  readonly policy: string;
  readonly state: StreamLease;
}

/** Reports the state of a stream's lease until it is released, and then how it has ended. */
export class ScopedLease implements Lease {
  readonly token: number;
  readonly tokens: ReadonlyMap<string, number>;
  readonly permit: number | undefined;

  readonly #lock: Lock;
  readonly #state: StreamLease;
  readonly #isShared: boolean;
  readonly #outer: ScopedLease | undefined;
  readonly #inner = new Set<ScopedLease>();
  /** The inner leases that have no turn yet, in the order of their arrival. */
  readonly #waiting = new Set<ScopedLease>();
  /** Whether the inner leases that have their turn are shared ones. */
  #hasReaders = false;
  #isOpen = true;
  #wake = () => {};
  #controller: AbortController | undefined;
  /** Is set when the work has ended. */
  #end: { loss: LostError | undefined; marksRun: boolean } | undefined;
  #release: Promise<void> | undefined;

  /** Returns the outermost lease of a lock. */
  static root(sidecar: unknown, state: StreamLease, request: AcquireRequest): ScopedLease {
    return new ScopedLease({ sidecar, policy: request.policy, state }, request);
  }

  private constructor(lock: Lock, request: AcquireRequest, outer?: ScopedLease) {
    const { state } = lock;
    this.#lock = lock;
    this.#state = state;
    this.#isShared = request.shared ?? false;
    this.#outer = outer;

    if (outer) {
      this.tokens = new Map([...state.tokens].filter(([key]) => request.keys.includes(key)));
      this.token = this.tokens.get(request.keys[0]) ?? state.token;
    } else {
      ({ token: this.token, tokens: this.tokens, permit: this.permit } = state);
      state.onLoss = () => this.#signalLoss();
    }
  }

  get signal(): AbortSignal {
    // This lets a synchronous loop on `lease.signal.aborted` end.
    this.#state.isHeld();
    this.#controller ??= new AbortController();
    this.#signalEnd();
    return this.#controller.signal;
  }

  check(): void {
    if (this.#end) {
      throw this.#end.loss ?? this.#state.releasedError();
    }
    this.#state.check();
  }

  remainingMs(): number {
    return this.#end ? 0 : this.#state.remainingMs();
  }

  release(): Promise<void> {
    return this.#beginRelease(false);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }

  /** The loss that has been reported. A release of a valid lease is not a loss. */
  get loss(): LostError | undefined {
    return this.#end ? this.#end.loss : this.#state.loss;
  }

  /** Whether an acquire may still nest inside this lease. */
  get isOpen(): boolean {
    return this.#isOpen;
  }

  /** Returns whether this lease is open, and its lock has a key of the request. */
  overlaps(sidecar: unknown, { policy, keys }: AcquireRequest): boolean {
    return (
      this.#isOpen &&
      this.#lock.sidecar === sidecar &&
      this.#lock.policy === policy &&
      keys.some((key) => this.#state.tokens.has(key))
    );
  }

  /** Returns whether a request waits for this lease, inside `outer` or at the sidecar. */
  blocks({ shared }: AcquireRequest, outer: ScopedLease | undefined): boolean {
    for (let lease: ScopedLease | undefined = this; lease; lease = lease.#outer) {
      if (lease.#outer === outer) {
        return !(lease.#isShared && shared);
      }
    }
    return false;
  }

  /** Returns a lease inside this open one, once no earlier inner lease conflicts with it. */
  async nest(request: AcquireRequest): Promise<ScopedLease> {
    this.#checkCovers(request);
    const inner = new ScopedLease(this.#lock, request, this);
    this.#inner.add(inner);
    this.#waiting.add(inner);
    this.#admit();

    try {
      const hasTurn = () => !this.#waiting.has(inner);
      if (await inner.#waitUntil(hasTurn, request.waitMs ?? 0, request.signal)) {
        return inner;
      }

      // A reader that finds readers at the front is only behind a writer that waits for them.
      const keys = request.keys.join(", ");
      const message = `the key ${keys} is busy with another call inside the same outer lease`;
      throw new HeldError(message, inner.#isShared && this.#hasReaders ? "reserved" : "held");
    } catch (error) {
      await inner.release().catch(() => {});
      throw error;
    }
  }

  /**
   * Runs the work, and releases the lease when it has ended. The success of a job is marked.
   * A loss takes precedence over the work's own error, which becomes its cause.
   */
  async run<T>(work: Work<T>, job?: Pick<AcquireRequest, "signal">): Promise<T> {
    let value: T;
    try {
      this.check();
      value = await work(this);
      refuseDeferredWork(value);
      if (job) {
        // This also fails after a loss or a cancellation, for which the work may have ended early.
        this.#isOpen = false;
        await this.#waitUntil(() => this.#inner.size === 0, Infinity, job.signal);
      }
    } catch (error) {
      // The release may replace the loss with one that has the sidecar's reason.
      const isOwnError = error !== this.loss;
      await this.release().catch(() => {});

      const loss = this.loss;
      if (loss && isOwnError) {
        throw new LostError(loss.message, loss.reason, { cause: error });
      }
      throw loss ?? error;
    }

    await this.#beginRelease(job !== undefined);
    return value;
  }

  /** Refuses a request for more than this lease has, which would wait for it. */
  #checkCovers({ keys, shared }: AcquireRequest): void {
    const missing = keys.find((key) => !this.#state.tokens.has(key));
    if (missing !== undefined) {
      throw new InvalidError(
        `the outer lease has only some of the keys, and not ${missing}; ` +
          "add it to the outer acquire, or acquire it on its own",
        "nested_lock",
      );
    }

    if (this.#isShared && !shared) {
      throw new InvalidError(
        `cannot lock ${keys.join(", ")} exclusively inside a shared lease; ` +
          "make the outer lease exclusive",
        "nested_lock",
      );
    }
  }

  /** Returns whether the condition became true in time. Rejects if the lease or the signal ends. */
  async #waitUntil(condition: () => boolean, ms: number, signal?: AbortSignal): Promise<boolean> {
    const giveUpAt = performance.now() + ms;
    const wake = () => this.#wake();

    while (true) {
      this.check();
      signal?.throwIfAborted();
      const leftMs = giveUpAt - performance.now();
      if (condition() || leftMs <= 0) {
        return condition();
      }

      const timer = setTimeout(wake, Math.min(leftMs, MAX_TIMER_MS));
      signal?.addEventListener("abort", wake);
      await new Promise<void>((resolve) => {
        this.#wake = resolve;
      });
      signal?.removeEventListener("abort", wake);
      clearTimeout(timer);
    }
  }

  /** Gives the turn to the first inner lease, or to all shared ones at the front. */
  #admit(): void {
    if (this.#inner.size === 0) {
      this.#wake();
    }

    for (const next of this.#waiting) {
      const isBusy = this.#inner.size > this.#waiting.size;
      if (isBusy && !(this.#hasReaders && next.#isShared)) {
        return;
      }
      this.#hasReaders = next.#isShared;
      this.#waiting.delete(next);
      next.#wake();
    }
  }

  #signalLoss(): void {
    this.#signalEnd();
    for (const inner of this.#inner) {
      inner.#signalLoss();
    }
  }

  #signalEnd(): void {
    if (this.#end || this.#state.loss) {
      this.#wake();
      this.#controller?.abort(this.loss ?? this.#state.releasedError());
    }
  }

  #beginRelease(marksRun: boolean): Promise<void> {
    // This finds a loss that no timer has reported yet.
    this.#state.isHeld();
    this.#isOpen = false;
    this.#end ??= { loss: this.#state.loss, marksRun };

    // One branch of the work may still run when another one has failed.
    this.#signalEnd();

    this.#release ??= this.#finishRelease(this.#end);
    return this.#release;
  }

  async #finishRelease(end: { loss: LostError | undefined; marksRun: boolean }): Promise<void> {
    if (this.#leave()) {
      try {
        await (end.marksRun ? this.#state.mark() : this.#state.release());
      } finally {
        // The response may report a loss.
        end.loss = this.#state.loss;
      }
    } else if (end.loss) {
      throw end.loss;
    }
  }

  /** Leaves the tree, with the outer leases that only it has kept. Returns whether it was last. */
  #leave(): boolean {
    let lease: ScopedLease = this;
    while (lease.#end && lease.#inner.size === 0) {
      const outer = lease.#outer;
      if (!outer) {
        return true;
      }

      outer.#inner.delete(lease);
      outer.#waiting.delete(lease);
      outer.#admit();
      lease = outer;
    }
    return false;
  }
}
