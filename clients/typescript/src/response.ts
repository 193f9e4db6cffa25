/**
 * Parses the subset of HTTP/1.1 (RFC 9112) in which the sidecar responds. It does no I/O.
 *
 * A body is chunked or has a `Content-Length`. Any other body is ignored, and ends the connection.
 */

/** The limit of a head, and of a line between chunks. */
const MAX_HEAD_SIZE = 65_536;

type Stage = "head" | "chunkSize" | "chunkEnd" | "trailer" | "end";

/** Parses one response, which may arrive in any pieces. Strings have one character for each byte. */
export class ResponseParser {
  /** The status, or 0 until the head has arrived. */
  status = 0;

  #buffer = "";
  #keepsAlive = false;
  /** The bytes that are left of the body or the chunk, and what follows them. */
  #remaining = 0;
  #next: Stage = "head";

  get isComplete(): boolean {
    return this.#next === "end" && this.#remaining === 0;
  }

  /** Whether the connection can serve another request. */
  get isReusable(): boolean {
    return this.isComplete && this.#keepsAlive && this.#buffer === "";
  }

  /** Returns the part of the body that is in `data`, or nothing if the response is malformed. */
  feed(data: string): string | undefined {
    let body = "";
    this.#buffer += data;

    while (this.#buffer !== "" && !this.isComplete) {
      if (this.#remaining > 0) {
        const part = this.#take(this.#remaining, 0);
        this.#remaining -= part.length;
        body += part;
        continue;
      }

      const delimiter = this.#next === "head" ? "\r\n\r\n" : "\r\n";
      const length = this.#buffer.indexOf(delimiter);
      if (length < 0) {
        break;
      }

      const next = this.#parse(this.#take(length, delimiter.length));
      if (!next) {
        return undefined;
      }
      this.#next = next;
    }

    return this.#buffer.length > MAX_HEAD_SIZE ? undefined : body;
  }

  #take(length: number, skip: number): string {
    const text = this.#buffer.slice(0, length);
    this.#buffer = this.#buffer.slice(length + skip);
    return text;
  }

  /** Returns the next stage, or nothing if the text is malformed. */
  #parse(text: string): Stage | undefined {
    switch (this.#next) {
      case "head":
        return this.#parseHead(text.toLowerCase());
      case "chunkSize":
        if (!/^[0-9a-f]{1,8}$/i.test(text)) {
          return undefined;
        }
        this.#remaining = Number.parseInt(text, 16);
        return this.#remaining > 0 ? "chunkEnd" : "trailer";
      case "chunkEnd":
        return text === "" ? "chunkSize" : undefined;
      default:
        return text === "" ? "end" : "trailer";
    }
  }

  #parseHead(head: string): Stage | undefined {
    const statusLine = /^http\/1\.([01]) ([2-5]\d\d)\b/.exec(head);
    if (!statusLine) {
      return undefined;
    }

    const encoding = /\r\ntransfer-encoding:(.*)/.exec(head)?.[1]?.trim();
    const length = /\r\ncontent-length:(.*)/.exec(head)?.[1]?.trim();
    this.status = Number(statusLine[2]);
    this.#keepsAlive = statusLine[1] === "1" && !/\r\nconnection:\s*close/.test(head);

    if (this.status === 204) {
      return "end";
    }
    if (encoding !== undefined) {
      return encoding === "chunked" ? "chunkSize" : undefined;
    }
    if (length === undefined) {
      this.#keepsAlive = false;
      return "end";
    }
    if (!/^\d{1,9}$/.test(length)) {
      return undefined;
    }

    this.#remaining = Number(length);
    return "end";
  }
}
