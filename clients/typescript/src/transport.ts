/** The interface that both the sidecar's HTTP API and the test double implement. */

import { AsyncResource } from "node:async_hooks";
import type { EnclosingRuns } from "./enclosing-run.js";
import type { Holder } from "./errors.js";
import type { AcquireRequest } from "./request.js";
import type { Instant } from "./time.js";

/** The caller has the lease. */
export interface Granted {
  type: "granted";
  tokens: ReadonlyMap<string, number>;
  permit: number | undefined;
  ttlMs: number;
  /** The time that was left when the sidecar sent the grant. */
  expiresInMs: number;
  deadline: Instant;
}

/** The lease is lost or released. */
export interface Ended {
  type: "ended";
  reason: string;
  detail: string;
}

/** The caller is in the queue. */
export interface Waiting {
  type: "waiting";
  /** Why the backend calls for the caller fail, if they do. */
  failure: Error | undefined;
}

export type StreamEvent =
  | Waiting
  | Granted
  | Ended
  | { type: "extended"; deadline: Instant }
  | { type: "refused"; error: Error };

export const RELEASED: Ended = {
  type: "ended",
  reason: "released",
  detail: "the lease was released",
};

/**
 * What a release tells the sidecar: nothing more, that the run of a job is done, or that the client
 * has declared the lease lost, which the sidecar logs and counts.
 */
export type ReleaseKind = "plain" | "mark" | "giveUp";

/** Opens streams. */
export interface Transport {
  /** Is absent unless this process runs under `pawl run`, with a real sidecar. */
  readonly enclosingRuns?: EnclosingRuns | undefined;
  /** Sends an acquire. Throws an `UnavailableError` or `InvalidError` if it cannot be sent. */
  open(request: AcquireRequest): Stream;
  /** Returns `null` if the key is free. */
  holder(policy: string, key: string): Promise<Holder | null>;
  /** Closes the idle connections. */
  close(): void;
}

/** The events of one acquire and its lease. Closing the stream cancels or releases it. */
export abstract class Stream {
  /** The `performance.now()` at which the sidecar was last heard, or the stream was opened. */
  lastReceived = performance.now();
  /** Whether the last event has arrived. */
  isFinished = false;
  /** Is called after events have arrived, in a microtask, so it may call any method. */
  onEvents = () => {};

  readonly #events: StreamEvent[] = [];
  /** The context of the acquire. That of a reused connection belongs to an earlier caller. */
  readonly #context = new AsyncResource("PawlStream");
  #isCallScheduled = false;

  /** Removes and returns the oldest event, if there is one. */
  next(): StreamEvent | undefined {
    return this.#events.shift();
  }

  /** Receives what the event loop has not delivered yet. Never blocks, and never throws. */
  abstract readPending(): void;

  /** Sends one renewal of the granted lease, whose request has `renewByClient`. */
  abstract renew(timeoutMs: number, signal: AbortSignal): Promise<void>;

  /** Releases the granted lease. A mark gets a single attempt, because the caller retries it. */
  abstract release(kind: ReleaseKind, timeoutMs: number): Promise<void>;

  /** Ends the stream, and frees its resources. */
  abstract close(): void;

  protected push(event: StreamEvent): void {
    if (this.isFinished) {
      return;
    }
    this.#events.push(event);

    if (!this.#isCallScheduled) {
      this.#isCallScheduled = true;
      void Promise.resolve().then(() => {
        this.#isCallScheduled = false;
        this.#context.runInAsyncScope(this.onEvents);
      });
    }
  }

  protected finish(lastEvent: StreamEvent): void {
    this.push(lastEvent);
    this.isFinished = true;
  }
}

/** Returns the event for a stream that has ended without a final event of the sidecar. */
export function disconnected(detail: string): Ended {
  return { type: "ended", reason: "disconnected", detail };
}
