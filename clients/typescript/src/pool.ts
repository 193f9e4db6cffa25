/** The idle connections to one sidecar. */

import type { NetConnectOpts } from "node:net";
// The global timers of jsdom are numbers, which have no `unref`.
import { clearTimeout, setTimeout } from "node:timers";
import { Connection, type ConnectionOwner } from "./connection.js";

const MAX_IDLE_CONNECTIONS = 256;
/** The sidecar does not close idle connections, and neither does the garbage collector. */
const IDLE_TIMEOUT_MS = 60_000;

/** Has no limit on the connections in use, because each lease and each waiter needs its own. */
export class ConnectionPool implements ConnectionOwner {
  readonly #address: NetConnectOpts;
  /** The most recently used connection is the last. */
  #idle: { connection: Connection; expiresAt: number }[] = [];
  #expiryTimer: NodeJS.Timeout | undefined;
  /** Lasts until the next request, because a stream may end just after its release. */
  #isClosed = false;

  constructor(address: NetConnectOpts) {
    this.#address = address;
  }

  /** Returns an idle connection, or else a new one. */
  take(): Connection {
    this.#isClosed = false;
    return this.#idle.pop()?.connection ?? new Connection(this.#address, this);
  }

  /** Closes the idle connections. */
  close(): void {
    this.#isClosed = true;
    this.#closeExpired(Infinity);
  }

  onIdle(connection: Connection): void {
    if (this.#isClosed || this.#idle.length >= MAX_IDLE_CONNECTIONS) {
      connection.close();
      return;
    }

    this.#idle.push({ connection, expiresAt: performance.now() + IDLE_TIMEOUT_MS });
    this.#expiryTimer ??= this.#expireIn(IDLE_TIMEOUT_MS);
  }

  onClosed(connection: Connection): void {
    this.#idle = this.#idle.filter((idle) => idle.connection !== connection);
  }

  #closeExpired(now: number): void {
    for (const { connection } of this.#idle.filter(({ expiresAt }) => expiresAt <= now)) {
      connection.close();
    }

    clearTimeout(this.#expiryTimer);
    const [oldest] = this.#idle;
    this.#expiryTimer = oldest && this.#expireIn(oldest.expiresAt - now);
  }

  #expireIn(ms: number): NodeJS.Timeout {
    return setTimeout(() => this.#closeExpired(performance.now()), ms).unref();
  }
}
