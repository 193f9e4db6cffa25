"""Synchronization that is safe in a signal handler.

A handler runs on the main thread, between any two of its steps. It would wait forever for a lock
that the interrupted code holds, and a re-entrant lock would show it a half-finished update.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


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
