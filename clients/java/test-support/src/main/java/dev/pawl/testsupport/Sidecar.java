package dev.pawl.testsupport;

import static java.util.Objects.requireNonNull;

import java.io.IOException;
import java.net.HttpURLConnection;
import java.net.Socket;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;

/**
 * A real sidecar with one policy.
 *
 * @param server its process
 * @param url the address of its API
 * @param tokenFile the file with its bearer token
 */
public record Sidecar(Server server, String url, Path tokenFile) implements AutoCloseable {
  /** Starts the program in {@code PAWL_SIDECAR}. {@code spec} is the policy's spec, as JSON. */
  public static Sidecar start(Path parent, String spec) throws Exception {
    String program =
        requireNonNull(System.getenv("PAWL_SIDECAR"), "set PAWL_SIDECAR to the sidecar's path");
    Path directory = Files.createTempDirectory(parent, "sidecar");
    Path policies = Files.createDirectory(directory.resolve("policies"));
    Files.writeString(
        policies.resolve("test.json"),
        """
        {"apiVersion": "pawl.dev/v1alpha1", "kind": "LockPolicy", "metadata": {"name": "test"},
         "spec": %s}
        """
            .formatted(spec));

    try (Socket api = Server.reservePort();
        Socket admin = Server.reservePort()) {
      String address = "127.0.0.1:" + api.getLocalPort();
      String adminAddress = "127.0.0.1:" + admin.getLocalPort();
      List<String> command =
          List.of(
              program,
              "--policies=policies",
              "--socket=" + directory.resolve("pawl.sock"),
              "--token-file=" + directory.resolve("token"),
              "--listen=" + address,
              "--admin=" + adminAddress);

      Server server = Server.start(directory, command, () -> isReady(adminAddress));
      return new Sidecar(server, "http://" + address, directory.resolve("token"));
    }
  }

  @Override
  public void close() {
    server.close();
  }

  private static boolean isReady(String adminAddress) {
    try {
      var url = URI.create("http://" + adminAddress + "/readyz").toURL();
      return ((HttpURLConnection) url.openConnection()).getResponseCode() == 200;
    } catch (IOException e) {
      return false;
    }
  }
}
