package dev.pawl.client;

import static java.util.Objects.requireNonNull;
import static java.util.Objects.requireNonNullElse;

import dev.pawl.client.AcquireRequest.Kind;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Collection;
import java.util.List;
import java.util.Optional;

/**
 * A client of the Pawl sidecar. Create one when the application starts, and use it on any thread.
 *
 * <pre>{@code
 * PawlClient pawl = PawlClient.create();
 * try (Lease lease = pawl.lock("account/42", Duration.ofSeconds(5)).interruptOnLoss()) {
 *   write(lease.token());
 * }
 * }</pre>
 *
 * <p>An interrupt ends every wait for a key. A thread that acquires a key twice logs a warning and
 * waits for itself, unless the second acquire is {@linkplain LockOptions#withReentrant re-entrant}.
 *
 * <p>Besides the errors that it names, each operation can throw:
 *
 * <ul>
 *   <li>{@link UnavailableException}, after any {@linkplain Builder#retryFor retries},
 *   <li>{@link InvalidException}, if a key, an option or a setting is wrong,
 *   <li>{@link LostException}, if the grant was already lost when it arrived.
 * </ul>
 */
@SuppressWarnings({"overloads", "FunctionalInterfaceClash"}) // See ValueWork.
public final class PawlClient implements AutoCloseable {
  private final Transport transport;
  private final Acquirer acquirer;
  private final String policy;

  private PawlClient(Transport transport, String policy, Duration retryFor) {
    this.transport = transport;
    this.acquirer = new Acquirer(transport, retryFor);
    this.policy = policy;
  }

  /**
   * Creates a client from {@code PAWL_URL}, {@code PAWL_POLICY} and {@code PAWL_TOKEN_FILE}.
   *
   * @return a client that has not connected yet
   * @throws InvalidException if a variable is invalid
   */
  public static PawlClient create() {
    return builder().build();
  }

  /** {@return a builder whose settings take precedence over the environment} */
  public static Builder builder() {
    return new Builder();
  }

  /**
   * Waits for a key without limit.
   *
   * @param key the key to lock
   * @return the lease, which the caller must close
   * @throws InterruptedException if the thread is interrupted before the grant
   */
  public Lease lock(String key) throws InterruptedException {
    return lock(key, LockOptions.defaults());
  }

  /**
   * Waits for a key for a limited time.
   *
   * @param key the key to lock
   * @param wait how long to wait
   * @return the lease, which the caller must close
   * @throws HeldException if the key is still busy after the wait
   * @throws InterruptedException if the thread is interrupted before the grant
   */
  public Lease lock(String key, Duration wait) throws InterruptedException {
    return lock(key, LockOptions.defaults().withWait(wait));
  }

  /**
   * Waits for a key.
   *
   * @param key the key to lock
   * @param options the options of the lease, and {@code wait}, {@code shared}, {@code reentrant}
   *     and {@code permits}
   * @return the lease, which the caller must close
   * @throws HeldException if the key is still busy after the wait
   * @throws InterruptedException if the thread is interrupted before the grant
   */
  public Lease lock(String key, LockOptions options) throws InterruptedException {
    return lock(List.of(key), options);
  }

  /**
   * Waits for several keys, and acquires all or none. Two such calls cannot deadlock.
   *
   * @param keys the keys to lock
   * @param options the options of the lease, and {@code wait}, {@code shared} and {@code reentrant}
   * @return one lease for all keys, which the caller must close
   * @throws HeldException if a key is still busy after the wait
   * @throws InterruptedException if the thread is interrupted before the grant
   */
  public Lease lock(Collection<String> keys, LockOptions options) throws InterruptedException {
    options.requireOnly("lock", Option.WAIT, Option.SHARED, Option.REENTRANT, Option.PERMITS);
    return acquire(keys, options, Kind.LOCK);
  }

  /**
   * Does the same as {@link #withLock(String, LockOptions, ValueWork)}, with the default options.
   *
   * @param <T> the result of the work
   * @param <E> the checked exception of the work
   * @param key the key to lock
   * @param work the work
   * @return what the work returns
   * @throws E if the work fails
   * @throws InterruptedException if the thread is interrupted by anything but a loss
   */
  public <T, E extends Exception> T withLock(String key, ValueWork<T, E> work)
      throws E, InterruptedException {
    return withLock(key, LockOptions.defaults(), work);
  }

  /**
   * Waits for a key, runs the work, and releases the key. The work runs on the current thread,
   * which a loss {@linkplain Lease#interruptOnLoss interrupts}.
   *
   * @param <T> the result of the work
   * @param <E> the checked exception of the work
   * @param key the key to lock
   * @param options the options of {@link #lock(String, LockOptions)}
   * @param work the work, which must begin and commit its own transactions
   * @return what the work returns
   * @throws E if the work fails
   * @throws InvalidException if the result shows that the work is {@linkplain ValueWork incomplete}
   * @throws HeldException if the key is still busy after the wait
   * @throws LostException if the lease was lost; its cause is the work's own exception, if any
   * @throws InterruptedException if the thread is interrupted by anything but a loss
   */
  public <T, E extends Exception> T withLock(String key, LockOptions options, ValueWork<T, E> work)
      throws E, InterruptedException {
    requireNonNull(work, "work");
    Lease lease = lock(key, options);

    T result = runOrClose(lease, work);
    lease.close();
    return result;
  }

  /**
   * Acquires a key unless somebody holds it.
   *
   * <p>It fails at once during an outage or a recovery pause, and if it is shared and a writer is
   * queued. If the holder seems to have died, it waits for up to two ttls plus the policy's lock
   * delay. A {@linkplain LockOptions#withTimeout timeout} changes these waits.
   *
   * @param key the key to lock
   * @return the lease, which the caller must close, or nothing if the key is held
   * @throws HeldException if the key is busy, although nobody may be doing the work
   * @throws InterruptedException if the thread is interrupted before the grant
   */
  public Optional<Lease> tryLock(String key) throws InterruptedException {
    return tryLock(key, LockOptions.defaults());
  }

  /**
   * Does the same as {@link #tryLock(String)}, with options.
   *
   * @param key the key to lock
   * @param options the options of the lease, and {@code timeout}, {@code shared}, {@code reentrant}
   *     and {@code permits}
   * @return the lease, which the caller must close, or nothing if the key is held
   * @throws InterruptedException if the thread is interrupted before the grant
   */
  public Optional<Lease> tryLock(String key, LockOptions options) throws InterruptedException {
    return tryLock(List.of(key), options);
  }

  /**
   * Does the same as {@link #tryLock(String)} for several keys, and acquires all or none.
   *
   * @param keys the keys to lock
   * @param options the options of the lease, and {@code timeout}, {@code shared} and {@code
   *     reentrant}
   * @return one lease for all keys, which the caller must close, or nothing if a key is held
   * @throws InterruptedException if the thread is interrupted before the grant
   */
  public Optional<Lease> tryLock(Collection<String> keys, LockOptions options)
      throws InterruptedException {
    options.requireOnly("tryLock", Option.TIMEOUT, Option.SHARED, Option.REENTRANT, Option.PERMITS);
    try {
      return Optional.of(acquire(keys, options, Kind.TRY));
    } catch (HeldException refusal) {
      if (!refusal.allowsSkip()) {
        throw refusal;
      }
      return Optional.empty();
    }
  }

  /**
   * Does the same as {@link #once(String, LockOptions, Work)}, with only an occurrence.
   *
   * @param <E> the checked exception of the work
   * @param key the name of the job
   * @param occurrence the name of the run, such as a date
   * @param work the work of the run
   * @return whether this call ran the work
   * @throws E if the work fails
   * @throws InterruptedException if the thread is interrupted by anything but a loss
   */
  public <E extends Exception> boolean once(String key, String occurrence, Work<E> work)
      throws E, InterruptedException {
    return once(key, LockOptions.defaults().withOccurrence(occurrence), work);
  }

  /**
   * Runs a job under its lock, unless this occurrence is already done. If another caller runs it,
   * this waits, and takes over if that run fails.
   *
   * <p>The work runs on the current thread, which a loss {@linkplain Lease#interruptOnLoss
   * interrupts}. The run is marked as done only if the work returns, the lease was not lost, and
   * the thread is not interrupted. If the process dies between the work and the mark, the work runs
   * again.
   *
   * @param <E> the checked exception of the work
   * @param key the name of the job
   * @param options the options of the lease, and {@code occurrence}, {@code keep}, {@code wait} and
   *     {@code skipIfHeld}
   * @param work the work of the run
   * @return whether this call ran the work
   * @throws E if the work fails
   * @throws HeldException if the key is still busy after the wait
   * @throws LostException if the lease was lost; its cause is the work's own exception, if any
   * @throws UnavailableException with the code {@code not_marked}, if the work may run again
   * @throws InterruptedException if the thread is interrupted by anything but a loss
   */
  public <E extends Exception> boolean once(String key, LockOptions options, Work<E> work)
      throws E, InterruptedException {
    requireNonNull(work, "work");
    Optional<JobRun> started = startOnce(key, options);
    if (started.isEmpty()) {
      return false;
    }

    JobRun run = started.get();
    PawlClient.<Void, E>runOrClose(
        run,
        lease -> {
          work.run(lease);
          return null;
        });

    try {
      run.share().awaitInner();
    } catch (InterruptedException _) {
      Thread.currentThread().interrupt();
    }

    // The work may have returned early because of the interrupt.
    if (Thread.currentThread().isInterrupted()) {
      run.close();
      Thread.interrupted();
      throw new InterruptedException(
          "the run of " + key + " was not marked as done, and may run again");
    }

    run.markDone();
    return true;
  }

  /**
   * Does the same as {@link #once(String, String, Work)}, and checks the result of the work.
   *
   * @param <T> the result of the work
   * @param <E> the checked exception of the work
   * @param key the name of the job
   * @param occurrence the name of the run, such as a date
   * @param work the work of the run
   * @return whether this call ran the work
   * @throws E if the work fails
   * @throws InvalidException if the result shows that the work is {@linkplain ValueWork incomplete}
   * @throws InterruptedException if the thread is interrupted by anything but a loss
   */
  public <T, E extends Exception> boolean once(String key, String occurrence, ValueWork<T, E> work)
      throws E, InterruptedException {
    return once(key, occurrence, (Work<E>) work);
  }

  /**
   * Does the same as {@link #once(String, LockOptions, Work)}, and checks the result of the work.
   *
   * @param <T> the result of the work
   * @param <E> the checked exception of the work
   * @param key the name of the job
   * @param options the options of {@code once}
   * @param work the work of the run
   * @return whether this call ran the work
   * @throws E if the work fails
   * @throws InvalidException if the result shows that the work is {@linkplain ValueWork incomplete}
   * @throws InterruptedException if the thread is interrupted by anything but a loss
   */
  public <T, E extends Exception> boolean once(
      String key, LockOptions options, ValueWork<T, E> work) throws E, InterruptedException {
    return once(key, options, (Work<E>) work);
  }

  /**
   * Starts a run as {@link #once(String, LockOptions, Work)} does, for a framework that calls one
   * method before the work and another one after it.
   *
   * @param key the name of the job
   * @param options the options of {@code once}
   * @return the run, which the caller must mark or close, or nothing if it is already done
   * @throws HeldException if the key is still busy after the wait
   * @throws InterruptedException if the thread is interrupted before the grant
   */
  public Optional<JobRun> startOnce(String key, LockOptions options) throws InterruptedException {
    options.requireOnly("once", Option.WAIT, Option.OCCURRENCE, Option.KEEP, Option.SKIP_IF_HELD);
    var request = new AcquireRequest(policyOf(options), List.of(key), options, Kind.ONCE);
    return acquirer.acquire(request).map(JobRun::new);
  }

  /**
   * Does the same as {@link #lead(String, LockOptions, Work)}, with the default options.
   *
   * @param <E> the checked exception of the work
   * @param key the name of the role
   * @param work the work of each term
   * @throws E if the work fails while it leads
   * @throws InterruptedException if the thread is interrupted
   */
  public <E extends Exception> void lead(String key, Work<E> work) throws E, InterruptedException {
    lead(key, LockOptions.defaults(), work);
  }

  /**
   * Campaigns for a key, and runs the work in each term, on a new thread that a loss interrupts.
   *
   * <p>A loss or an outage only leads to the next campaign, a second after the work has ended. So
   * does a missing policy, if this call has seen it before or the sidecar has none. If the work
   * ends while it still leads, the key is released and this method ends. To step down, interrupt
   * the calling thread: that interrupts the work, waits for it, and releases the key.
   *
   * @param <E> the checked exception of the work
   * @param key the name of the role
   * @param options the options of each term's lease, and {@code permits} and {@code renewByClient}
   * @param work the work of each term
   * @throws E if the work fails while it leads
   * @throws InterruptedException if the thread is interrupted
   */
  public <E extends Exception> void lead(String key, LockOptions options, Work<E> work)
      throws E, InterruptedException {
    requireNonNull(work, "work");
    options.requireOnly("lead", Option.PERMITS, Option.RENEW_BY_CLIENT);

    var request = new AcquireRequest(policyOf(options), List.of(key), options, Kind.LOCK);
    new Campaign(acquirer, request).run(work);
  }

  /**
   * Does the same as {@link #lead(String, Work)}, and checks the result of the work.
   *
   * @param <T> the result of the work
   * @param <E> the checked exception of the work
   * @param key the name of the role
   * @param work the work of each term
   * @throws E if the work fails while it leads
   * @throws InvalidException if the result shows that the work is {@linkplain ValueWork incomplete}
   * @throws InterruptedException if the thread is interrupted
   */
  public <T, E extends Exception> void lead(String key, ValueWork<T, E> work)
      throws E, InterruptedException {
    lead(key, (Work<E>) work);
  }

  /**
   * Does the same as {@link #lead(String, LockOptions, Work)}, and checks the result of the work.
   *
   * @param <T> the result of the work
   * @param <E> the checked exception of the work
   * @param key the name of the role
   * @param options the options of each term's lease, and {@code permits} and {@code renewByClient}
   * @param work the work of each term
   * @throws E if the work fails while it leads
   * @throws InvalidException if the result shows that the work is {@linkplain ValueWork incomplete}
   * @throws InterruptedException if the thread is interrupted
   */
  public <T, E extends Exception> void lead(String key, LockOptions options, ValueWork<T, E> work)
      throws E, InterruptedException {
    lead(key, options, (Work<E>) work);
  }

  /**
   * Does the same as {@link #holder(String, LockOptions)}, in the client's policy.
   *
   * @param key the key to inspect
   * @return the holder, or nothing if the key is not held
   * @throws UnavailableException if the request fails, or with the reason {@code recovering} if a
   *     recovery pause may hide the holder
   */
  public Optional<Holder> holder(String key) {
    return holder(key, LockOptions.defaults());
  }

  /**
   * Asks who holds a key. The result is only a hint, for example for a follower that looks for its
   * leader, because the key can move at any time. It sends one request, which times out after 10 s.
   *
   * @param key the key to inspect
   * @param options the policy of the key
   * @return the holder, or nothing if the key is not held
   * @throws UnavailableException if the request fails, or with the reason {@code recovering} if a
   *     recovery pause may hide the holder
   */
  public Optional<Holder> holder(String key, LockOptions options) {
    return transport.holder(policyOf(options), requireNonNull(key, "key"));
  }

  /**
   * Closes the idle connections, which otherwise expire after a minute. Leases are not affected,
   * and the client remains usable. The thread that reads the connections ends with the last one.
   */
  @Override
  public void close() {
    transport.closeIdleConnections();
  }

  @Override
  public String toString() {
    return "PawlClient[" + transport + ", policy=" + policy + "]";
  }

  private Lease acquire(Collection<String> keys, LockOptions options, Kind kind)
      throws InterruptedException {
    var request = new AcquireRequest(policyOf(options), List.copyOf(keys), options, kind);
    return new Lease(acquirer.acquire(request).orElseThrow());
  }

  /** Runs the work, and closes the lease if it fails. A loss then takes precedence. */
  private static <T, E extends Exception> T runOrClose(Lease lease, ValueWork<T, E> work)
      throws E, InterruptedException {
    try {
      T result = work.call(lease.interruptOnLoss());
      DeferredWork.refuse(result);
      return result;
    } catch (Throwable failure) {
      try {
        lease.close();
      } catch (LostException lost) {
        if (!(failure instanceof Error)) {
          lost.initCause(failure);
          throw lost;
        }
        failure.addSuppressed(lost);
      }
      throw failure;
    }
  }

  private String policyOf(LockOptions options) {
    return options.get(Option.POLICY).filter(name -> !name.isEmpty()).orElse(policy);
  }

  /** The settings of a client. Unlike the client, a builder is not thread-safe. */
  public static final class Builder {
    private static final String DEFAULT_URL = "http://127.0.0.1:4600";
    private static final Duration DEFAULT_RETRY_FOR = Duration.ofSeconds(10);

    private String url = "";
    private String policy = "";
    private String tokenFile = "";
    private MemorySidecar testDouble;
    private Duration retryFor;

    private Builder() {}

    /**
     * Sets the sidecar's address. The default is {@code PAWL_URL}, or else port 4600 of this host.
     *
     * @param url {@code http://HOST:PORT}, {@code unix:/PATH}, or {@code memory:} for {@link
     *     MemorySidecar#shared}
     * @return this builder
     */
    public Builder url(String url) {
      this.url = requireNonNull(url, "url");
      return this;
    }

    /**
     * Uses a test double instead of any address.
     *
     * @param sidecar the test double
     * @return this builder
     */
    public Builder sidecar(MemorySidecar sidecar) {
      this.testDouble = requireNonNull(sidecar, "sidecar");
      return this;
    }

    /**
     * Sets the policy of calls that name none. The default is {@code PAWL_POLICY}, or else the
     * sidecar's only policy.
     *
     * @param policy the name of a policy
     * @return this builder
     */
    public Builder policy(String policy) {
      this.policy = requireNonNull(policy, "policy");
      return this;
    }

    /**
     * Sets the file with the bearer token. The default is {@code PAWL_TOKEN_FILE}, or else none.
     *
     * @param tokenFile a file that is read for each request
     * @return this builder
     */
    public Builder tokenFile(Path tokenFile) {
      this.tokenFile = tokenFile.toString();
      return this;
    }

    /**
     * Sets how long an acquire is retried while the sidecar or its backend is unavailable, even if
     * its wait is shorter. It does not apply to {@code tryLock}. After the wait, a recovery pause
     * that outlasts this time is not retried, except with {@code skipIfHeld}.
     *
     * @param retryFor the time from the first failure; by default 10 s, or zero with a test double
     * @return this builder
     */
    public Builder retryFor(Duration retryFor) {
      this.retryFor = Durations.unbounded("retryFor", retryFor);
      return this;
    }

    /**
     * Reads the environment, and creates the client.
     *
     * @return a client that has not connected yet, so the sidecar need not be running
     * @throws InvalidException if the address is invalid
     */
    public PawlClient build() {
      String given = setting(url.strip(), "PAWL_URL").orElse("").strip();
      String address = given.isEmpty() ? DEFAULT_URL : given;
      String defaultPolicy = setting(policy, "PAWL_POLICY").orElse("-");

      if (testDouble != null || address.equals("memory:")) {
        Transport memory = requireNonNullElse(testDouble, MemorySidecar.shared()).transport();
        return new PawlClient(memory, defaultPolicy, requireNonNullElse(retryFor, Duration.ZERO));
      }

      var http = new HttpTransport(address, setting(tokenFile, "PAWL_TOKEN_FILE").map(Path::of));
      return new PawlClient(http, defaultPolicy, requireNonNullElse(retryFor, DEFAULT_RETRY_FOR));
    }

    private static Optional<String> setting(String argument, String variable) {
      String value = argument.isEmpty() ? System.getenv(variable) : argument;
      return Optional.ofNullable(value).filter(text -> !text.isEmpty());
    }
  }
}
