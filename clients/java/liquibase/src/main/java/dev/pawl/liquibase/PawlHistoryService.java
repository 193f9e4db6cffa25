package dev.pawl.liquibase;

import liquibase.changelog.StandardChangeLogHistoryService;
import liquibase.database.Database;
import liquibase.exception.DatabaseException;
import liquibase.exception.LockException;
import liquibase.lockservice.LockService;
import liquibase.lockservice.LockServiceFactory;

/**
 * Creates the history table under the changelog lock. Liquibase creates it before it locks, so
 * processes that start on an empty database would otherwise collide.
 */
public final class PawlHistoryService extends StandardChangeLogHistoryService {
  /** Is called by Liquibase's service loader. */
  public PawlHistoryService() {}

  @Override
  public int getPriority() {
    return PawlLockService.PRIORITY;
  }

  @Override
  public boolean supports(Database database) {
    return PawlConfiguration.appliesTo(database);
  }

  @Override
  public void init() throws DatabaseException {
    LockService lock = LockServiceFactory.getInstance().getLockService(getDatabase());
    if (lock.hasChangeLogLock() || hasDatabaseChangeLogTable()) {
      super.init();
      return;
    }

    try {
      lock.waitForLock();
      try {
        // Another process may have created the table during the wait.
        reset();
        super.init();
      } finally {
        lock.releaseLock();
      }
    } catch (LockException error) {
      throw new DatabaseException(error);
    }
  }
}
