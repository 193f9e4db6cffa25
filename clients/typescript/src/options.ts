/** The options of the client and of its operations. */

import type { LostError, UnavailableError } from "./errors.js";
import type { Lease } from "./lease.js";
import type { MemorySidecar } from "./testing.js";

/** The settings of a client. Each takes precedence over its environment variable. */
export interface ClientOptions {
  /**
   * `http://HOST:PORT`, `unix:/PATH`, or `memory:` for the shared test double. Default: `PAWL_URL`,
   * or else `http://127.0.0.1:4600`.
   */
  url?: string | undefined;
  /** A test double to use instead of any URL. */
  sidecar?: MemorySidecar | undefined;
  /** The policy of calls that name none. Default: `PAWL_POLICY`, or else the only policy. */
  policy?: string | undefined;
  /** The file with the bearer token. Default: `PAWL_TOKEN_FILE`, or else none. */
  tokenFile?: string | undefined;
  /**
   * How long an acquire is retried during an outage, even if its `waitMs` is shorter, unless a
   * recovery pause outlasts both. Default: 10 s, or 0 with a test double. It does not apply to
   * `tryLock`.
   */
  retryForMs?: number | undefined;
}

/** The options that all operations accept. */
export interface LeaseOptions {
  /** The policy of the key. Default: the client's policy. */
  policy?: string | undefined;
  /** The name that other callers see. Default: the name of the pod. */
  owner?: string | undefined;
  /** How long the lease lasts if the sidecar cannot renew it. Default: set by the policy. */
  ttlMs?: number | undefined;
  /** The limit of the lease's whole life. Default: set by the policy. */
  maxHoldMs?: number | undefined;
  /** How long after the grant nobody else gets the key, even after a release. */
  minHoldMs?: number | undefined;
  /**
   * How long before its deadline the lease is reported as lost, which is the time that the work has
   * to stop. At most half of the ttl. Default: a tenth of the ttl.
   */
  marginMs?: number | undefined;
  /** Cancels the wait, which then rejects with the signal's reason. It does not affect a lease. */
  signal?: AbortSignal | undefined;
}

/** The options that all operations but `once` accept. */
export interface PermitOptions extends LeaseOptions {
  /**
   * How many callers may hold the key at once, from 1 to 64. Each gets its own `lease.permit`. It
   * needs a single key, and excludes `shared`.
   */
  permits?: number | undefined;
}

/** The options that `lock`, `withLock` and `tryLock` have in common. */
export interface ModeOptions extends PermitOptions {
  /** Lets other shared leases hold the key at the same time. */
  shared?: boolean | undefined;
  /**
   * The caller's lease, which this acquire shares if it has the key and is not released. Otherwise
   * the acquire is an ordinary one. To nest deeper, pass the inner lease.
   *
   * The new lease has the token and the loss of the outer one, and the key is free when both have
   * ended. Concurrent calls inside one lease still exclude each other, unless they are `shared`.
   * An exclusive lease inside a shared one is an `InvalidError`, and so is `permits`.
   */
  reentrant?: Lease | undefined;
}

/** The options of `tryLock`. */
export interface TryLockOptions extends ModeOptions {
  /**
   * Limits the whole call. Within it, the try waits out an outage, a queued writer and a dead
   * holder, but never a live holder. With 0, it sends one request, and waits only for its response.
   */
  timeoutMs?: number | undefined;
}

/** The options of `lock` and `withLock`. */
export interface LockOptions extends ModeOptions {
  /** How long to wait for a busy key. Default: `Infinity`. */
  waitMs?: number | undefined;
}

/** The options of `once`, which needs `occurrence`, `keepMs` or both. */
export interface OnceOptions extends LeaseOptions {
  /**
   * The name of the run, such as its scheduled time. It must be the same in every replica. A
   * key remembers only its last 256 occurrences, so a tenant or a message belongs in the key.
   */
  occurrence?: string | Date | undefined;
  /**
   * How long a successful run counts as done, while it is among the last 256 occurrences of its
   * key. With an occurrence, it is at most 400 days, and the default is a century, so set it if
   * your keys are ever new. Without one, it is required, and at most 30 days.
   */
  keepMs?: number | undefined;
  /** How long to wait for another caller's run. Default: `Infinity`. */
  waitMs?: number | undefined;
  /** Rejects with a `HeldError` if a live caller holds the key, instead of waiting for it. */
  skipIfHeld?: boolean | undefined;
}

/** The options of `lead`. */
export interface LeadOptions extends PermitOptions {
  /**
   * Lets this event loop renew the lease instead of the sidecar. A leader whose process is stopped
   * or whose event loop is blocked is then replaced after a ttl, but not one that awaits forever. A
   * leader that wakes up may work beside its successor until its next `check`, so it needs the
   * fencing token.
   */
  renewByClient?: boolean | undefined;
  /**
   * Receives each loss or outage that leads to a new campaign, and once that the policy is missing.
   * If it throws, `lead` rejects with that error. Default: `process.emitWarning`.
   */
  onError?: ((error: LostError | UnavailableError) => void) | undefined;
}
