/** The client and its operations. */

import { acquire } from "./acquire.js";
import {
  AlreadyDoneError,
  allowsSkip,
  HeldError,
  type Holder,
  LostError,
  UnavailableError,
} from "./errors.js";
import { HttpTransport } from "./http.js";
import type { Lease, Work } from "./lease.js";
import { MissingPolicy } from "./missing-policy.js";
import { enclose, selectOuter } from "./nesting.js";
import type {
  ClientOptions,
  LeadOptions,
  LeaseOptions,
  LockOptions,
  OnceOptions,
  TryLockOptions,
} from "./options.js";
import { type AcquireRequest, buildRequest, checkOptionNames, toLimit } from "./request.js";
import { ScopedLease } from "./scoped-lease.js";
import { MemorySidecar } from "./testing.js";
import { sleep } from "./time.js";
import type { Transport } from "./transport.js";
import { tryAcquire } from "./try.js";

const DEFAULT_URL = "http://127.0.0.1:4600";
const DEFAULT_RETRY_FOR_MS = 10_000;
/** How long `lead` pauses before it campaigns again. */
const CAMPAIGN_DELAY_MS = 1000;

/** The result of `once`. If `ran` is false, the occurrence was already done. */
export type OnceResult<T> = { ran: true; value: T } | { ran: false; value?: undefined };

/**
 * Acquires locks through the sidecar. Create one for each thread, and use it everywhere.
 *
 * Every operation can reject with an {@link UnavailableError}, with an `InvalidError`, or with the
 * reason of its `signal`. A caller that acquires a key twice waits for itself, unless it passes
 * the outer lease as `reentrant`.
 *
 * @example
 * ```ts
 * const locks = new Client();
 * await using lease = await locks.lock("account/42", { waitMs: 5000 });
 * await write(lease.token, { signal: lease.signal });
 * ```
 */
export class Client implements Disposable {
  readonly #transport: Transport;
  readonly #sidecar: string | MemorySidecar;
  readonly #policy: string;
  readonly #retryForMs: number;

  /**
   * Reads the settings. It does not connect, so the sidecar need not be running yet.
   *
   * @throws `InvalidError` if a setting is invalid.
   */
  constructor(options: ClientOptions = {}) {
    checkOptionNames("Client", options, ["url", "sidecar", "policy", "tokenFile", "retryForMs"]);

    const url = options.url?.trim() || process.env.PAWL_URL?.trim() || DEFAULT_URL;
    const tokenFile = options.tokenFile || process.env.PAWL_TOKEN_FILE;
    const double = options.sidecar ?? (url === "memory:" ? MemorySidecar.shared() : undefined);

    this.#transport = double?.transport ?? new HttpTransport(url, tokenFile);
    this.#sidecar = double ?? url;
    this.#policy = options.policy || process.env.PAWL_POLICY || "-";
    this.#retryForMs =
      toLimit("retryForMs", options.retryForMs) ?? (double ? 0 : DEFAULT_RETRY_FOR_MS);
  }

  /**
   * Waits for a key, or for several that are acquired all or none. Use the lease with
   * `await using`, or release it yourself.
   *
   * @throws {@link HeldError} if the key is still busy after `waitMs`.
   * @throws {@link LostError} if the lease was already lost when its grant arrived.
   */
  async lock(key: string | readonly string[], options: LockOptions = {}): Promise<Lease> {
    return this.#acquire(buildRequest("lock", this.#policy, key, options));
  }

  /**
   * Waits for a key as {@link Client.lock} does, runs the work, and then releases the key. It needs
   * no `await using`, and returns what the work returns.
   *
   * @throws {@link LostError} if the lease was lost. The work's own error is its `cause`.
   */
  async withLock<T>(
    key: string | readonly string[],
    work: Work<T>,
    options: LockOptions = {},
  ): Promise<T> {
    const lease = await this.#acquire(buildRequest("withLock", this.#policy, key, options));
    return lease.run(enclose(lease, work));
  }

  /**
   * Returns the lease of a key, or `null` if somebody holds it.
   *
   * It rejects at once during an outage or a recovery pause, and if it is `shared` and a writer is
   * queued. If the holder seems to have died, it waits for up to two ttls plus the policy's lock
   * delay. `timeoutMs` changes these waits.
   *
   * @throws {@link HeldError} if the key is busy, although nobody may be doing the work.
   */
  async tryLock(
    key: string | readonly string[],
    options: TryLockOptions = {},
  ): Promise<Lease | null> {
    try {
      return await this.#acquire(buildRequest("tryLock", this.#policy, key, options));
    } catch (error) {
      if (error instanceof HeldError && allowsSkip(error)) {
        return null;
      }
      throw error;
    }
  }

  /**
   * Runs the work under the lock, unless the occurrence is done, and marks it as done if the work
   * succeeds. By default it waits for another caller's run, and takes over if that run fails.
   *
   * If `signal` is aborted when the work returns, the run is not marked, because the work may have
   * stopped early. The call then rejects with the signal's reason. The mark waits for the
   * `reentrant` leases of the work.
   *
   * @throws {@link HeldError} if the key is busy after `waitMs`, or with `skipIfHeld`.
   * @throws {@link LostError} if the lease was lost. The run is not marked.
   * @throws {@link UnavailableError} with the code `not_marked` if the work succeeded, but its mark
   *   is not confirmed. The work may then run again.
   * @throws `InvalidError` with the code `too_many_occurrences` if there is no `keepMs`, and the
   *   key's last 256 occurrences all ran without it within 15 minutes. That lasts for a day.
   */
  async once<T>(key: string, work: Work<T>, options: OnceOptions): Promise<OnceResult<T>> {
    try {
      const request = buildRequest("once", this.#policy, key, options);
      const lease = await this.#acquire(request);
      return { ran: true, value: await lease.run(enclose(lease, work), request) };
    } catch (error) {
      if (error instanceof AlreadyDoneError) {
        return { ran: false };
      }
      throw error;
    }
  }

  /**
   * Campaigns for a key, and runs the work in each term.
   *
   * A loss or an outage leads to the next campaign, but only when the work has ended. So does a
   * policy that was deleted or is yet to come. If the work ends while it still leads, the key is
   * released, and this call ends as the work did. `signal` ends only a campaign, so let the work
   * watch it too in order to step down.
   */
  async lead<T>(key: string, work: Work<T>, options: LeadOptions = {}): Promise<T> {
    const request = buildRequest("lead", this.#policy, key, options);
    const { signal, onError = (error) => process.emitWarning(error) } = options;
    const missingPolicy = new MissingPolicy();
    request.onEvent = (event) => missingPolicy.observe(event);

    while (true) {
      let lease: ScopedLease | undefined;
      try {
        lease = await this.#acquire(request);
        return await lease.run(enclose(lease, work));
      } catch (error) {
        // The work may fail because of another lock, which is an error like any other.
        const isFromWork = lease && !lease.loss;
        if (!isFromWork && (error instanceof LostError || error instanceof UnavailableError)) {
          onError(error);
        } else if (!lease && missingPolicy.explains(error)) {
          missingPolicy.report(error, onError);
        } else {
          throw error;
        }
      }

      await sleep(CAMPAIGN_DELAY_MS, signal);
    }
  }

  /**
   * Asks who holds a key, and returns `null` if nobody does. The result is only a hint, for example
   * for a follower that looks for its leader, because the key can move at any time. It sends one
   * request, which times out after 10 s.
   *
   * @throws {@link UnavailableError} with the reason `recovering` and the time that is left, if the
   *   server is in a recovery pause and knows no holder. It may have forgotten one.
   */
  async holder(key: string, options: Pick<LeaseOptions, "policy"> = {}): Promise<Holder | null> {
    const { policy, keys } = buildRequest("holder", this.#policy, key, options);
    return this.#transport.holder(policy, keys[0]);
  }

  /**
   * Closes the idle connections. Leases are not affected, and the client remains usable. This is
   * optional, because idle connections expire after a minute, and do not keep a process alive.
   */
  close(): void {
    this.#transport.close();
  }

  /** Calls {@link Client.close}. */
  [Symbol.dispose](): void {
    this.close();
  }

  async #acquire(request: AcquireRequest): Promise<ScopedLease> {
    const outer = selectOuter(this.#sidecar, request);
    if (outer) {
      return outer.nest(request);
    }

    const state = request.isTry
      ? await tryAcquire(this.#transport, request)
      : await acquire(this.#transport, request, this.#retryForMs);
    return ScopedLease.root(this.#sidecar, state, request);
  }
}
