/** One request of `node:http` and its response. */

import type { ClientRequest, IncomingMessage } from "node:http";
import { systemCode } from "./errors.js";
import { readAvailable } from "./socket.js";

/** Receives one response. Its methods must neither throw nor call the exchange. */
export interface ResponseHandler {
  onStatus(status: number): void;
  onText(text: string): void;
  /** The response is complete, and its connection may already serve another request. */
  onEnd(): void;
  /** The connection has ended before the response. The cause never contains a lease id. */
  onFailure(cause: string): void;
}

/** Passes a response to its handler, also while the event loop is blocked. */
export class Exchange {
  readonly #request: ClientRequest;
  #response: IncomingMessage | undefined;
  /** Is absent once the exchange has ended. */
  #handler: ResponseHandler | undefined;

  constructor(request: ClientRequest, handler: ResponseHandler) {
    this.#request = request;
    this.#handler = handler;

    request.on("response", (response) => this.#receive(response));
    request.on("error", (error) => this.#fail(describe(error)));
    request.on("close", () => this.#fail("closed by the sidecar"));
  }

  /** Receives what the event loop has not delivered yet. Never blocks, and never throws. */
  readPending(): void {
    const response = this.#response;
    if (!response) {
      return;
    }

    const { socket } = response;
    flush(response);

    // The connection of a complete response may already serve another request.
    while (this.#handler && !response.complete) {
      const next = readAvailable(socket);
      if (next === undefined) {
        return;
      }

      if (typeof next === "string") {
        this.close(next);
      } else {
        socket.push(next);
        flush(socket);
        flush(response);
      }
    }
    this.#takeHandler()?.onEnd();
  }

  /** Unless the response has ended, closes its connection, and lets it fail with the cause. */
  close(cause = "closed"): void {
    const handler = this.#takeHandler();
    if (handler) {
      this.#request.destroy();
      this.#response?.destroy();
      handler.onFailure(cause);
    }
  }

  #receive(response: IncomingMessage): void {
    this.#response = response;
    response.on("error", () => this.#fail("closed by the sidecar"));

    // Under a library that wraps requests, such as nock, destroying one may not end its connection.
    // The sidecar would then renew a lease that nobody has (invariant: Cancellation).
    if (!this.#handler) {
      response.destroy();
      return;
    }

    this.#handler.onStatus(response.statusCode ?? 0);
    response.setEncoding("utf8");
    response.on("data", (text: string) => this.#handler?.onText(text));
    response.on("end", () => this.#takeHandler()?.onEnd());
  }

  /** A complete response stands, whatever happens to its connection afterwards. */
  #fail(cause: string): void {
    if (!this.#response?.complete) {
      this.close(cause);
    } else if (this.#handler) {
      this.readPending();
    }
  }

  #takeHandler(): ResponseHandler | undefined {
    const handler = this.#handler;
    this.#handler = undefined;
    return handler;
  }
}

/** Keeps only the code, because the parser's error has the bytes that it has rejected. */
function describe(error: Error): string {
  const code = systemCode(error);
  return code.startsWith("HPE_") ? "the response is not valid HTTP" : code;
}

/** Emits a stream's buffered data now, instead of on the next tick. */
function flush(stream: { read(): unknown }): void {
  while (stream.read() !== null) {
    // Each read emits a `data` event.
  }
}
