package dev.pawl.client;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.time.DateTimeException;
import java.time.Instant;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** A timestamp that is read wrongly moves a lease's deadline. */
@Tag("quick")
class TimestampsTest {
  @ParameterizedTest
  @ValueSource(
      strings = {
        "2026-11-23T16:43:58.693Z",
        "2028-02-29T00:00:00.001Z",
        "2026-11-23T06:43:58Z",
        "2026-11-23T06:43:58.693123Z",
        "2026-11-23T06:43:58.693+02:00"
      })
  void agreesWithTheJdk(String text) {
    assertThat(Timestamps.parse(text)).isEqualTo(Instant.parse(text));
  }

  @ParameterizedTest
  @ValueSource(
      strings = {
        "",
        "2027-02-29T06:43:58.693Z",
        "2026-11-23T06:43:58.+93Z",
        "2026-11-23T06:43:58.6930"
      })
  void refusesAnInvalidTimestamp(String text) {
    assertThatThrownBy(() -> Timestamps.parse(text)).isInstanceOf(DateTimeException.class);
  }
}
