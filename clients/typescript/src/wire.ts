/** The formats of the sidecar's API: requests, events and errors. */

import {
  AlreadyDoneError,
  HeldError,
  type Holder,
  InvalidError,
  LostError,
  UnavailableError,
} from "./errors.js";
import type { AcquireRequest } from "./request.js";
import type { Instant } from "./time.js";
import {
  disconnected,
  type Granted,
  RELEASED,
  type ReleaseKind,
  type StreamEvent,
} from "./transport.js";

/**
 * The longest notice. After a `lost` event, it keeps the key closed until the lease's deadline or
 * its release (invariant: Reported expiries are binding).
 */
const NOTICE = "1h";

type Fields = Record<string, unknown>;
type WireGrant = Granted & { leaseId: string };

/** Returns the path and the body of an acquire. */
export function encodeAcquire(request: AcquireRequest): { path: string; body: string } {
  const hasOneKey = request.keys.length === 1;
  const segments = [request.isOnce ? "once" : "locks", request.policy];
  if (hasOneKey) {
    segments.push(request.keys[0]);
  }

  const body = JSON.stringify({
    keys: hasOneKey ? undefined : request.keys,
    wait: request.waitMs === Infinity ? "unlimited" : formatDuration(request.waitMs),
    skipIfHeld: request.skipIfHeld ? true : undefined,
    mode: request.shared ? "shared" : undefined,
    permits: request.permits,
    owner: request.owner,
    ttl: formatDuration(request.ttlMs),
    maxHold: formatDuration(request.maxHoldMs),
    minHold: formatDuration(request.minHoldMs),
    occurrence: request.occurrence,
    keep: formatDuration(request.keepMs),
    // The policy's default may be either.
    renew: request.renewByClient ? "manual" : "auto",
    notice: NOTICE,
  });
  return { path: `/v1/${segments.map(encodeURIComponent).join("/")}`, body };
}

/** Returns the path of a renewal. */
export function encodeRenewal(leaseId: string): string {
  return `/v1/leases/${encodeURIComponent(leaseId)}/renew`;
}

/** Returns the path and the query of a release. */
export function encodeRelease(leaseId: string, kind: ReleaseKind): string {
  const query = { plain: "", mark: "?done=true", giveUp: "?gaveUp=true" }[kind];
  return `/v1/leases/${encodeURIComponent(leaseId)}${query}`;
}

/** Returns the path of a key's state. */
export function encodeInspect(policy: string, key: string): string {
  return `/v1/locks/${encodeURIComponent(policy)}/${encodeURIComponent(key)}`;
}

/** Rounds up to milliseconds. The API accepts no fractions, and five digits for each unit. */
function formatDuration(ms: number | undefined): string | undefined {
  if (ms === undefined) {
    return undefined;
  }

  const millis = Math.ceil(ms);
  const seconds = Math.floor(millis / 1000);
  return `${Math.floor(seconds / 3600)}h${seconds % 3600}s${millis % 1000}ms`;
}

/** Decodes an event that has just arrived. Returns nothing for an unknown one. */
export function decodeEvent(
  name: string | undefined,
  data: string,
): WireGrant | Exclude<StreamEvent, Granted> | undefined {
  try {
    switch (name) {
      case "queued":
        return { type: "waiting", failure: undefined };
      case "failing":
        return { type: "waiting", failure: decodeErrorEvent(data) };
      case "granted":
        return decodeGrant(JSON.parse(data));
      case "renewed":
      case "uncertain":
        return { type: "extended", deadline: decodeDeadline(JSON.parse(data)) };
      case "lost": {
        const { reason, detail = "the sidecar reported the loss" } = JSON.parse(data);
        return { type: "ended", reason: asString(reason), detail };
      }
      case "released":
        return RELEASED;
      case "failed":
        return { type: "refused", error: decodeErrorEvent(data) };
      default:
        return undefined;
    }
  } catch {
    // The parser's error would quote the data, which may contain the lease id.
    return disconnected(`malformed ${name} event`);
  }
}

function decodeErrorEvent(data: string): Error {
  return decodeError(asNumber(JSON.parse(data).status), data);
}

function decodeGrant(grant: Fields): WireGrant {
  const grants = (grant.grants ?? [grant]) as Fields[];
  return {
    type: "granted",
    leaseId: asString(grant.leaseId),
    tokens: new Map(grants.map((each) => [asString(each.key), asNumber(each.fencingToken)])),
    permit: grant.permit === undefined ? undefined : asNumber(grant.permit),
    ttlMs: asNumber(grant.ttlMs),
    expiresInMs: asNumber(grant.expiresInMs),
    deadline: decodeDeadline(grant),
  };
}

/** The monotonic part is too late if the event was delayed, which `validUntil` makes up for. */
function decodeDeadline(event: Fields): Instant {
  const wall = asNumber(Date.parse(asString(event.validUntil)));

  // In this order, a pause between the two clock reads can only make the deadline earlier.
  const arrivedAt = performance.now();
  return { monotonic: arrivedAt + Math.min(asNumber(event.expiresInMs), wall - Date.now()), wall };
}

/** What the sidecar knows of a key. */
export interface KeyState {
  holder: Holder | null;
  policy: string;
  holders: readonly { fencingToken?: number; mode: string }[];
  /** In a recovery pause, an error like that of an acquire. */
  pause: UnavailableError | undefined;
}

/** Throws an `UnavailableError` for anything else, such as the response of another server. */
export function decodeKeyState(body: string): KeyState {
  try {
    const state = JSON.parse(body);
    const { held, owner = "an unknown owner", fencingToken, policy, holders } = state;
    if (typeof held !== "boolean") {
      throw new TypeError("expected a boolean");
    }
    return {
      holder: held ? { owner, token: fencingToken } : null,
      policy,
      holders: [...holders],
      pause: state.reason === "recovering" ? pauseError(state.retryAfterMs) : undefined,
    };
  } catch {
    throw new UnavailableError("the response is not the state of a key", "no_sidecar");
  }
}

function pauseError(retryAfterMs: number | undefined): UnavailableError {
  const end = retryAfterMs
    ? `for another ${Math.ceil(retryAfterMs / 1000)} s`
    : "until those have expired";
  return new UnavailableError(
    `the holder is unknown: the server may have lost locks, and grants are paused ${end}`,
    "backend_recovering",
    { reason: "recovering", retryAfterMs },
  );
}

/** Converts an error response. The status decides, so that new codes need no new client. */
export function decodeError(status: number, body: string): Error {
  const problem = parseProblem(body);
  const code = problem.code ?? `http_${status}`;
  const detail = problem.detail ?? `unexpected HTTP status ${status}`;
  const options = { reason: problem.reason, retryAfterMs: problem.retryAfterMs };

  if (code === "already_done") {
    return new AlreadyDoneError(detail);
  }
  if (status === 423) {
    const { holder, reason = "held" } = problem;
    return new HeldError(
      detail,
      reason,
      holder ? { owner: holder.owner, token: holder.fencingToken } : undefined,
      options,
    );
  }
  if (status === 410) {
    return new LostError(detail, problem.reason ?? code, options);
  }
  if (status === 408 || status === 429 || status >= 500) {
    return new UnavailableError(detail, code, options);
  }

  const { field, maxMs, policies } = problem;
  return new InvalidError(detail, code, field, maxMs, { ...options, policies });
}

interface Problem {
  code?: string;
  detail?: string;
  field?: string;
  maxMs?: number;
  policies?: string[];
  reason?: string;
  retryAfterMs?: number;
  holder?: { owner: string; fencingToken?: number } | null;
}

/** The body may come from another server, and then need not be JSON. */
function parseProblem(body: string): Problem {
  try {
    return JSON.parse(body) ?? {};
  } catch {
    return {};
  }
}

/** A deadline of `NaN` would never pass, so numbers are checked. */
function asNumber(value: unknown): number {
  if (typeof value !== "number" || !Number.isFinite(value)) {
    throw new TypeError("expected a number");
  }
  return value;
}

function asString(value: unknown): string {
  if (typeof value !== "string") {
    throw new TypeError("expected a string");
  }
  return value;
}
