package dev.pawl.liquibase;

import liquibase.configuration.AutoloadedConfigurations;
import liquibase.configuration.ConfigurationDefinition;
import liquibase.database.Database;
import liquibase.database.jvm.JdbcConnection;

/** The settings of the extensions, which Liquibase reads from its usual sources. */
public final class PawlConfiguration implements AutoloadedConfigurations {
  /** {@code liquibase.pawl.enabled}: whether Pawl replaces Liquibase's lock table. */
  public static final ConfigurationDefinition<Boolean> ENABLED =
      new ConfigurationDefinition.Builder("liquibase.pawl")
          .define("enabled", Boolean.class)
          .setDescription("Whether Pawl replaces Liquibase's lock table.")
          .setDefaultValue(true)
          .build();

  /** {@code liquibase.pawl.policy}: the policy of the lock. */
  public static final ConfigurationDefinition<String> POLICY =
      new ConfigurationDefinition.Builder("liquibase.pawl")
          .define("policy", String.class)
          .setDescription("The policy of the lock. Default: PAWL_POLICY, or the only policy.")
          .build();

  /** Is called by Liquibase's service loader. */
  public PawlConfiguration() {}

  /** An offline database has nothing to lock. */
  static boolean appliesTo(Database database) {
    return ENABLED.getCurrentValue() && database.getConnection() instanceof JdbcConnection;
  }
}
