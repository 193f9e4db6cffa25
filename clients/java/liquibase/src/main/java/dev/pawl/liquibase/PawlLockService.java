package dev.pawl.liquibase;

import static java.util.Objects.requireNonNullElse;

import dev.pawl.client.HeldException;
import dev.pawl.client.InvalidException;
import dev.pawl.client.Lease;
import dev.pawl.client.LockOptions;
import dev.pawl.client.LostException;
import dev.pawl.client.PawlClient;
import dev.pawl.client.PawlException;
import dev.pawl.client.UnavailableException;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.util.Collections;
import java.util.Date;
import java.util.IdentityHashMap;
import java.util.Locale;
import java.util.Map;
import liquibase.GlobalConfiguration;
import liquibase.Scope;
import liquibase.changelog.ChangeLogHistoryServiceFactory;
import liquibase.database.Database;
import liquibase.database.jvm.JdbcConnection;
import liquibase.exception.DatabaseException;
import liquibase.exception.LockException;
import liquibase.lockservice.DatabaseChangeLogLock;
import liquibase.lockservice.LockService;
import liquibase.logging.Logger;

/**
 * Takes Liquibase's changelog lock from Pawl, so that a process that dies in a migration does not
 * block the others. If the lock is lost, the JDBC connection is aborted.
 *
 * <p>The key is {@code liquibase/CATALOG/SCHEMA/TABLE}, which names the history table. The server's
 * address is not part of it, because processes may reach one database under several.
 */
public final class PawlLockService implements LockService {
  static final int PRIORITY = PRIORITY_DEFAULT + 100;

  /**
   * The lease of each database. It cannot be a field of the service: whenever a command ends,
   * Liquibase replaces all services, even those of migrations that still run on other threads.
   */
  private static final Map<Database, Lease> LEASES =
      Collections.synchronizedMap(new IdentityHashMap<>());

  private Database database;
  private Duration wait;
  private PawlClient client;

  /** Is called by Liquibase's service loader. */
  public PawlLockService() {}

  @Override
  public int getPriority() {
    return PRIORITY;
  }

  @Override
  public boolean supports(Database database) {
    return PawlConfiguration.appliesTo(database);
  }

  @Override
  public void setDatabase(Database database) {
    this.database = database;
  }

  @Override
  public void setChangeLogLockWaitTime(long minutes) {
    wait = Duration.ofMinutes(minutes);
  }

  /** Has no effect, because a waiter does not poll. */
  @Override
  public void setChangeLogLockRecheckTime(long seconds) {}

  @Override
  public boolean hasChangeLogLock() {
    return LEASES.containsKey(database);
  }

  @Override
  public void waitForLock() throws LockException {
    Duration configured =
        Duration.ofMinutes(GlobalConfiguration.CHANGELOGLOCK_WAIT_TIME.getCurrentValue());
    try {
      acquire(requireNonNullElse(wait, configured));
    } catch (HeldException held) {
      throw new LockException("Could not acquire the changelog lock: " + held.getMessage(), held);
    }
  }

  @Override
  public boolean acquireLock() throws LockException {
    try {
      acquire(Duration.ZERO);
      return true;
    } catch (HeldException held) {
      return false;
    }
  }

  @Override
  public void releaseLock() throws LockException {
    Lease lease = LEASES.remove(database);
    if (lease == null) {
      return;
    }

    database.setCanCacheLiquibaseTableInfo(false);
    try (lease) {
      // What a failed changeset has left open must not be committed after the release.
      if (lease.isHeld()) {
        database.rollback();
      }
    } catch (DatabaseException | LostException error) {
      throw new LockException(error.getMessage(), error);
    }
    log().info("Released the changelog lock");
  }

  /** A lock's date is the earliest at which it can have been granted. */
  @Override
  public DatabaseChangeLogLock[] listLocks() throws LockException {
    try {
      return client().holder(key(), options()).stream()
          .map(
              holder -> {
                Instant since = Instant.now().minus(holder.heldFor().orElse(Duration.ZERO));
                return new DatabaseChangeLogLock(1, Date.from(since), holder.owner());
              })
          .toArray(DatabaseChangeLogLock[]::new);
    } catch (PawlException error) {
      throw new LockException(error.getMessage(), error);
    }
  }

  /** Releases this process's lock. For another one's, it fails and says how to break it. */
  @Override
  public void forceReleaseLock() throws LockException {
    releaseLock();

    DatabaseChangeLogLock[] locks = listLocks();
    if (locks.length > 0) {
      String policy = PawlConfiguration.POLICY.getCurrentValue();
      throw new LockException(
          "The changelog lock is held by %s; stop that process, or run `pawl break %s--reason TEXT %s`"
              .formatted(
                  locks[0].getLockedBy(), policy == null ? "" : "--policy " + policy + " ", key()));
    }
  }

  /** Has no effect, because there is no lock table. */
  @Override
  public void init() {}

  /** Has no effect, because there is no lock table. */
  @Override
  public void destroy() {}

  /** Has no effect, because nothing is cached. */
  @Override
  public void reset() {}

  private void acquire(Duration limit) throws LockException {
    if (hasChangeLogLock()) {
      return;
    }

    String key = key();
    Lease lease;
    try {
      // A waiter with an open transaction would block the holder's CREATE INDEX CONCURRENTLY.
      database.rollback();
      log().info("Waiting for the changelog lock " + key);
      lease = client().lock(key, options().withWait(limit));
    } catch (DatabaseException | UnavailableException | InvalidException | LostException error) {
      throw new LockException("Could not acquire the changelog lock: " + error.getMessage(), error);
    } catch (InterruptedException interrupt) {
      Thread.currentThread().interrupt();
      throw new LockException("Interrupted while waiting for the changelog lock", interrupt);
    }

    LEASES.put(database, lease);
    abortOnLoss(lease);
    log().info("Acquired the changelog lock " + key);

    // The history that was read before the wait is stale.
    Scope.getCurrentScope().getSingleton(ChangeLogHistoryServiceFactory.class).resetAll();
    database.setCanCacheLiquibaseTableInfo(true);
  }

  /** Liquibase cannot be told of a loss. Without its connection, it can commit nothing more. */
  private void abortOnLoss(Lease lease) {
    Connection connection = ((JdbcConnection) database.getConnection()).getWrappedConnection();
    // The scope belongs to this thread.
    Logger log = log();

    lease.onLost(
        lost -> {
          try {
            connection.abort(Runnable::run);
            log.severe("Aborted the migration, because " + lost.getMessage());
          } catch (SQLException error) {
            log.severe("Cannot abort the migration, although " + lost.getMessage(), error);
          }
        });
  }

  private String key() {
    // Older versions of Liquibase do not fall back to the default schema themselves.
    String schema = database.getLiquibaseSchemaName();
    if (schema == null) {
      schema = database.getDefaultSchemaName();
    }

    return String.join(
            "/",
            "liquibase",
            requireNonNullElse(database.getLiquibaseCatalogName(), "-"),
            requireNonNullElse(schema, "-"),
            database.getDatabaseChangeLogTableName())
        // Most databases fold the case of names, so two spellings must not get two locks.
        .toLowerCase(Locale.ROOT);
  }

  /** Creates the client on first use, because Liquibase also loads services that it never uses. */
  private PawlClient client() {
    if (client == null) {
      client = PawlClient.create();
    }
    return client;
  }

  private static LockOptions options() {
    String policy = PawlConfiguration.POLICY.getCurrentValue();
    return policy == null ? LockOptions.defaults() : LockOptions.defaults().withPolicy(policy);
  }

  private static Logger log() {
    return Scope.getCurrentScope().getLog(PawlLockService.class);
  }
}
