package dev.pawl.client;

/**
 * A test double, with which an application tests its use of locks without any server.
 *
 * <pre>{@code
 * MemorySidecar sidecar = new MemorySidecar();
 * PawlClient pawl = PawlClient.builder().sidecar(sidecar).build();
 *
 * sidecar.hold("sync");
 * assert pawl.tryLock("sync").isEmpty();
 * }</pre>
 *
 * <p>It supports all operations and options, but enforces no limits of a policy. Only {@code
 * maxHold} makes a lease expire, so a breakpoint does not. It does not exclude other processes, so
 * it is never safe in production.
 *
 * <p>Each policy has its own keys and marks, and a call that names none uses the policy {@code
 * default}. The double's methods apply to a key in every policy.
 *
 * <p>It grants the lowest free permit. To its methods, each permit is a key: {@code k}, {@code
 * k~1}, and so on.
 */
public final class MemorySidecar {
  private static final MemorySidecar SHARED = new MemorySidecar();

  private final MemoryTransport transport = new MemoryTransport();

  /** Creates a double in which all keys are free. */
  public MemorySidecar() {}

  /** {@return the double of all clients in this process whose url is {@code memory:}} */
  public static MemorySidecar shared() {
    return SHARED;
  }

  /**
   * Lets another owner hold a key until {@link #free} is called.
   *
   * @param key the key to hold
   * @throws HeldException if the key is not free
   */
  public void hold(String key) {
    transport.hold(key);
  }

  /**
   * Ends a {@link #hold}.
   *
   * @param key the key to free
   * @throws InvalidException if {@code hold} was not called for the key
   */
  public void free(String key) {
    transport.free(key);
  }

  /**
   * Ends the application's leases of a key with the reason {@code not_owner}, as a backend does
   * that forgets the lock.
   *
   * @param key the key to lose
   * @throws InvalidException if the application does not hold the key
   */
  public void lose(String key) {
    transport.lose(key);
  }

  /** Lets acquires, waiters and marks fail as unavailable until {@link #recover}. Leases last. */
  public void fail() {
    transport.setFailing(true);
  }

  /** Ends the effect of {@link #fail}. */
  public void recover() {
    transport.setFailing(false);
  }

  /** Loses all leases, and forgets all holds, marks and failures. Call it between tests. */
  public void reset() {
    transport.reset();
  }

  Transport transport() {
    return transport;
  }
}
