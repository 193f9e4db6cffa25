"""Synchronization that is safe in a signal handler and in a finalizer.

A handler runs on the main thread, between any two of its steps. It would wait forever for a lock
that the interrupted code holds, and a re-entrant lock would show it a half-finished update. The
garbage collector runs finalizers in the same way, but on any thread.
"""

from __future__ import annotations

import _thread
import contextlib
import inspect
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from typing import TypeVar

T = TypeVar("T")


class Busy(Exception):
    """Another thread has the mutex, and the caller cannot wait."""


class Mutex:
    """A mutex that can tell a signal handler or a finalizer not to wait for it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def is_entered(self) -> bool:
        """Returns whether this thread has or awaits the mutex, and so must not take it again."""
        return self in _entered.get(_current_thread(), ())

    def run(self, action: Callable[[], T]) -> T:
        """Calls `action` under the mutex.

        This is not a context manager, because a handler that raises inside `__enter__` or
        `__exit__` would leave the mutex locked.
        """
        thread = _current_thread()
        outer = _entered.get(thread, ())
        try:
            _entered[thread] = (*outer, self)
            with self._lock:
                return action()
        finally:
            # A call of a function could run a handler before the entry is restored.
            if outer:
                _entered[thread] = outer
            else:
                _entered.pop(thread, None)

    def try_run(self, action: Callable[[], T]) -> T:
        """Like `run`, but raises `Busy` instead of waiting. It is not for the main thread."""
        with self.hold(may_wait=False):
            return action()

    @contextlib.contextmanager
    def hold(self, *, may_wait: bool = True) -> Iterator[None]:
        """Like `run`, for code that need not survive a signal handler that raises."""
        thread = _current_thread()
        outer = _entered.get(thread, ())
        try:
            _entered[thread] = (*outer, self)
            if not self._lock.acquire(blocking=may_wait):
                raise Busy
            try:
                yield
            finally:
                self._lock.release()
        finally:
            if outer:
                _entered[thread] = outer
            else:
                _entered.pop(thread, None)


def is_inside_mutex() -> bool:
    """Returns whether this thread has any mutex, so that others may be waiting for it."""
    return _current_thread() in _entered


def _current_thread() -> tuple[int, int]:
    """A forked child reuses the ids of its parent's threads."""
    return os.getpid(), threading.get_ident()


# The mutexes that each thread has or awaits.
_entered: dict[tuple[int, int], tuple[Mutex, ...]] = {}


class Latch:
    """An event that is set once. Unlike `threading.Event.set`, setting it takes no lock."""

    def __init__(self) -> None:
        self._gate = threading.Lock()
        self._gate.acquire()

    def set(self) -> None:
        self._gate.release()

    def wait(self, timeout: float | None) -> bool:
        """Returns whether the latch was set within `timeout` seconds."""
        is_set = self._gate.acquire(timeout=-1 if timeout is None else timeout)
        if is_set:
            self._gate.release()
        return is_set


def start_soon(thread: threading.Thread) -> None:
    """Starts a thread without waiting for it, and without giving up the GIL.

    `Thread.start` waits until the thread runs, which takes 15 ms if another thread computes.
    """
    _thread.start_new_thread(thread.start, ())


def call_each(listeners: deque[Callable[[], T]]) -> None:
    """Several threads may get here, but each listener is taken by only one."""
    while listeners:
        try:
            listener = listeners.popleft()
        except IndexError:
            return
        listener()


def current_scope() -> tuple[int, int | None]:
    """Returns the process, and with green threads the native thread, that a shared thread serves.

    A fork in C runs no hook that could reset its state. A green thread runs only while the native
    thread that started it waits, which a worker of gevent's thread pool may never do again.
    """
    is_green = not inspect.isbuiltin(threading.get_ident)
    return os.getpid(), threading.get_native_id() if is_green else None
