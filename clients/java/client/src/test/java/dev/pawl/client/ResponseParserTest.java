package dev.pawl.client;

import static org.assertj.core.api.Assertions.assertThat;

import com.google.gson.JsonElement;
import com.google.gson.JsonNull;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.net.ProtocolException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;

/** Valid and malformed responses, in every split. */
@Tag("quick")
class ResponseParserTest {
  private static final Path CASES = Path.of("src/test/resources/responses.json");

  @Test
  void everySplitHasTheSameResult() throws Exception {
    for (JsonElement each : JsonParser.parseString(Files.readString(CASES)).getAsJsonArray()) {
      String input = each.getAsJsonObject().get("input").getAsString();
      JsonElement result = each.getAsJsonObject().get("result");
      List<String> bytes = input.chars().mapToObj(Character::toString).toList();
      assertThat(parse(bytes)).as(input).isEqualTo(result);

      for (int first = 0; first <= input.length(); first++) {
        for (int second = first; second <= input.length(); second++) {
          List<String> pieces =
              List.of(
                  input.substring(0, first),
                  input.substring(first, second),
                  input.substring(second));
          assertThat(parse(pieces)).as("%s", pieces).isEqualTo(result);
        }
      }
    }
  }

  @Test
  void anEndlessHeadIsMalformed() {
    assertThat(parse(List.of("HTTP/1.1 200 OK\r\n", "x".repeat(70_000))).isJsonNull()).isTrue();
  }

  private static JsonElement parse(List<String> pieces) {
    var parser = new ResponseParser();
    var body = new StringBuilder();
    try {
      for (String piece : pieces) {
        body.append(parser.feed(piece));
      }
    } catch (ProtocolException malformed) {
      return JsonNull.INSTANCE;
    }

    var result = new JsonObject();
    result.addProperty("status", parser.status());
    result.addProperty("body", body.toString());
    result.addProperty("complete", parser.isComplete());
    result.addProperty("reusable", parser.isReusable());
    return result;
  }
}
