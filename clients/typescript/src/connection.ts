/** HTTP/1.1 connections to the sidecar, and a pool of idle ones. No proxy setting applies. */

import { readSync } from "node:fs";
import net from "node:net";
import { systemCode } from "./errors.js";
import { ResponseParser } from "./response.js";

const MAX_IDLE_CONNECTIONS = 256;
/** After this time, the sidecar may have closed an idle connection while the loop was blocked. */
const MAX_UNCHECKED_IDLE_MS = 100;
const CLOSED = "closed by the sidecar";

/** All connections can share it, because each read is decoded before the next one. */
const READ_BUFFER = Buffer.allocUnsafe(16_384);

export type Address = { path: string } | { host: string; port: number };

/** Receives one response. The last call is that of `onEnd` or `onError`. */
export interface ResponseHandler {
  /** Receives whatever has arrived. The text has one character for each byte, and may be empty. */
  onBody(status: number, bytes: string): void;
  onEnd(status: number): void;
  /** The cause never contains data of the response, which may have the lease id. */
  onError(cause: string): void;
}

/** Opens connections, and keeps idle ones for reuse. They do not keep the process alive. */
export class ConnectionPool {
  readonly #address: Address;
  readonly #idle: Connection[] = [];

  constructor(address: Address) {
    this.#address = address;
  }

  /** Sends a request. The connection may be used only until the handler's last call. */
  send(request: string, handler: ResponseHandler): Connection {
    let connection = this.#idle.pop();
    while (connection && !connection.isUsable()) {
      connection = this.#idle.pop();
    }

    connection ??= new Connection(this.#address, (idle) => this.#keep(idle));
    connection.send(request, handler);
    return connection;
  }

  close(): void {
    for (const connection of this.#idle.splice(0)) {
      connection.close();
    }
  }

  #keep(connection: Connection): void {
    if (this.#idle.length < MAX_IDLE_CONNECTIONS) {
      this.#idle.push(connection);
    } else {
      connection.close();
    }
  }
}

/** One connection, which serves one request at a time. */
export class Connection {
  readonly #socket: net.Socket;
  readonly #onIdle: (connection: Connection) => void;
  #response = new ResponseParser();
  #handler: ResponseHandler | undefined;
  #idleSince = 0;

  constructor(address: Address, onIdle: (connection: Connection) => void) {
    const callback = (length: number) => {
      this.#receive(length);
      return true;
    };

    this.#onIdle = onIdle;
    this.#socket = net.connect({ ...address, onread: { buffer: READ_BUFFER, callback } });
    this.#socket.setNoDelay(true);
    this.#socket.on("error", (error) => this.#fail(systemCode(error)));
    this.#socket.on("end", () => this.#fail(CLOSED));
  }

  send(request: string, handler: ResponseHandler): void {
    this.#response = new ResponseParser();
    this.#handler = handler;
    this.#socket.ref().write(request);
  }

  /** Returns whether an idle connection is still open. */
  isUsable(): boolean {
    if (performance.now() - this.#idleSince > MAX_UNCHECKED_IDLE_MS) {
      this.readPending();
    }
    return !this.#socket.destroyed;
  }

  /**
   * Handles the bytes that the kernel has received, without blocking and without the event loop.
   *
   * Work that blocks the event loop for longer than a ttl still holds its lease, and the renewals
   * that prove it wait in the kernel. A synchronous `check` can only get them from the descriptor,
   * which Node.js exposes in no documented way. If there is none, as on Windows, nothing is read.
   * That is safe: the lease is then reported as lost at the deadline that is known.
   */
  readPending(): void {
    const socket = this.#socket as net.Socket & { _handle?: { fd?: unknown } | null };
    const fd = socket._handle?.fd;

    // After the socket is destroyed, the number can belong to another file.
    while (typeof fd === "number" && fd >= 0 && !socket.destroyed) {
      let length: number;
      try {
        length = readSync(fd, READ_BUFFER);
      } catch (error) {
        if (systemCode(error) !== "EAGAIN") {
          this.#fail(systemCode(error));
        }
        return;
      }
      this.#receive(length);
    }

    // The socket's own event may not have been emitted yet.
    if (socket.destroyed) {
      this.#fail(CLOSED);
    }
  }

  /** Closes the connection, without telling the handler. */
  close(): void {
    this.#handler = undefined;
    this.#socket.destroy();
  }

  #receive(length: number): void {
    const [handler, response] = [this.#handler, this.#response];
    if (!handler || length === 0) {
      this.#fail(CLOSED);
      return;
    }

    const body = response.feed(READ_BUFFER.toString("latin1", 0, length));
    if (body === undefined) {
      this.#fail("the response is invalid");
      return;
    }

    handler.onBody(response.status, body);
    if (response.isComplete) {
      this.#recycle();
      handler.onEnd(response.status);
    }
  }

  #recycle(): void {
    if (!this.#response.isReusable) {
      this.close();
      return;
    }

    this.#handler = undefined;
    this.#idleSince = performance.now();
    this.#socket.unref();
    this.#onIdle(this);
  }

  #fail(cause: string): void {
    const handler = this.#handler;
    this.close();
    handler?.onError(cause);
  }
}
