/** The transport to a real sidecar. */

import { readFileSync } from "node:fs";
import { StringDecoder } from "node:string_decoder";
import { urlToHttpOptions } from "node:url";
import { createParser } from "eventsource-parser";
import {
  type Address,
  type Connection,
  ConnectionPool,
  type ResponseHandler,
} from "./connection.js";
import { InvalidError, LostError, systemCode, UnavailableError } from "./errors.js";
import type { AcquireRequest } from "./request.js";
import {
  disconnected,
  RELEASED,
  type ReleaseKind,
  Stream,
  type StreamEvent,
  type Transport,
} from "./transport.js";
import { decodeError, decodeEvent, encodeAcquire, encodeRelease } from "./wire.js";

const ACQUIRE_HEADERS = "Accept: text/event-stream\r\nContent-Type: application/json\r\n";
/** The sidecar writes to a waiting stream at least every 15 s. */
const MAX_SILENT_SECONDS = 20;
/** A timer may fire this much before its time. */
const TIMER_TOLERANCE_MS = 2;

/** Sends each acquire as a request for an event stream, and each release as a `DELETE`. */
export class HttpTransport implements Transport {
  readonly #url: string;
  readonly #host: string;
  readonly #tokenFile: string | undefined;
  readonly #pool: ConnectionPool;

  constructor(url: string, tokenFile: string | undefined) {
    const address = parseAddress(url);
    this.#url = url;
    this.#host = "path" in address ? "localhost" : new URL(url).host;
    this.#tokenFile = tokenFile;
    this.#pool = new ConnectionPool(address);
  }

  open(request: AcquireRequest): Stream {
    const { path, body } = encodeAcquire(request);
    const text = this.#format(`POST ${path}`, ACQUIRE_HEADERS, body);
    return new HttpStream(this, (handler) => this.#pool.send(text, handler));
  }

  close(): void {
    this.#pool.close();
  }

  async release(leaseId: string, kind: ReleaseKind, timeoutMs: number): Promise<void> {
    const path = encodeRelease(leaseId, kind);
    const giveUpAt = performance.now() + timeoutMs;
    try {
      return await this.#delete(path, timeoutMs);
    } catch (error) {
      const isUnanswered = error instanceof UnavailableError && error.code === "no_sidecar";
      if (!isUnanswered || kind === "mark" || performance.now() + TIMER_TOLERANCE_MS >= giveUpAt) {
        throw error;
      }
    }

    // The sidecar may have closed an idle connection just then, and others with it.
    this.#pool.close();
    try {
      await this.#delete(path, giveUpAt - performance.now());
    } catch (error) {
      // The first request may have taken effect.
      if (!(error instanceof LostError && error.reason === RELEASED.reason)) {
        throw error;
      }
    }
  }

  #delete(path: string, timeoutMs: number): Promise<void> {
    return new Promise((resolve, reject) => {
      let body = "";
      let hasEnded = false;
      const end = (error: Error | undefined) => {
        hasEnded = true;
        clearTimeout(timer);
        return error ? reject(error) : resolve();
      };

      const request = this.#format(`DELETE ${path}`, "", "");
      const connection = this.#pool.send(request, {
        onBody: (_, bytes) => {
          body += bytes;
        },
        onEnd: (status) => end(status === 204 ? undefined : decodeError(status, toText(body))),
        onError: (cause) => end(this.unreachable(cause)),
      });

      // Timers run before I/O. The immediate lets a blocked event loop read the response first.
      const giveUp = () => {
        if (!hasEnded) {
          connection.close();
          end(this.unreachable("timed out"));
        }
      };
      const timer = setTimeout(() => setImmediate(giveUp), timeoutMs);
    });
  }

  unreachable(cause: string): UnavailableError {
    return new UnavailableError(
      `the sidecar at ${this.#url} does not respond (${cause}); ` +
        "check that it runs, and that PAWL_URL is its address",
      "no_sidecar",
    );
  }

  #format(methodAndPath: string, headers: string, body: string): string {
    if (this.#tokenFile) {
      headers += `Authorization: Bearer ${readToken(this.#tokenFile)}\r\n`;
    }
    return (
      `${methodAndPath} HTTP/1.1\r\nHost: ${this.#host}\r\n${headers}` +
      `Content-Length: ${Buffer.byteLength(body)}\r\n\r\n${body}`
    );
  }
}

/** The response to an acquire, which is either an event stream or an error. */
class HttpStream extends Stream implements ResponseHandler {
  readonly #transport: HttpTransport;
  readonly #silenceTimer: NodeJS.Timeout;
  readonly #decoder = new StringDecoder("utf8");
  readonly #parser = createParser({ onEvent: ({ event, data }) => this.#handle(event, data) });
  /** Is unset after the response, because the connection may then serve another request. */
  #connection: Connection | undefined;
  #hasResponse = false;
  #errorBody = "";
  #silentSeconds = 0;
  #leaseId = "";

  constructor(transport: HttpTransport, send: (handler: ResponseHandler) => Connection) {
    super();
    this.#transport = transport;
    this.#connection = send(this);

    // Ticks are counted, so that a blocked event loop is not taken for a silent sidecar.
    this.#silenceTimer = setInterval(() => {
      this.#silentSeconds += 1;
      if (this.#silentSeconds >= MAX_SILENT_SECONDS) {
        const error = transport.unreachable(`silent for ${MAX_SILENT_SECONDS} s`);
        this.finish({ type: "refused", error });
      }
    }, 1000);
  }

  readPending(): void {
    this.#connection?.readPending();
  }

  release(kind: ReleaseKind, timeoutMs: number): Promise<void> {
    return this.#transport.release(this.#leaseId, kind, timeoutMs);
  }

  close(): void {
    clearInterval(this.#silenceTimer);
    this.finish(disconnected("the stream was closed"));
    this.#connection?.close();
    this.#connection = undefined;
  }

  onBody(status: number, bytes: string): void {
    this.lastReceived = performance.now();
    this.#silentSeconds = 0;
    this.#hasResponse = true;

    if (status === 200) {
      this.#parser.feed(this.#decoder.write(Buffer.from(bytes, "latin1")));
    } else {
      this.#errorBody += bytes;
    }
  }

  onEnd(status: number): void {
    this.#end(
      status === 200
        ? disconnected("the sidecar ended the stream")
        : { type: "refused", error: decodeError(status, toText(this.#errorBody)) },
    );
  }

  onError(cause: string): void {
    this.#end(
      this.#hasResponse
        ? disconnected(`the connection ended (${cause})`)
        : { type: "refused", error: this.#transport.unreachable(cause) },
    );
  }

  #handle(name: string | undefined, data: string): void {
    const event = decodeEvent(name, data);
    if (event?.type === "granted") {
      // From here on, the lease's deadline bounds the silence.
      clearInterval(this.#silenceTimer);
      this.#leaseId = event.leaseId;
    }

    if (event) {
      this.push(event);
    }
  }

  #end(lastEvent: StreamEvent): void {
    this.#connection = undefined;
    this.lastReceived = performance.now();
    this.finish(lastEvent);
  }
}

/** Decodes UTF-8 from a string that has one character for each byte. */
function toText(bytes: string): string {
  return Buffer.from(bytes, "latin1").toString();
}

function parseAddress(url: string): Address {
  if (url.startsWith("unix:/")) {
    return { path: url.slice("unix:".length) };
  }
  if (/^http:\/\/[^/?#@]+\/?$/.test(url) && URL.canParse(url)) {
    const { hostname, port } = urlToHttpOptions(new URL(url));
    return { host: String(hostname), port: Number(port ?? 80) };
  }

  throw new InvalidError(
    `the url (PAWL_URL) must be http://HOST:PORT, unix:/PATH or memory:, but is "${url}"`,
    "invalid_field",
  );
}

/** Reads the token for each request, because the sidecar creates the file when it starts. */
function readToken(path: string): string {
  const name = `the token file ${path} (PAWL_TOKEN_FILE)`;

  let token: string;
  try {
    token = readFileSync(path, "latin1").trim();
  } catch (error) {
    throw systemCode(error) === "ENOENT"
      ? new UnavailableError(`${name} does not exist; is the sidecar up?`, "no_sidecar")
      : new InvalidError(`cannot read ${name}: ${systemCode(error)}`, "unauthorized");
  }

  if (!/^[ -~]*$/.test(token)) {
    throw new InvalidError(`${name} must contain one line of ASCII`, "unauthorized");
  }
  return token;
}
