package dev.pawl.client;

import java.net.ProtocolException;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;

/**
 * Parses one response of HTTP/1.1, as RFC 9112 defines it. It does no I/O.
 *
 * <p>It skips interim responses, chunk extensions and trailers. It refuses what no request of this
 * client allows: another protocol, or a coding other than chunked. Strings have one character for
 * each byte.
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
  private boolean endsWithConnection;

  /** The bytes that are left of the body or the chunk. */
  private long remaining;

  /** What follows those bytes. */
  private Stage next = Stage.HEAD;

  /** Returns the status, or 0 until the head of the final response has arrived. */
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

  /** Handles the end of the connection, and returns whether the response is then complete. */
  boolean feedEnd() {
    if (endsWithConnection) {
      remaining = 0;
    }
    keepsAlive = false;
    return isComplete();
  }

  private String take(int length, int skip) {
    String text = buffer.substring(0, length);
    buffer = buffer.substring(length + skip);
    return text;
  }

  /** Returns the next stage. */
  private Stage parse(String text) throws ProtocolException {
    return switch (next) {
      case HEAD -> parseHead(text.toLowerCase(Locale.ROOT).lines().toList());
      case CHUNK_SIZE -> {
        remaining = parseNumber(text.split(";", 2)[0].stripTrailing(), 16);
        yield remaining > 0 ? Stage.CHUNK_END : Stage.TRAILER;
      }
      case CHUNK_END -> {
        require(text.isEmpty());
        yield Stage.CHUNK_SIZE;
      }
      case TRAILER, END -> text.isEmpty() ? Stage.END : Stage.TRAILER;
    };
  }

  private Stage parseHead(List<String> lines) throws ProtocolException {
    require(!lines.isEmpty());
    String[] words = lines.getFirst().split(" ", 3);
    boolean isHttp11 = words[0].equals("http/1.1");
    require((isHttp11 || words[0].equals("http/1.0")) && words.length > 1);

    int code = parseNumber(words[1], 10);
    require(words[1].length() == 3 && code >= 100 && code != 101);
    if (code < 200) {
      return Stage.HEAD;
    }

    Map<String, String> fields = parseFields(lines.subList(1, lines.size()));
    status = code;
    keepsAlive = isHttp11 && !fields.getOrDefault("connection", "").contains("close");
    if (status == 204 || status == 304) {
      return Stage.END;
    }
    return startBody(fields.get("transfer-encoding"), fields.get("content-length"));
  }

  /** Determines where the body ends (RFC 9112, section 6.3). A missing field is null. */
  private Stage startBody(String encoding, String lengths) throws ProtocolException {
    if (encoding != null) {
      require(encoding.strip().equals("chunked"));
      // The sender may have meant the length, so nothing after the chunks can be trusted.
      keepsAlive &= lengths == null;
      return Stage.CHUNK_SIZE;
    }

    if (lengths == null) {
      endsWithConnection = true;
      remaining = Long.MAX_VALUE;
      return Stage.END;
    }

    String[] repeated = lengths.split(",", -1);
    remaining = parseNumber(repeated[0].strip(), 10);
    for (String length : repeated) {
      require(parseNumber(length.strip(), 10) == remaining);
    }
    return Stage.END;
  }

  /** Joins the values of a repeated field with commas, and a folded line to the one before it. */
  private static Map<String, String> parseFields(List<String> lines) throws ProtocolException {
    var fields = new HashMap<String, String>();
    String name = null;

    for (String line : lines) {
      if (line.startsWith(" ") || line.startsWith("\t")) {
        require(name != null);
        fields.merge(name, line, String::concat);
        continue;
      }

      int colon = line.indexOf(':');
      require(colon > 0 && !Character.isWhitespace(line.charAt(colon - 1)));
      name = line.substring(0, colon);
      fields.merge(name, line.substring(colon + 1), (first, second) -> first + "," + second);
    }
    return fields;
  }

  private static int parseNumber(String digits, int radix) throws ProtocolException {
    require(!digits.isEmpty());

    long number = 0;
    for (int i = 0; i < digits.length(); i++) {
      int digit = Character.digit(digits.charAt(i), radix);
      number = number * radix + digit;
      require(digit >= 0 && number <= Integer.MAX_VALUE);
    }
    return (int) number;
  }

  /** The message never quotes the response, which may contain the lease id. */
  private static void require(boolean isValid) throws ProtocolException {
    if (!isValid) {
      throw new ProtocolException("the response is invalid");
    }
  }
}
