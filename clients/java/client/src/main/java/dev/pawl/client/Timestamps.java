package dev.pawl.client;

import java.time.Instant;
import java.time.LocalDateTime;
import java.time.ZoneOffset;

/** Parses the timestamps of the API (RFC 3339). */
final class Timestamps {
  /** Each zero stands for a digit. */
  private static final String SIDECAR_FORMAT = "0000-00-00T00:00:00.000Z";

  private Timestamps() {}

  /**
   * Parses a timestamp, or throws. A caller waits for this with each grant, and {@link
   * Instant#parse} takes longer than the grant's JSON, so it serves only the other formats.
   */
  static Instant parse(String text) {
    if (!hasSidecarFormat(text)) {
      return Instant.parse(text);
    }

    int year = Integer.parseInt(text, 0, 4, 10);
    int month = Integer.parseInt(text, 5, 7, 10);
    int day = Integer.parseInt(text, 8, 10, 10);
    int hour = Integer.parseInt(text, 11, 13, 10);
    int minute = Integer.parseInt(text, 14, 16, 10);
    int second = Integer.parseInt(text, 17, 19, 10);
    int nanos = Integer.parseInt(text, 20, 23, 10) * 1_000_000;
    return LocalDateTime.of(year, month, day, hour, minute, second, nanos)
        .toInstant(ZoneOffset.UTC);
  }

  private static boolean hasSidecarFormat(String text) {
    if (text.length() != SIDECAR_FORMAT.length()) {
      return false;
    }

    for (int i = 0; i < text.length(); i++) {
      char found = text.charAt(i);
      if ((found >= '0' && found <= '9' ? '0' : found) != SIDECAR_FORMAT.charAt(i)) {
        return false;
      }
    }
    return true;
  }
}
