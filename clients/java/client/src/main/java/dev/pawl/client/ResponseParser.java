package dev.pawl.client;

import java.net.ProtocolException;
import java.util.Locale;

/**
 * Parses one response in the subset of HTTP/1.1 (RFC 9112) that the sidecar uses. It does no I/O.
 *
 * <p>A body is chunked or has a {@code Content-Length}. Any other body is ignored, and ends the
 * connection. Strings have one character for each byte.
 */
final class ResponseParser {
  /** The limit of a head, and of a line between chunks. */
  private static final int MAX_HEAD_SIZE = 65_536;

  private enum Stage {
    HEAD,
    CHUNK_SIZE,
    CHUNK_END,
    TRAILER,
    END
  }

  private String buffer = "";
  private int status;
  private boolean keepsAlive;

  /** The bytes that are left of the body or the chunk. */
  private long remaining;

  /** What follows those bytes. */
  private Stage next = Stage.HEAD;

  /** Returns the status, or 0 until the head has arrived. */
  int status() {
    return status;
  }

  boolean isComplete() {
    return next == Stage.END && remaining == 0;
  }

  /** Returns whether the connection can serve another request. */
  boolean isReusable() {
    return isComplete() && keepsAlive && buffer.isEmpty();
  }

  /** Returns the part of the body that is in {@code data}, which may be any piece of the input. */
  String feed(String data) throws ProtocolException {
    var body = new StringBuilder();
    buffer = buffer.concat(data);

    while (!buffer.isEmpty() && !isComplete()) {
      if (remaining > 0) {
        String part = take((int) Math.min(remaining, buffer.length()), 0);
        remaining -= part.length();
        body.append(part);
        continue;
      }

      String delimiter = next == Stage.HEAD ? "\r\n\r\n" : "\r\n";
      int length = buffer.indexOf(delimiter);
      if (length < 0) {
        break;
      }
      next = parse(take(length, delimiter.length()));
    }

    require(buffer.length() <= MAX_HEAD_SIZE);
    return body.toString();
  }

  private String take(int length, int skip) {
    String text = buffer.substring(0, length);
    buffer = buffer.substring(length + skip);
    return text;
  }

  /** Returns the next stage. */
  private Stage parse(String text) throws ProtocolException {
    return switch (next) {
      case HEAD -> parseHead(text.toLowerCase(Locale.ROOT) + "\r\n");
      case CHUNK_SIZE -> {
        remaining = parseNumber(text, 16);
        yield remaining > 0 ? Stage.CHUNK_END : Stage.TRAILER;
      }
      case CHUNK_END -> {
        require(text.isEmpty());
        yield Stage.CHUNK_SIZE;
      }
      case TRAILER, END -> text.isEmpty() ? Stage.END : Stage.TRAILER;
    };
  }

  private Stage parseHead(String head) throws ProtocolException {
    boolean isHttp11 = head.startsWith("http/1.1 ");
    require((isHttp11 || head.startsWith("http/1.0 ")) && head.length() >= "http/1.1 200".length());
    status = (int) parseNumber(head.substring("http/1.1 ".length(), "http/1.1 200".length()), 10);
    require(status >= 200);

    String encoding = header(head, "\r\ntransfer-encoding:");
    String length = header(head, "\r\ncontent-length:");
    keepsAlive = isHttp11 && !header(head, "\r\nconnection:").equals("close");

    if (status == 204) {
      return Stage.END;
    }
    if (!encoding.isEmpty()) {
      require(encoding.equals("chunked"));
      return Stage.CHUNK_SIZE;
    }

    if (length.isEmpty()) {
      keepsAlive = false;
    } else {
      remaining = parseNumber(length, 10);
    }
    return Stage.END;
  }

  /** Returns the rest of the line that begins with {@code prefix}, or an empty string. */
  private static String header(String head, String prefix) {
    int start = head.indexOf(prefix) + prefix.length();
    return start < prefix.length() ? "" : head.substring(start, head.indexOf('\r', start)).strip();
  }

  private static long parseNumber(String digits, int radix) throws ProtocolException {
    require(!digits.isEmpty() && digits.length() <= 9);

    long number = 0;
    for (int i = 0; i < digits.length(); i++) {
      int digit = Character.digit(digits.charAt(i), radix);
      require(digit >= 0);
      number = number * radix + digit;
    }
    return number;
  }

  /** The message never quotes the response, which may contain the lease id. */
  private static void require(boolean isValid) throws ProtocolException {
    if (!isValid) {
      throw new ProtocolException("the response is invalid");
    }
  }
}
