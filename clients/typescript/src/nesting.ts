/**
 * Nests an acquire inside the lease that it was passed, and warns one that waits for its caller.
 *
 * The asynchronous context serves only that warning. It cannot prove who the caller is, because a
 * queue or a pool starts one caller's job in the context of another.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import { InvalidError } from "./errors.js";
import type { Work } from "./lease.js";
import type { AcquireRequest } from "./request.js";
import { ScopedLease } from "./scoped-lease.js";

/** The leases whose work has started the current code. The innermost one is the last. */
const enclosing = new AsyncLocalStorage<readonly ScopedLease[]>();
const warned = new WeakSet<ScopedLease>();

/** Returns work that is warned if it waits for its own lease. */
export function enclose<T>(lease: ScopedLease, work: Work<T>): Work<T> {
  const outer = enclosing.getStore()?.filter(({ isOpen }) => isOpen) ?? [];
  return () => enclosing.run([...outer, lease], work, lease);
}

/** Returns the lease that the request shares, or nothing if the acquire is an ordinary one. */
export function selectOuter(sidecar: unknown, request: AcquireRequest): ScopedLease | undefined {
  const reentrant = request.reentrant || undefined;
  if (reentrant !== undefined && !(reentrant instanceof ScopedLease)) {
    throw new InvalidError(
      "reentrant must be the outer lease, as in { reentrant: lease }, " +
        `but has the type ${typeof reentrant}`,
      "invalid_field",
    );
  }

  const outer = reentrant?.overlaps(sidecar, request) ? reentrant : undefined;
  const own = enclosing.getStore()?.findLast((lease) => lease.overlaps(sidecar, request));
  if (own?.blocks(request, outer)) {
    warnIfWaitingFor(own, request);
  }
  return outer;
}

/** This is no error, because a task that was started under a lock may rightly wait for it. */
function warnIfWaitingFor(own: ScopedLease, request: AcquireRequest): void {
  const waits = request.waitMs && !request.skipIfHeld && (request.permits ?? 1) === 1;

  if (waits && !own.loss && !warned.has(own)) {
    warned.add(own);
    process.emitWarning(
      `this task is waiting for ${request.keys.join(", ")}, which it already holds; ` +
        "to share the innermost lease, pass it as in { reentrant: lease }",
      "PawlWarning",
    );
  }
}
