"""Runs the work of `once` and `lead` in a task of its own, and finds out if it was cancelled."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable
from typing import Any, TypeVar

T = TypeVar("T")


async def run_in_task(work: Awaitable[T]) -> T:
    """Awaits the work. Raises `CancelledError` if it has caught the cancellation of its task."""
    task: asyncio.Future[T]
    if sys.version_info < (3, 13) and asyncio.iscoroutine(work):
        task = _CountingTask(work)
    else:
        task = asyncio.ensure_future(work)

    value = await task
    if isinstance(task, asyncio.Task) and task.cancelling():
        raise asyncio.CancelledError
    return value


class _CountingTask(asyncio.Task[Any]):
    """A task whose `cancelling` is right before Python 3.13.

    There, a `TaskGroup` that fails while it waits for its tasks cancels its parent, and never takes
    that back. If this class does not recognize such a group, a run is merely not marked.
    """

    def cancel(self, msg: Any = None) -> bool:
        is_requested = super().cancel(msg)

        caller = sys._getframe(1)
        if is_requested and caller.f_globals.get("__name__") == "asyncio.taskgroups":
            if getattr(caller.f_locals.get("self"), "_exiting", False):
                self.uncancel()
        return is_requested
