/** One HTTP/1.1 connection to the sidecar. */

import { connect, type NetConnectOpts, type Socket } from "node:net";
import { StringDecoder } from "node:string_decoder";
import { HTTPParser } from "http-parser-js";
import { systemCode } from "./errors.js";
import { readAvailable } from "./socket.js";

/** Receives one response. Its methods must neither throw nor call the connection. */
export interface ResponseHandler {
  onStatus(status: number): void;
  onText(text: string): void;
  /** The response is complete, and its connection may already serve another request. */
  onEnd(): void;
  /** The connection has ended before the response. The cause never contains a lease id. */
  onFailure(cause: string): void;
}

/** Learns what becomes of a connection. */
export interface ConnectionOwner {
  onIdle(connection: Connection): void;
  onClosed(connection: Connection): void;
}

/** Serves one request at a time, and keeps the process alive only meanwhile. */
export class Connection {
  readonly #owner: ConnectionOwner;
  readonly #socket: Socket;
  readonly #parser = new HTTPParser(HTTPParser.RESPONSE);
  readonly #decoder = new StringDecoder();
  #handler: ResponseHandler | undefined;
  #status = 0;
  #isReusable = false;

  constructor(address: NetConnectOpts, owner: ConnectionOwner) {
    this.#owner = owner;

    this.#parser[HTTPParser.kOnHeadersComplete] = ({ statusCode, shouldKeepAlive }) => {
      this.#status = statusCode;
      this.#isReusable = shouldKeepAlive;
      this.#receiveHead();
    };
    this.#parser[HTTPParser.kOnBody] = (chunk, start, length) => {
      this.#handler?.onText(this.#decoder.write(chunk.subarray(start, start + length)));
    };
    this.#parser[HTTPParser.kOnMessageComplete] = () => this.#complete();

    this.#socket = connect({ ...address, noDelay: true });
    this.#socket.on("data", (bytes: Buffer) => this.#receive(bytes));
    this.#socket.on("end", () => this.#receiveEnd());
    this.#socket.on("error", (error) => this.close(systemCode(error)));
    this.#socket.on("close", () => this.close());
  }

  /** Sends the text of a request. The connection must be new or idle. */
  send(request: string, handler: ResponseHandler): void {
    this.#handler = handler;
    this.#socket.write(request);
    this.#socket.ref();
  }

  /** Receives what the event loop has not delivered yet. Never blocks, and never throws. */
  readPending(): void {
    while (this.#socket.read() !== null) {
      // Each read emits a `data` event that the socket has buffered.
    }
    // A socket is destroyed before its `error` event.
    if (this.#socket.destroyed) {
      this.close();
    }

    try {
      while (this.#handler) {
        const bytes = readAvailable(this.#socket);
        if (!bytes) {
          return;
        }
        if (bytes.length === 0) {
          this.#receiveEnd();
        } else {
          this.#receive(bytes);
        }
      }
    } catch (error) {
      this.close(systemCode(error));
    }
  }

  /** Ends the connection. A response that is not complete fails with the cause. */
  close(cause = "closed"): void {
    this.#socket.destroy();
    this.#owner.onClosed(this);
    this.#takeHandler()?.onFailure(cause);
  }

  #receive(bytes: Buffer): void {
    if (!this.#handler || typeof this.#parser.execute(bytes) !== "number") {
      this.close("the response is not valid HTTP");
    }
  }

  #receiveHead(): void {
    if (!this.#handler) {
      this.close();
    } else if (!this.#isInterim()) {
      this.#handler.onStatus(this.#status);
    }
  }

  #receiveEnd(): void {
    // This completes a response that has neither a length nor chunks.
    this.#parser.finish();
    this.close("closed by the sidecar");
  }

  #complete(): void {
    const handler = this.#isInterim() ? undefined : this.#takeHandler();
    if (!handler) {
      return;
    }

    // A server may refuse a large request before it has read all of it.
    if (this.#isReusable && this.#socket.writableLength === 0) {
      this.#decoder.end();
      this.#socket.unref();
      this.#owner.onIdle(this);
    } else {
      this.close();
    }
    handler.onEnd();
  }

  #isInterim(): boolean {
    return this.#status < 200;
  }

  #takeHandler(): ResponseHandler | undefined {
    const handler = this.#handler;
    this.#handler = undefined;
    return handler;
  }
}
