package dev.pawl.spring;

import static org.assertj.core.api.Assertions.assertThat;

import dev.pawl.client.PawlClient;
import dev.pawl.testsupport.Postgres;
import dev.pawl.testsupport.Sidecar;
import java.nio.file.Path;
import java.util.Collections;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Transactional;

/** "Lock outside, commit inside" of docs/fencing.md for Spring, on Postgres. */
class TransactionTest {
  private static final int DEPOSITS = 80;

  /** A bean of its own, because {@code @Transactional} has no effect on calls within a bean. */
  @EnableTransactionManagement
  static class Ledger {
    private final JdbcTemplate database;

    Ledger(JdbcTemplate database) {
      this.database = database;
    }

    /** Returns the new balance. The commit follows when this method has returned. */
    @Transactional
    public int deposit() {
      int balance = database.queryForObject("SELECT balance FROM account", Integer.class) + 1;
      database.update("UPDATE account SET balance = ?", balance);
      return balance;
    }

    /** The mistake: the release precedes the commit. */
    @Transactional
    public int depositWithTheLockInside(PawlClient pawl) throws InterruptedException {
      int balance = pawl.withLock("account/42", lease -> deposit());
      // This stands for the rest of a request.
      Thread.sleep(10);
      return balance;
    }
  }

  @Test
  void onlyALockOutsideOfTheTransactionKeepsEveryDeposit(@TempDir Path directory) throws Exception {
    try (Postgres postgres = Postgres.start(directory);
        Sidecar sidecar = Sidecar.start(directory, "{\"backend\": {\"memory\": {}}}");
        PawlClient pawl = PawlClient.builder().url(sidecar.url()).build();
        var context = new AnnotationConfigApplicationContext()) {
      var source = new DriverManagerDataSource(postgres.createDatabase("bank"));
      var database = new JdbcTemplate(source);
      database.execute("CREATE TABLE account AS SELECT 0 AS balance");

      context.registerBean(JdbcTemplate.class, () -> database);
      context.registerBean(DataSourceTransactionManager.class, source);
      context.register(Ledger.class);
      context.refresh();
      Ledger ledger = context.getBean(Ledger.class);

      assertThat(book(database, () -> pawl.withLock("account/42", lease -> ledger.deposit())))
          .isEqualTo(DEPOSITS);
      assertThat(book(database, () -> ledger.depositWithTheLockInside(pawl))).isLessThan(DEPOSITS);
    }
  }

  /** Makes all deposits from eight threads, and returns how many were booked. */
  private static int book(JdbcTemplate database, Callable<Integer> deposit) throws Exception {
    database.update("UPDATE account SET balance = 0");

    ExecutorService pool = Executors.newFixedThreadPool(8);
    try {
      for (Future<Integer> result : pool.invokeAll(Collections.nCopies(DEPOSITS, deposit))) {
        result.get();
      }
    } finally {
      pool.shutdown();
    }
    return database.queryForObject("SELECT balance FROM account", Integer.class);
  }
}
