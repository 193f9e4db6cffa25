"""The one thread of a process that reads the streams of blocking leases.

It finds new leases at its next sweep, so a lease wakes it only if the last sweep found none. A
lease can do without it meanwhile, because `check` reads the stream itself.

It must never wait for another thread, because that would delay the signals of all leases. That
includes the GIL: if another thread computes, each system call can cost 5 ms.
"""

from __future__ import annotations

import functools
import math
import queue
import selectors
import threading
from collections.abc import Callable

from ._acquire import logger
from ._clock import now, time_until
from ._lease import LeaseState
from ._sync import Busy, Mutex, current_scope

# The longest time for which the stream of a new lease is not watched.
SWEEP_INTERVAL = 0.04
# When a lease is polled again that another thread was using.
BUSY_RETRY_DELAY = 0.005


class Watch:
    """Polls one lease whenever its stream is readable or its loss signal is due."""

    def __init__(self, state: LeaseState) -> None:
        self.due_at = 0.0
        self.on_sweep: Callable[[], None] = lambda: None
        """Is called on the watcher's thread in each sweep. It must not block."""

        self._state = state
        self._watcher: _Watcher | None = None
        # Once `stop` has had this mutex, the watcher does not touch the socket again.
        self._mutex = Mutex()
        self._is_stopped = False
        self._descriptor: int | None = None

    def start(self) -> None:
        self._watcher = _Watcher.current()
        self._watcher.add(self)

        # The signal before the deadline cannot wait for the next sweep.
        if (delay := self._state.time_until_signal()) < SWEEP_INTERVAL:
            timer = threading.Timer(delay, self._state.poll)
            timer.daemon = True
            timer.start()

    def stop(self) -> None:
        """Ends the watch, which must happen before the stream is closed. It may be repeated."""
        self._is_stopped = True
        self._mutex.run(self._unregister)

        if self._watcher:
            self._watcher.watches.discard(self)

    @property
    def is_registered(self) -> bool:
        return self._descriptor is not None

    def poll(self, quiet_at: float | None = None) -> None:
        # A signal handler may block for any time while the code that it interrupted has a mutex.
        try:
            self._mutex.try_run(lambda: self._poll(quiet_at))
        except Busy:
            self.due_at = now() + BUSY_RETRY_DELAY

    def _poll(self, quiet_at: float | None) -> None:
        try:
            timeout = None if self._is_stopped else self._state.try_poll(quiet_at)
        except Busy:
            # The socket may stay readable until the other thread goes on.
            self._unregister()
            raise

        if timeout is None:
            self.due_at = math.inf
            self._unregister()
        else:
            self.due_at = now() + timeout
            self._register()

    def _register(self) -> None:
        sock = self._state.stream.socket
        if self._watcher and sock and self._descriptor is None:
            self._watcher.selector.register(sock.fileno(), selectors.EVENT_READ, self)
            self._descriptor = sock.fileno()

    def _unregister(self) -> None:
        # A forked child shares the selector with its parent.
        if self._watcher and self._descriptor is not None and not self._state.is_inherited():
            descriptor, self._descriptor = self._descriptor, None
            self._watcher.selector.unregister(descriptor)


class _Watcher:
    """The thread and its selector. It has no mutex, which a signal handler could wait for."""

    def __init__(self) -> None:
        self.watches: set[Watch] = set()
        self.selector = selectors.DefaultSelector()
        self._scope = current_scope()
        self._is_idle = False
        self._wake_ups: queue.SimpleQueue[None] = queue.SimpleQueue()

    @staticmethod
    def current() -> _Watcher:
        if watcher := _watchers.get(current_scope()):
            return watcher

        # Starting comes first, so that an exception cannot leave a watcher without a thread.
        watcher = _Watcher()
        threading.Thread(target=watcher._run, name="pawl-watcher", daemon=True).start()
        return _watchers.setdefault(watcher._scope, watcher)

    def add(self, watch: Watch) -> None:
        self.watches.add(watch)
        if self._is_idle:
            self._wake_ups.put(None)

    def _run(self) -> None:
        # This tells a finalizer that releases a lease on this thread not to wait.
        Mutex().run(self._serve)

    def _serve(self) -> None:
        # Of several watchers that were started at once, only one goes on. A green thread would
        # also go on in a forked child.
        while _watchers.setdefault(self._scope, self) is self and self._scope == current_scope():
            self._serve_streams(until=self._sweep())

    def _sweep(self) -> float:
        """Polls the leases that are new or due, and returns the time of the next sweep."""
        self._is_idle = not self.watches
        if self._is_idle and not self.watches:
            self._wake_ups.get()
            self._is_idle = False
            return now() + SWEEP_INTERVAL
        self._is_idle = False

        started_at = now()
        watches = self.watches.copy()
        if due := {watch for watch in watches if watch.due_at <= started_at}:
            self._poll_due(due, started_at)

        next_sweep_at = started_at + SWEEP_INTERVAL
        for watch in watches:
            _call(watch.on_sweep)
            next_sweep_at = min(next_sweep_at, watch.due_at)
        return next_sweep_at

    def _poll_due(self, due: set[Watch], started_at: float) -> None:
        """One system call finds all leases without a renewal, and their signals come first."""
        readable = {key.data for key, _ in self.selector.select(0)}
        quiet = {watch for watch in due if watch.is_registered} - readable

        for watch in quiet:
            _call(functools.partial(watch.poll, quiet_at=started_at))
        for watch in due - quiet:
            _call(watch.poll)

    def _serve_streams(self, until: float) -> None:
        while True:
            for key, _ in self.selector.select(time_until(until)):
                _call(key.data.poll)
                until = min(until, key.data.due_at)
                if now() >= until:
                    break
            if now() >= until:
                return


def _call(action: Callable[[], None]) -> None:
    """Keeps an error of one lease, such as a thread that cannot start, from the others."""
    try:
        action()
    except Exception:
        logger.exception("cannot watch a lease")


_watchers: dict[tuple[int, int | None], _Watcher] = {}
