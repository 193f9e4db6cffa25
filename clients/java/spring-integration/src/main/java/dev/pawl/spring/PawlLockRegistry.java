package dev.pawl.spring;

import static java.util.Objects.requireNonNull;

import dev.pawl.client.HeldException;
import dev.pawl.client.Lease;
import dev.pawl.client.LockOptions;
import dev.pawl.client.LostException;
import dev.pawl.client.PawlClient;
import dev.pawl.client.PawlException;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.ConcurrentModificationException;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.Lock;
import org.springframework.dao.CannotAcquireLockException;
import org.springframework.integration.support.locks.LockRegistry;

/**
 * Provides Spring Integration's locks through Pawl.
 *
 * <p>The key of a lock is the registry's key, a slash, and the text of the lock's object. So {@code
 * obtain(42)} in the registry {@code orders} locks {@code orders/42}. Registries with the same key
 * and policy exclude each other.
 *
 * <p>As in Spring's own registries, a lock belongs to a thread and is re-entrant. Acquiring fails
 * with a {@link CannotAcquireLockException} if Pawl is unavailable, or if the thread enters a lock
 * again that it has lost. The last unlock of a lost lock throws a {@link
 * ConcurrentModificationException}.
 *
 * <p>A thread that joins or completes a future may run unrelated tasks meanwhile. Such a {@link
 * java.util.concurrent.ForkJoinTask} does not have the thread's locks, and fails to acquire them.
 *
 * <p>{@link Lock#tryLock()} sends one request, so it fails at once during an outage or a recovery
 * pause. All waits are retried for the client's {@link PawlClient.Builder#retryFor retryFor}.
 *
 * <p>A {@link Lock} has no loss signal. Unless the options have a ttl, it is therefore one minute,
 * or the policy's {@code lease.maxTtl} if that is less. For the signal and the fencing token, ask
 * for the {@link #lease}.
 */
public final class PawlLockRegistry implements LockRegistry<Lock> {
  private static final Duration DEFAULT_TTL = Duration.ofMinutes(1);
  private static final Duration UNLIMITED = ChronoUnit.FOREVER.getDuration();

  private record Owner(Thread thread, String key) {}

  /** A lease, and how many unlocks it takes to release it. */
  private record Entry(Lease lease, int depth) {
    /** Returns false in another task that runs on the same thread. */
    boolean isOwn() {
      return lease.belongsToCurrentTask();
    }
  }

  private final PawlClient client;
  private final String registryKey;
  private final LockOptions options;

  /** Has only the locks that are held, so nothing needs to expire. */
  private final Map<Owner, Entry> entries = new ConcurrentHashMap<>();

  /**
   * Creates a registry that uses the client's policy.
   *
   * @param client the client of the sidecar
   * @param registryKey the prefix of all keys, such as {@code orders}
   * @throws IllegalArgumentException if {@code registryKey} is empty
   */
  public PawlLockRegistry(PawlClient client, String registryKey) {
    this(client, registryKey, LockOptions.defaults());
  }

  /**
   * Creates a registry with options.
   *
   * @param client the client of the sidecar
   * @param registryKey the prefix of all keys, such as {@code orders}
   * @param options the policy, owner, ttl, maxHold and margin of all locks
   * @throws IllegalArgumentException if {@code registryKey} is empty
   */
  public PawlLockRegistry(PawlClient client, String registryKey, LockOptions options) {
    if (requireNonNull(registryKey, "registryKey").isEmpty()) {
      throw new IllegalArgumentException(
          "registryKey is empty; pass a prefix for the registry's keys, such as \"orders\"");
    }

    this.client = requireNonNull(client, "client");
    this.registryKey = registryKey;
    this.options = options.withPreferredTtl(DEFAULT_TTL);
  }

  @Override
  public Lock obtain(Object lockKey) {
    return new PawlLock(keyOf(lockKey));
  }

  /**
   * Returns the lease of a lock that the current thread holds. Do not close it.
   *
   * @param lockKey the object with which the lock was obtained
   * @return the lease, or nothing if this thread does not have the lock
   */
  public Optional<Lease> lease(Object lockKey) {
    var owner = new Owner(Thread.currentThread(), keyOf(lockKey));
    return Optional.ofNullable(entries.get(owner)).filter(Entry::isOwn).map(Entry::lease);
  }

  private String keyOf(Object lockKey) {
    return registryKey + "/" + requireNonNull(lockKey, "lockKey");
  }

  /** All instances with one key are the same lock, because the registry has their state. */
  private final class PawlLock implements Lock {
    private final String key;

    PawlLock(String key) {
      this.key = key;
    }

    @Override
    public void lock() {
      acquireUninterruptibly(UNLIMITED);
    }

    @Override
    public void lockInterruptibly() throws InterruptedException {
      acquire(UNLIMITED);
    }

    @Override
    public boolean tryLock() {
      return acquireUninterruptibly(Duration.ZERO);
    }

    @Override
    public boolean tryLock(long time, TimeUnit unit) throws InterruptedException {
      return acquire(Duration.ofNanos(Math.max(0, unit.toNanos(time))));
    }

    @Override
    public void unlock() {
      var owner = new Owner(Thread.currentThread(), key);
      Entry entry = entries.get(owner);
      if (entry == null || !entry.isOwn()) {
        throw new IllegalMonitorStateException("this thread or task does not hold " + key);
      }
      if (entry.depth > 1) {
        entries.put(owner, new Entry(entry.lease, entry.depth - 1));
        return;
      }

      entries.remove(owner);
      try {
        entry.lease.close();
      } catch (LostException lost) {
        throw new ConcurrentModificationException(lost.getMessage(), lost);
      }
    }

    @Override
    public Condition newCondition() {
      throw new UnsupportedOperationException("distributed locks do not support conditions");
    }

    private boolean acquire(Duration wait) throws InterruptedException {
      if (Thread.interrupted()) {
        throw new InterruptedException();
      }
      var owner = new Owner(Thread.currentThread(), key);
      Entry entry = entries.get(owner);

      try {
        if (entry == null) {
          Optional<Lease> lease = acquireLease(wait);
          lease.ifPresent(granted -> entries.put(owner, new Entry(granted, 1)));
          return lease.isPresent();
        }

        if (!entry.isOwn()) {
          throw new CannotAcquireLockException(
              "cannot lock "
                  + key
                  + ": another ForkJoinTask on this thread holds it, and has run this one in a"
                  + " join() or as a callback; run the two on an executor that is not a"
                  + " ForkJoinPool");
        }

        // Spring's leader election enters its lock again to find out whether it still leads.
        entry.lease.check();
        entries.put(owner, new Entry(entry.lease, entry.depth + 1));
        return true;
      } catch (PawlException error) {
        // A caller without a limit ignores the result, so it must never get false.
        if (error instanceof HeldException && !wait.equals(UNLIMITED)) {
          return false;
        }
        throw new CannotAcquireLockException(
            "cannot lock " + key + ": " + error.getMessage(), error);
      }
    }

    private Optional<Lease> acquireLease(Duration wait) throws InterruptedException {
      // The contract of Lock does not let a try wait, not even for a dead holder.
      return wait.isZero()
          ? client.tryLock(key, options.withTimeout(Duration.ZERO))
          : Optional.of(client.lock(key, options.withWait(wait)));
    }

    private boolean acquireUninterruptibly(Duration wait) {
      boolean wasInterrupted = false;
      try {
        while (true) {
          try {
            return acquire(wait);
          } catch (InterruptedException interrupt) {
            wasInterrupted = true;
          }
        }
      } finally {
        if (wasInterrupted) {
          Thread.currentThread().interrupt();
        }
      }
    }
  }
}
