/**
 * Finds the lease inside which an acquire runs.
 *
 * Only a function that the client calls has a context of its own. That of `await using` would have
 * to be entered in the caller, from where it leaks to concurrent calls, which could then share it.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import { InvalidError } from "./errors.js";
import type { Work } from "./lease.js";
import type { AcquireRequest } from "./request.js";
import type { ScopedLease } from "./scoped-lease.js";

/** A lease whose work has started the current code. */
export interface Scope {
  /** The URL or the test double. */
  readonly sidecar: unknown;
  readonly request: AcquireRequest;
  readonly lease: ScopedLease;
  /** The keys and the mode of the outermost lease of the lock. */
  readonly lock: { keys: readonly string[]; isShared: boolean };
  hasWarned?: boolean;
}

/** The innermost scope is the last. */
const scopes = new AsyncLocalStorage<readonly Scope[]>();

/** Returns work that runs inside the scope. */
export function enclose<T>(scope: Scope, work: Work<T>): Work<T> {
  const outer = scopes.getStore()?.filter(({ lease }) => lease.isOpen) ?? [];
  return (lease) => scopes.run([...outer, scope], work, lease);
}

/** Returns the innermost open scope whose lock has a key of the request. */
export function findOuter(sidecar: unknown, { policy, keys }: AcquireRequest): Scope | undefined {
  return scopes
    .getStore()
    ?.findLast(
      (scope) =>
        scope.lease.isOpen &&
        scope.sidecar === sidecar &&
        scope.request.policy === policy &&
        keys.some((key) => scope.lock.keys.includes(key)),
    );
}

/** Refuses a request for more than the outer lease has, which would wait for that lease. */
export function checkCovers(outer: Scope, { keys, shared }: AcquireRequest): void {
  const missing = keys.find((key) => !outer.lock.keys.includes(key));
  if (missing !== undefined) {
    throw new InvalidError(
      `the outer lease has only some of the keys, and not ${missing}; ` +
        "add it to the outer acquire, or acquire it on its own",
      "nested_lock",
    );
  }

  if (outer.request.shared && !shared) {
    throw new InvalidError(
      `cannot lock ${keys.join(", ")} exclusively inside a shared lease; ` +
        "make the outer lease exclusive",
      "nested_lock",
    );
  }
}

/** This is no error, because a task that was started under a lock may rightly wait for it. */
export function warnIfWaitingFor(outer: Scope, request: AcquireRequest): void {
  const waits = request.waitMs && !request.skipIfHeld && (request.permits ?? 1) === 1;
  const conflicts = !(outer.lock.isShared && request.shared);

  if (waits && conflicts && !outer.lease.loss && !outer.hasWarned) {
    outer.hasWarned = true;
    process.emitWarning(
      `this task is waiting for ${request.keys.join(", ")}, which it already holds; ` +
        "call withLock with reentrant: true to share the outer lease",
      "PawlWarning",
    );
  }
}
