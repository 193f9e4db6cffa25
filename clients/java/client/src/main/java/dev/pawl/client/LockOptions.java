package dev.pawl.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;

import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;

/**
 * The options of an operation. Instances are immutable, so each {@code with} method returns a copy.
 *
 * <pre>{@code
 * LockOptions options = LockOptions.defaults().withPolicy("payments").withWait(ofSeconds(5));
 * }</pre>
 *
 * <p>Durations are rounded up to milliseconds. A negative duration causes an {@link
 * InvalidException}, and so does an option that the operation does not have.
 */
public final class LockOptions {
  private static final LockOptions DEFAULTS = new LockOptions(Map.of());

  private final Map<Option<?>, Object> values;

  private LockOptions(Map<Option<?>, Object> values) {
    this.values = values;
  }

  /** {@return the options that leave everything to the client and the policy} */
  public static LockOptions defaults() {
    return DEFAULTS;
  }

  /**
   * Sets the policy of the key.
   *
   * @param policy the name of a policy; by default, the client's policy
   * @return the new options
   */
  public LockOptions withPolicy(String policy) {
    return with(Option.POLICY, policy);
  }

  /**
   * Sets the name that other callers see.
   *
   * @param owner up to 128 bytes; by default, the name of the pod
   * @return the new options
   */
  public LockOptions withOwner(String owner) {
    return with(Option.OWNER, owner);
  }

  /**
   * Sets how long the lease lasts if the sidecar cannot renew it.
   *
   * @param ttl the time to live; by default, that of the policy
   * @return the new options
   */
  public LockOptions withTtl(Duration ttl) {
    return withDuration(Option.TTL, ttl);
  }

  /**
   * Sets a ttl that yields to {@link #withTtl} and to the policy's {@code lease.maxTtl}. It is for
   * an adapter that does not know the policy.
   *
   * @param ttl the ttl to ask for; if the policy refuses it, the acquire is repeated with its limit
   * @return the new options
   */
  public LockOptions withPreferredTtl(Duration ttl) {
    return withDuration(Option.PREFERRED_TTL, ttl);
  }

  /**
   * Limits the whole life of the lease.
   *
   * @param maxHold the time from the grant; by default, that of the policy
   * @return the new options
   */
  public LockOptions withMaxHold(Duration maxHold) {
    return withDuration(Option.MAX_HOLD, maxHold);
  }

  /**
   * Keeps the key from others for some time, even after a release.
   *
   * @param minHold the time from the grant; by default, that of the policy
   * @return the new options
   */
  public LockOptions withMinHold(Duration minHold) {
    return withDuration(Option.MIN_HOLD, minHold);
  }

  /**
   * Sets how long before its deadline the lease is reported as lost, which is the time that the
   * work has to stop.
   *
   * @param margin at most half of the ttl; by default, a tenth of it
   * @return the new options
   */
  public LockOptions withMargin(Duration margin) {
    return withDuration(Option.MARGIN, margin);
  }

  /**
   * Limits how long {@code lock} or {@code once} waits for a busy key.
   *
   * @param wait the limit; by default, there is none
   * @return the new options
   */
  public LockOptions withWait(Duration wait) {
    return with(Option.WAIT, Durations.unbounded("wait", wait));
  }

  /**
   * Limits the whole call of {@code tryLock}. Within the limit, the try waits out an outage, a
   * queued writer and a dead holder, but never a live holder. With zero, it sends one request, and
   * waits only for its response.
   *
   * @param timeout the limit; for the default, see {@link PawlClient#tryLock(String)}
   * @return the new options
   */
  public LockOptions withTimeout(Duration timeout) {
    return withDuration(Option.TIMEOUT, timeout);
  }

  /**
   * Lets {@code lock} or {@code tryLock} hold the key beside other shared leases.
   *
   * @param shared whether the lease is shared; by default, it is exclusive
   * @return the new options
   */
  public LockOptions withShared(boolean shared) {
    return with(Option.SHARED, shared);
  }

  /**
   * Lets {@code lock} or {@code tryLock} share a lease of the key that the current thread has
   * acquired, and that is not closed. Without such a lease, it has no effect.
   *
   * <p>A thread that joins or completes a future may run unrelated tasks meanwhile. So it is an
   * {@link InvalidException} if another {@link java.util.concurrent.ForkJoinTask} on this thread
   * has the lease. Such a task needs {@link #withReentrant(Lease)}.
   *
   * <p>The new lease has the token and the loss of the outer one, whose times apply. The key is
   * free when both are closed. An exclusive lease inside a shared one is an {@link
   * InvalidException}, and so is this option together with {@code permits}.
   *
   * @param reentrant whether to share that lease; by default, the thread waits for it
   * @return the new options
   */
  public LockOptions withReentrant(boolean reentrant) {
    return with(Option.REENTRANT, reentrant);
  }

  /**
   * Does the same as {@link #withReentrant(boolean)} for a given lease, on any thread. If that
   * lease is closed or does not have the key, the acquire is an ordinary one.
   *
   * <p>The inner leases of one lease exclude each other, unless they are shared. To nest deeper,
   * pass the inner lease.
   *
   * @param outer the lease to share
   * @return the new options
   */
  public LockOptions withReentrant(Lease outer) {
    return with(Option.REENTRANT, outer);
  }

  /**
   * Lets several callers of {@code lock}, {@code tryLock} or {@code lead} hold the key at once.
   * Each gets its own {@link Lease#permit}. This needs a single key, and excludes {@code shared}.
   *
   * @param permits the number of holders, from 1 to 64
   * @return the new options
   */
  public LockOptions withPermits(int permits) {
    return with(Option.PERMITS, permits);
  }

  /**
   * Lets a thread of this JVM renew the leases of {@code lead}, instead of the sidecar. A leader
   * whose JVM is stopped, also by a long garbage collection, then loses its key after one ttl. One
   * whose work merely hangs does not. A late or failed renewal is no loss before the deadline.
   *
   * <p>A leader that wakes up may work beside its successor until its next {@link Lease#check}, so
   * the work needs {@link Lease#token}.
   *
   * @param renewByClient whether the client renews; by default, the sidecar does
   * @return the new options
   */
  public LockOptions withRenewByClient(boolean renewByClient) {
    return with(Option.RENEW_BY_CLIENT, renewByClient);
  }

  /**
   * Names the run of {@code once}. A key remembers only its last 256 occurrences, so a tenant or a
   * message belongs in the key.
   *
   * @param occurrence 1 to 128 bytes that are the same on all replicas, such as a date
   * @return the new options
   */
  public LockOptions withOccurrence(String occurrence) {
    return with(Option.OCCURRENCE, occurrence);
  }

  /**
   * Sets how long a successful run of {@code once} counts as done, if it stays among the key's last
   * 256 occurrences. By default that is a century, and after 256 such runs within 15 minutes,
   * another one is refused for a day.
   *
   * @param keep up to 400 days from the end of the run, which is required without an occurrence
   * @return the new options
   */
  public LockOptions withKeep(Duration keep) {
    return withDuration(Option.KEEP, keep);
  }

  /**
   * Lets {@code once} fail with a {@link HeldException} while another caller runs the job.
   *
   * @param skipIfHeld whether to fail; by default, {@code once} waits for that run
   * @return the new options
   */
  public LockOptions withSkipIfHeld(boolean skipIfHeld) {
    return with(Option.SKIP_IF_HELD, skipIfHeld);
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof LockOptions options && values.equals(options.values);
  }

  @Override
  public int hashCode() {
    return values.hashCode();
  }

  @Override
  public String toString() {
    return "LockOptions" + values;
  }

  <T> Optional<T> get(Option<T> option) {
    return Optional.ofNullable(option.type().cast(values.get(option)));
  }

  boolean isSet(Option<Boolean> flag) {
    return get(flag).orElse(false);
  }

  /** Refuses the options that {@code operation} would otherwise ignore. */
  void requireOnly(String operation, Option<?>... allowed) {
    for (Option<?> option : values.keySet()) {
      if (!Option.COMMON.contains(option) && !List.of(allowed).contains(option)) {
        throw InvalidException.field(
            operation + " does not support the option " + option + "; remove it");
      }
    }
  }

  private LockOptions withDuration(Option<Duration> option, Duration value) {
    return with(option, Durations.bounded(option.name(), value));
  }

  private <T> LockOptions with(Option<T> option, T value) {
    // The encoder would replace a lone surrogate, so that different names would become equal.
    if (value instanceof String text && !UTF_8.newEncoder().canEncode(text)) {
      throw InvalidException.field(option + " is not valid Unicode: " + text);
    }

    var copy = new LinkedHashMap<>(values);
    copy.put(option, requireNonNull(value, option.name()));
    return new LockOptions(copy);
  }
}
