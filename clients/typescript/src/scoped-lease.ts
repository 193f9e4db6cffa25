/**
 * The lease of a function that the client runs, inside which other acquires can nest.
 *
 * The leases that share a lock form a tree. One leaves it when it is released and has no inner
 * ones. The keys are free when the root has left (invariant: The work stops before the lock moves).
 */

import { refuseDeferredWork } from "./deferred-work.js";
import { HeldError, LostError } from "./errors.js";
import type { Lease, StreamLease, Work } from "./lease.js";
import type { AcquireRequest } from "./request.js";
import { MAX_TIMER_MS } from "./time.js";

/** Reports the state of a stream's lease until it is released, and then how it has ended. */
export class ScopedLease implements Lease {
  readonly token: number;
  readonly tokens: ReadonlyMap<string, number>;
  readonly permit: number | undefined;

  readonly #state: StreamLease;
  readonly #isShared: boolean;
  readonly #outer: ScopedLease | undefined;
  /** In the order of their arrival, including those that wait for their turn. */
  readonly #inner = new Set<ScopedLease>();
  #isOpen = true;
  #hasTurn = false;
  #wake = () => {};
  #controller: AbortController | undefined;
  /** Is set when the work has ended. */
  #end: { loss: LostError | undefined; marksRun: boolean } | undefined;
  #release: Promise<void> | undefined;

  constructor(state: StreamLease, request: AcquireRequest, outer?: ScopedLease) {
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

  /** Returns a lease inside this open one, once no earlier inner lease conflicts with it. */
  async nest(request: AcquireRequest): Promise<ScopedLease> {
    const inner = new ScopedLease(this.#state, request, this);
    this.#inner.add(inner);
    this.#admit();

    try {
      if (await inner.#waitUntil(() => inner.#hasTurn, request.waitMs ?? 0, request.signal)) {
        return inner;
      }

      // A reader that finds readers at the front is only behind a writer that waits for them.
      const [first = inner] = this.#inner;
      const keys = request.keys.join(", ");
      const message = `the key ${keys} is busy with another call inside the same outer lease`;
      throw new HeldError(message, inner.#isShared && first.#isShared ? "reserved" : "held");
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
      await this.release().catch(() => {});

      const loss = this.loss;
      const isOwnError = loss && error !== loss;
      throw isOwnError ? new LostError(loss.message, loss.reason, { cause: error }) : error;
    }

    await this.#beginRelease(job !== undefined);
    return value;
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
    const [first] = this.#inner;
    if (!first) {
      this.#wake();
      return;
    }

    for (const inner of this.#inner) {
      if (inner !== first && !(inner.#isShared && first.#isShared)) {
        return;
      }
      inner.#hasTurn = true;
      inner.#wake();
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
      outer.#admit();
      lease = outer;
    }
    return false;
  }
}
