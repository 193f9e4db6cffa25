package dev.pawl.client;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.OptionalInt;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;

/**
 * One caller's part of a lease, which re-entrant acquires have in common. Only the last one that is
 * closed releases the lease (invariant: The work stops before the lock moves).
 *
 * <p>No other thread inherits a share, so each new one is inside all that are open, and never
 * waits.
 */
final class Share {
  private final Object sidecar;
  private final AcquireRequest request;
  private final LeaseState state;
  private final boolean isInner;
  private final AtomicBoolean hasWarned = new AtomicBoolean();
  private final CompletableFuture<Void> closed = new CompletableFuture<>();

  /** The shares of the lease that are not closed. It guards all writes to the fields below. */
  private final List<Share> open;

  private final List<Runnable> listeners = new ArrayList<>();
  private volatile boolean acceptsInner = true;

  /** Whether the share was closed while others were open, so that the state no longer applies. */
  private volatile boolean isDetached;

  /** The loss at that time, or null. */
  private volatile Event.Ended loss;

  /** Creates the first share of a lease. */
  Share(Object sidecar, AcquireRequest request, LeaseState state) {
    this(sidecar, request, state, new ArrayList<>(1));
  }

  private Share(Object sidecar, AcquireRequest request, LeaseState state, List<Share> open) {
    this.sidecar = sidecar;
    this.request = request;
    this.state = state;
    this.isInner = !open.isEmpty();
    this.open = open;
    open.add(this);
  }

  Object sidecar() {
    return sidecar;
  }

  AcquireRequest request() {
    return request;
  }

  LeaseState state() {
    return state;
  }

  boolean acceptsInner() {
    return acceptsInner;
  }

  boolean isFirstWarning() {
    return !hasWarned.getAndSet(true);
  }

  /** Returns an inner share, or nothing if another thread has just closed this one. */
  Optional<Share> nest(AcquireRequest inner) {
    synchronized (open) {
      return acceptsInner ? Optional.of(new Share(sidecar, inner, state, open)) : Optional.empty();
    }
  }

  long token() {
    return isInner ? state.grant().tokens().get(request.keys().getFirst()) : state.token();
  }

  Map<String, Long> tokens() {
    if (!isInner) {
      return state.grant().tokens();
    }

    var tokens = new LinkedHashMap<>(state.grant().tokens());
    tokens.keySet().retainAll(request.keys());
    return Collections.unmodifiableMap(tokens);
  }

  OptionalInt permit() {
    return isInner ? OptionalInt.empty() : state.grant().permit();
  }

  boolean isHeld() {
    return !isDetached && state.isHeld();
  }

  void check() {
    if (isDetached) {
      throw state.lostError(loss);
    }
    state.check();
  }

  Duration remaining() {
    return isDetached ? Duration.ZERO : state.remaining();
  }

  void onLost(Consumer<? super LostException> handler) {
    addListener(state.toListener(handler));
  }

  /** Like {@link #onLost}, for an interrupt, which must not wait for any handler. */
  void onLostUrgently(Runnable task) {
    addListener(() -> Threads.runInterrupt(task));
  }

  void afterClose(Runnable task) {
    var _ = closed.thenRun(task);
  }

  /** Closes the share, and calls {@code release} if it is the last. It may be repeated. */
  void close(Consumer<LeaseState> release) {
    if (leave()) {
      release.accept(state);
    } else if (loss != null) {
      throw state.lostError(loss);
    }
  }

  /** Waits until the inner shares are closed, or this one has ended. */
  void awaitInner() throws InterruptedException {
    for (var change = nextChange(); change.isPresent(); change = nextChange()) {
      Threads.await(change.get(), Durations.MAX);
    }
  }

  /** Like {@link #close}, but first waits for the inner shares, because only the last can mark. */
  void closeWithMark(Consumer<LeaseState> mark) {
    for (var change = nextChange(); change.isPresent(); change = nextChange()) {
      Threads.join(change.get());
    }

    close(mark);
    if (isDetached) {
      throw LeaseState.notMarked(Event.Ended.RELEASED.detail());
    }
  }

  /** Returns the end of an inner share or of this one, or nothing if neither is left to await. */
  private Optional<CompletableFuture<Void>> nextChange() {
    Optional<Share> inner = findInner();
    if (inner.isEmpty() || !isHeld()) {
      return Optional.empty();
    }

    var change = new CompletableFuture<Void>();
    addListener(() -> change.complete(null));
    inner.get().afterClose(() -> change.complete(null));
    afterClose(() -> change.complete(null));
    return Optional.of(change);
  }

  /** Returns another open share. From now on, only such a one can get an inner share. */
  private Optional<Share> findInner() {
    synchronized (open) {
      acceptsInner = false;
      for (Share share : open) {
        if (!share.equals(this)) {
          return Optional.of(share);
        }
      }
      return Optional.empty();
    }
  }

  /** Returns whether this share is the last one. */
  private boolean leave() {
    if (isInner || findInner().isPresent()) {
      // This finds a loss that no timer has reported yet, as the release does for the last share.
      state.isHeld();
    }

    synchronized (open) {
      acceptsInner = false;
      if (open.remove(this) && !open.isEmpty()) {
        loss = state.removeListeners(listeners);
        isDetached = true;
      }
    }
    closed.complete(null);
    return !isDetached;
  }

  private void addListener(Runnable listener) {
    synchronized (open) {
      if (!isDetached || loss != null) {
        listeners.add(listener);
        state.addListener(listener);
      }
    }
  }
}
