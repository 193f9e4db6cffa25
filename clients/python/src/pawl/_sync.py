"""Synchronization that is safe in a signal handler.

A handler runs on the main thread, between any two of its steps. It would wait forever for a lock
that the interrupted code holds, and a re-entrant lock would show it a half-finished update.
"""

from __future__ import annotations

import _thread
import threading
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


class Busy(Exception):
    """Another thread has the mutex, and the caller cannot wait."""


class Mutex:
    """A mutex that can tell a signal handler not to wait for it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._threads: set[int] = set()

    def is_entered(self) -> bool:
        """Returns whether this thread is inside `run`, which it then must not call again."""
        return threading.get_ident() in self._threads

    def run(self, action: Callable[[], T]) -> T:
        """Calls `action` under the mutex.

        This is not a context manager, because a handler that raises inside `__enter__` or
        `__exit__` would leave the mutex locked.
        """
        thread = threading.get_ident()
        try:
            self._threads.add(thread)
            with self._lock:
                return action()
        finally:
            self._threads.discard(thread)

    def try_run(self, action: Callable[[], T]) -> T:
        """Like `run`, but raises `Busy` instead of waiting. It is not for the main thread."""
        if not self._lock.acquire(blocking=False):
            raise Busy
        try:
            return action()
        finally:
            self._lock.release()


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
