package dev.pawl.client;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.OptionalInt;
import java.util.SequencedSet;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;

/**
 * One caller's part of a lease, which re-entrant acquires have in common.
 *
 * <p>The shares of a lease form a tree. A share leaves it when it is closed and has no inner ones,
 * and the keys are free when the root has left (invariant: The work stops before the lock moves).
 */
final class Share {
  private final Object sidecar;
  private final AcquireRequest request;
  private final LeaseState state;

  /** The share that this one is inside, or null. */
  private final Share outer;

  private final AtomicBoolean hasWarned = new AtomicBoolean();
  private final CompletableFuture<Void> closed = new CompletableFuture<>();
  private final CompletableFuture<Void> turn = new CompletableFuture<>();
  private final CompletableFuture<Void> left = new CompletableFuture<>();

  /** The task that has acquired the share, or that runs a leader's work. */
  private volatile Task task;

  /** All shares of the lease have this monitor. It guards all writes to the fields below. */
  private final Object tree;

  private final Set<Share> inner = new HashSet<>();

  /** The inner shares that have no turn yet, in the order of their arrival. */
  private final SequencedSet<Share> waiting = new LinkedHashSet<>();

  /** Whether the inner shares that have their turn are shared ones. */
  private boolean hasReaders;

  private boolean isClosed;
  private final List<Runnable> listeners = new ArrayList<>();
  private volatile boolean acceptsInner = true;

  /** Whether the share was closed while others were open, so that the state no longer applies. */
  private volatile boolean isDetached;

  /** The loss at that time, or null. */
  private volatile Event.Ended loss;

  /** Creates the first share of a lease. */
  Share(Object sidecar, AcquireRequest request, LeaseState state) {
    this(sidecar, request, state, null);
  }

  private Share(Object sidecar, AcquireRequest request, LeaseState state, Share outer) {
    this.sidecar = sidecar;
    this.request = request;
    this.state = state;
    this.outer = outer;
    this.tree = outer == null ? new Object() : outer.tree;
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

  void assignToCurrentTask() {
    task = Task.current();
  }

  boolean belongsToCurrentTask() {
    return Task.current().equals(task);
  }

  boolean isFirstWarning() {
    return !hasWarned.getAndSet(true);
  }

  /** Returns whether this share is open, and its lease has a key of the request. */
  boolean overlaps(Object otherSidecar, AcquireRequest other) {
    return acceptsInner
        && sidecar.equals(otherSidecar)
        && request.policy().equals(other.policy())
        && other.keys().stream().anyMatch(state.grant().tokens()::containsKey);
  }

  /** Returns whether a request waits for this share, inside another one or else at the sidecar. */
  boolean blocks(AcquireRequest other, Optional<Share> inside) {
    for (Share share = this; share != null; share = share.outer) {
      if (inside.equals(Optional.ofNullable(share.outer))) {
        return !(share.request.isShared() && other.isShared());
      }
    }
    return false;
  }

  /** Queues an inner share, or returns nothing if another thread has just closed this one. */
  Optional<Share> nest(AcquireRequest other) {
    synchronized (tree) {
      if (!acceptsInner) {
        return Optional.empty();
      }

      var share = new Share(sidecar, other, state, this);
      inner.add(share);
      waiting.add(share);
      admit();
      return Optional.of(share);
    }
  }

  /** Waits until no earlier inner share conflicts with this one. If that fails, it closes it. */
  void awaitTurn() throws InterruptedException {
    try {
      if (!turn.isDone()) {
        var change = turn.copy();
        addListener(() -> change.complete(null));
        Threads.await(change, request.waitLimit().orElseThrow());
      }

      check();
      checkTurn();
    } catch (Throwable failure) {
      try {
        close(LeaseState::release);
      } catch (LostException lost) {
        failure.addSuppressed(lost);
      }
      throw failure;
    }
  }

  long token() {
    return isInner() ? state.grant().tokens().get(request.keys().getFirst()) : state.token();
  }

  Map<String, Long> tokens() {
    if (!isInner()) {
      return state.grant().tokens();
    }

    var tokens = new LinkedHashMap<>(state.grant().tokens());
    tokens.keySet().retainAll(request.keys());
    return Collections.unmodifiableMap(tokens);
  }

  OptionalInt permit() {
    return isInner() ? OptionalInt.empty() : state.grant().permit();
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
    Optional<Share> next = findInner();
    if (next.isEmpty() || !isHeld()) {
      return Optional.empty();
    }

    var change = next.get().left.copy();
    addListener(() -> change.complete(null));
    afterClose(() -> change.complete(null));
    return Optional.of(change);
  }

  /** Returns any inner share, and admits no more. */
  private Optional<Share> findInner() {
    synchronized (tree) {
      acceptsInner = false;
      return inner.isEmpty() ? Optional.empty() : Optional.of(inner.iterator().next());
    }
  }

  private boolean isInner() {
    return outer != null;
  }

  private void checkTurn() {
    synchronized (tree) {
      if (!turn.isDone()) {
        // A reader that finds readers at the front is only behind a writer that waits for them.
        throw new HeldException(
            "the key "
                + request.describeKeys()
                + " is busy with another call inside the same outer lease",
            request.isShared() && outer.hasReaders ? "reserved" : "held",
            null);
      }
    }
  }

  /** Returns whether this share is the last one. */
  private boolean leave() {
    if (isInner() || findInner().isPresent()) {
      // This finds a loss that no timer has reported yet, as the release does for the last share.
      state.isHeld();
    }

    synchronized (tree) {
      acceptsInner = false;
      if (!isClosed) {
        isClosed = true;
        if (!prune()) {
          loss = state.removeListeners(listeners);
          isDetached = true;
        }
      }
    }
    closed.complete(null);
    return !isDetached;
  }

  /** Leaves the tree, with the outer shares that only it has kept. Returns whether it was last. */
  private boolean prune() {
    for (Share share = this; share.isClosed && share.inner.isEmpty(); share = share.outer) {
      if (!share.isInner()) {
        return true;
      }

      share.outer.inner.remove(share);
      share.outer.waiting.remove(share);
      share.outer.admit();
      share.left.complete(null);
    }
    return false;
  }

  /** Gives the turn to the first inner share, or to all shared ones at the front. */
  private void admit() {
    while (!waiting.isEmpty()) {
      boolean isShared = waiting.getFirst().request.isShared();
      boolean isBusy = inner.size() > waiting.size();
      if (isBusy && !(hasReaders && isShared)) {
        return;
      }

      hasReaders = isShared;
      waiting.removeFirst().turn.complete(null);
    }
  }

  private void addListener(Runnable listener) {
    synchronized (tree) {
      if (!isDetached || loss != null) {
        listeners.add(listener);
        state.addListener(listener);
      }
    }
  }
}
