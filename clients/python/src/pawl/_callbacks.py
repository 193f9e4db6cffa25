"""Runs the callbacks of `on_lost` on a bounded number of threads, which end when none is left.

The watcher and signal handlers submit callbacks, so this takes no lock and never waits.
"""

from __future__ import annotations

import threading
import weakref
from collections import deque
from collections.abc import Callable, Hashable

from ._sync import call_each, current_scope, start_soon

# Threads that submit at the same instant can each exceed this by one.
MAX_THREADS = 64


def submit(callback: Callable[[], object]) -> None:
    """Calls `callback` on another thread. It is delayed only while `MAX_THREADS` others run."""
    pool = _pools.setdefault(current_scope(), _CallbackPool())
    pool.pending.append(callback)
    pool.grow()


class _CallbackPool:
    def __init__(self) -> None:
        self.pending: deque[Callable[[], object]] = deque()
        # The references are weak, so that a thread that fails to start does not count for ever.
        self._threads: weakref.WeakSet[threading.Thread] = weakref.WeakSet()

    def grow(self) -> None:
        if self.pending and len(self._threads) < MAX_THREADS:
            thread = threading.Thread(target=self._run, name="pawl-lost", daemon=True)
            self._threads.add(thread)
            start_soon(thread)

    def _run(self) -> None:
        try:
            call_each(self.pending)
        finally:
            # A callback may have raised, or may have been submitted while this thread counted.
            self._threads.discard(threading.current_thread())
            self.grow()


_pools: dict[Hashable, _CallbackPool] = {}
