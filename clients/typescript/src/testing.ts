/**
 * A test double, with which an application tests its use of locks without any server.
 *
 * @example
 * ```ts
 * const sidecar = new MemorySidecar();
 * sidecar.hold("sync");
 * assert.equal(await new Client({ sidecar }).tryLock("sync"), null);
 * ```
 *
 * @packageDocumentation
 */

import { InvalidError } from "./errors.js";
import { checkKey } from "./limits.js";
import { Claim, type MemoryStream, MemoryTransport } from "./memory.js";

let shared: MemorySidecar | undefined;

/**
 * Grants locks within this thread.
 *
 * It supports all operations and options, but enforces no limits of a policy. It excludes neither
 * other processes nor worker threads, so it is never safe in production. Its methods apply to a key
 * in every policy.
 *
 * It grants the lowest free permit. To its methods, each permit is a key: `k`, `k~1`, and so on.
 */
export class MemorySidecar {
  /** @internal */
  readonly transport = new MemoryTransport();
  readonly #holds = new Map<string, Claim>();

  /** Returns the double of all clients in this thread whose url is `memory:`. */
  static shared(): MemorySidecar {
    shared ??= new MemorySidecar();
    return shared;
  }

  /**
   * Lets another owner hold a key until {@link MemorySidecar.free} is called.
   *
   * @throws `HeldError` if the key is not free.
   */
  hold(key: string, owner = "another-owner"): void {
    checkKey(key);
    this.transport.settle();

    const claim = new Claim(null, [key], owner);
    const blocker = this.transport.findBlocker(claim);
    if (blocker) {
      throw blocker.toError(claim);
    }

    this.transport.grant(claim);
    this.#holds.set(key, claim);
  }

  /**
   * Ends a hold.
   *
   * @throws {@link InvalidError} if {@link MemorySidecar.hold} was not called for the key.
   */
  free(key: string): void {
    const claim = this.#holds.get(key);
    if (!claim) {
      throw new InvalidError(`cannot free ${key}, because hold() was not called`, "not_held");
    }

    this.#holds.delete(key);
    this.transport.claims.delete(claim);
    this.transport.settle();
  }

  /**
   * Ends the application's leases of a key, as a backend does that forgets the lock.
   *
   * @throws {@link InvalidError} if no lease holds the key, so that the test would show nothing.
   */
  lose(key: string, reason = "not_owner"): void {
    const leases = this.#leases().filter((lease) => lease.claim.tokens.has(key));
    if (leases.length === 0) {
      throw new InvalidError(`cannot lose ${key}, because no lease holds it`, "not_held");
    }

    for (const lease of leases) {
      lease.lose(reason);
    }
    this.transport.settle();
  }

  /** Lets acquires, waiters and marks fail with an `UnavailableError`. Leases stay valid. */
  fail(): void {
    this.transport.isFailing = true;
    this.transport.settle();
  }

  /** Ends the effect of {@link MemorySidecar.fail}. */
  recover(): void {
    this.transport.isFailing = false;
  }

  /** Loses all leases, and forgets all holds, marks and failures. Call it between tests. */
  reset(): void {
    for (const lease of this.#leases()) {
      lease.lose("not_owner");
    }
    for (const claim of this.transport.claims) {
      if (claim.isGranted) {
        this.transport.claims.delete(claim);
      }
    }

    this.#holds.clear();
    this.transport.marks.clear();
    this.recover();
    this.transport.settle();
  }

  #leases(): MemoryStream[] {
    return [...this.transport.streams].filter((stream) => stream.claim.isGranted);
  }
}
