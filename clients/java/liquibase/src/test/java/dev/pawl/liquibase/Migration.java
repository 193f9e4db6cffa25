package dev.pawl.liquibase;

import java.sql.DriverManager;
import java.sql.SQLException;
import liquibase.command.CommandScope;
import liquibase.database.Database;
import liquibase.database.DatabaseFactory;
import liquibase.database.jvm.JdbcConnection;
import liquibase.exception.LiquibaseException;

/** An application that migrates its database when it starts. It knows nothing of Pawl. */
final class Migration {
  private Migration() {}

  public static void main(String[] arguments) throws Exception {
    try (Database database = open(arguments[0])) {
      update(database);
    }
  }

  static Database open(String url) throws LiquibaseException, SQLException {
    var connection = new JdbcConnection(DriverManager.getConnection(url));
    return DatabaseFactory.getInstance().findCorrectDatabaseImplementation(connection);
  }

  static void update(Database database) throws LiquibaseException {
    new CommandScope("update")
        .addArgumentValue("database", database)
        .addArgumentValue("changelogFile", "changelog.sql")
        .execute();
  }
}
