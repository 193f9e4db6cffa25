package dev.pawl.client;

import static java.util.Objects.requireNonNull;

import java.time.Duration;
import java.util.Map;
import java.util.OptionalInt;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;

/**
 * The ownership of one or more keys. The sidecar renews it until it is closed, and frees the keys
 * if the process dies.
 *
 * <p>A lease can be lost at any time. The client signals that a margin before anybody else can get
 * the key, through {@link #interruptOnLoss}, {@link #onLost} and {@link #check}. <strong>Work that
 * ignores the signal can overlap with the next holder, and only the {@linkplain #token fencing
 * token} stops it.</strong>
 *
 * <p>Any thread may use a lease. Close it when the work has ended, also after a loss.
 */
public sealed class Lease implements AutoCloseable permits JobRun {
  private final Share share;
  private final Queue<Interrupter> interrupters = new ConcurrentLinkedQueue<>();

  Lease(Share share) {
    this.share = share;
  }

  /**
   * Returns the fencing token. Send it with each read and write, and let the resource refuse
   * smaller ones.
   *
   * @return a number that is larger for every later grant of the key; with several keys, that of
   *     the first one
   */
  public long token() {
    return share.token();
  }

  /**
   * Returns the fencing token of each key. A permit has its own key, such as {@code gpu~1}.
   *
   * @return an unmodifiable map
   */
  public Map<String, Long> tokens() {
    return share.tokens();
  }

  /** {@return the number of the permit, from 0, if the acquire had the option {@code permits}} */
  public OptionalInt permit() {
    return share.permit();
  }

  /** {@return whether the lease is neither lost nor closed} Once it is false, it stays false. */
  public boolean isHeld() {
    return share.isHeld();
  }

  /**
   * Returns whether the current thread has acquired the lease, whether or not that is still held.
   * It is for an adapter whose locks belong to a thread.
   *
   * @return false also in another {@link java.util.concurrent.ForkJoinTask} on that thread
   */
  public boolean belongsToCurrentTask() {
    return share.belongsToCurrentTask();
  }

  /**
   * Checks that the lease is held. This reads the clock and the events that have arrived, and
   * neither waits nor sends a request.
   *
   * @throws LostException if the lease is lost or closed
   */
  public void check() {
    share.check();
  }

  /**
   * Returns the time until the deadline, which makes a good timeout. Each renewal moves it.
   *
   * @return the remaining time, or zero if the lease is lost or closed
   */
  public Duration remaining() {
    return share.remaining();
  }

  /**
   * Lets a loss interrupt the current thread, at any time until the lease is closed.
   *
   * <p>If that thread closes the lease after such an interrupt, its interrupt status is cleared,
   * because the {@link LostException} takes its place. A thread has only one status, so this also
   * clears another interrupt that came between the loss and the close. If an outer lease that
   * interrupts the thread is lost too, the close interrupts the thread again.
   *
   * @return this lease
   */
  public Lease interruptOnLoss() {
    interruptOnLossIf(() -> true);
    return this;
  }

  /**
   * Calls a handler once when the lease is lost, or at once if it already is. Closing a valid lease
   * is not a loss.
   *
   * @param handler runs on another thread and may block, but only 64 handlers run at once
   * @return this lease
   */
  public Lease onLost(Consumer<? super LostException> handler) {
    share.onLost(requireNonNull(handler, "handler"));
    return this;
  }

  /**
   * Changes the limit of the lease's whole life. It never ends the lease before its deadline.
   *
   * @param maxHold the time from the grant, within the policy's limit
   * @throws LostException if the lease is lost or closed
   * @throws UnavailableException if the change is not confirmed
   * @throws InvalidException if the policy does not allow it
   */
  public void setMaxHold(Duration maxHold) {
    Duration bounded = Durations.bounded("maxHold", maxHold);
    share.check();
    share.state().setMaxHold(bounded);
  }

  /**
   * Releases the lease. This waits for at most 2 s for the sidecar's response, and an interrupt
   * does not end it. A repeated call sends nothing, and has the same result. Of {@linkplain
   * LockOptions#withReentrant nested} leases, only the last one frees the key.
   *
   * @throws LostException if the lease was lost, so that the end of the work was not protected
   */
  @Override
  public void close() {
    finish(own -> own.close(LeaseState::release));
  }

  @Override
  public String toString() {
    return "Lease" + tokens();
  }

  final Share share() {
    return share;
  }

  final void interruptOnLossIf(BooleanSupplier condition) {
    var interrupter = new Interrupter();
    interrupters.add(interrupter);
    share.onLostUrgently(
        () -> {
          if (condition.getAsBoolean()) {
            interrupter.interrupt();
          }
        });
  }

  final void finish(Consumer<Share> close) {
    try {
      close.accept(share);
    } finally {
      interrupters.forEach(Interrupter::stop);
    }
  }
}
