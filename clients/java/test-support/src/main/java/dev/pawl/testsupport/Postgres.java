package dev.pawl.testsupport;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.attribute.PosixFilePermissions;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.stream.Stream;

/** Debian's Postgres, on a free loopback port. */
public record Postgres(Server server, int port) implements AutoCloseable {
  public static Postgres start(Path directory) throws Exception {
    Path programs;
    try (Stream<Path> versions = Files.list(Path.of("/usr/lib/postgresql"))) {
      programs = versions.max(Comparator.naturalOrder()).orElseThrow().resolve("bin");
    }
    Files.setPosixFilePermissions(directory, PosixFilePermissions.fromString("rwxrwxrwx"));

    Process initdb =
        new ProcessBuilder(
                command(programs.resolve("initdb"), "-Ddata", "-Upostgres", "-Atrust", "--no-sync"))
            .directory(directory.toFile())
            .redirectErrorStream(true)
            .start();
    String output = new String(initdb.getInputStream().readAllBytes(), UTF_8);
    if (initdb.waitFor() != 0) {
      throw new AssertionError(output);
    }

    try (Socket reservation = Server.reservePort()) {
      int port = reservation.getLocalPort();
      List<String> command =
          command(
              programs.resolve("postgres"),
              "-Ddata",
              "-F",
              "-h127.0.0.1",
              "-p" + port,
              "--unix_socket_directories=");
      return new Postgres(Server.start(directory, command, () -> isReady(port)), port);
    }
  }

  /** Creates an empty database, and returns its JDBC URL. */
  public String createDatabase(String name) throws SQLException {
    try (Connection connection = DriverManager.getConnection(url(port, "postgres"))) {
      query(connection, "CREATE DATABASE " + name);
    }
    return url(port, name);
  }

  /** Runs a statement, and returns the first column of its rows. */
  public static List<String> query(Connection connection, String sql) throws SQLException {
    try (var statement = connection.createStatement()) {
      var values = new ArrayList<String>();
      if (statement.execute(sql)) {
        var rows = statement.getResultSet();
        while (rows.next()) {
          values.add(rows.getString(1));
        }
      }
      return values;
    }
  }

  @Override
  public void close() {
    server.close();
  }

  private static List<String> command(Path program, String... arguments) {
    var command = new ArrayList<String>();
    // Postgres refuses to run as root.
    if (System.getProperty("user.name").equals("root")) {
      command.addAll(List.of("setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"));
    }
    command.add(program.toString());
    command.addAll(List.of(arguments));
    return command;
  }

  private static boolean isReady(int port) {
    try {
      DriverManager.getConnection(url(port, "postgres")).close();
      return true;
    } catch (SQLException e) {
      return false;
    }
  }

  private static String url(int port, String database) {
    return "jdbc:postgresql://127.0.0.1:" + port + "/" + database + "?user=postgres";
  }
}
