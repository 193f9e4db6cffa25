"""Tells whether the current code runs for the caller that has a lease.

A context variable cannot prove that. A worker inherits the context in which it was started, and a
queue may start one caller's job in the context of another.
"""

import asyncio
import weakref
from typing import Any

from ._sync import current_thread


class Caller:
    """The current task, or outside of a task the current thread."""

    def __init__(self) -> None:
        self._thread = current_thread()
        # A task would keep its lease reachable.
        task = _current_task()
        self._task = weakref.ref(task) if task else None

    def is_running_this(self) -> bool:
        """Returns whether the current code is the caller's own, or that of a task it awaits."""
        if self._task is None:
            return self._thread == current_thread()

        caller, task = self._task(), _current_task()
        return task is not None and (task is caller or _is_awaited_by(caller))


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:
        # This thread has no event loop.
        return None


def _is_awaited_by(caller: asyncio.Task[Any] | None) -> bool:
    graphs = [asyncio.capture_call_graph(limit=0)]
    while graphs:
        if graph := graphs.pop():
            if graph.future is caller:
                return True
            graphs += graph.awaited_by
    return False
