"""Stops the work under an asyncio lease, and releases its share when that has ended."""

import asyncio
import contextlib
from typing import Any

from ._async_driver import AsyncDriver, wait_uncancelled
from ._share import Share


class Block:
    """The task inside an `async with` block. It tells our cancellation from those of others."""

    def __init__(self) -> None:
        self._task = current_task()
        self._earlier_cancellations = self._task.cancelling()
        self._is_cancelled = False

    def cancel(self) -> None:
        if not self._is_cancelled:
            self._is_cancelled = True
            self._task.cancel()

    def leave(self) -> bool:
        """Returns whether the task was cancelled by `cancel`, and by nothing else."""
        return self._is_cancelled and self._task.uncancel() <= self._earlier_cancellations


class AsyncWork:
    """The block and the threads of one share."""

    def __init__(self, share: Share[AsyncDriver]) -> None:
        self.block: Block | None = None
        """The block that a loss cancels."""
        self.has_stopped_threads = False
        """Whether a release has cancelled a valid lease, because threads were still running."""

        self._share = share
        # Exists once a task has waited for the end.
        self._has_ended: asyncio.Event | None = None
        self._threads: set[asyncio.Future[Any]] = set()
        share.subscribe(self._schedule_end)

    async def wait_for_end(self, timeout: float | None) -> None:
        """Waits until a share that is still held ends, or for `timeout`."""
        self._has_ended = self._has_ended or asyncio.Event()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._has_ended.wait(), timeout)

    def add_thread(self, thread: asyncio.Future[Any]) -> None:
        """Makes a release wait for a thread."""
        self._threads.add(thread)
        thread.add_done_callback(self._threads.discard)

    async def release(self, *, done: bool = False, defer: bool = False) -> None:
        """Releases the share when its threads have ended. See `AsyncDriver.leave`."""
        driver = self._share.driver
        if self._share.state.is_inherited():
            return

        cancellation = None if driver.loop.is_closed() else await self._stop_threads()
        try:
            await driver.leave(self._share, done=done, defer=defer)
        finally:
            if cancellation:
                raise cancellation

    async def _stop_threads(self) -> asyncio.CancelledError | None:
        """Waits for the threads even if the caller is cancelled, and returns that cancellation."""
        cancellation = None
        while running := [thread for thread in self._threads if not thread.done()]:
            if not self._share.end():
                self.has_stopped_threads = True
                self._share.cancel()
            cancellation = await wait_uncancelled(running[0]) or cancellation
        return cancellation

    def _schedule_end(self) -> None:
        if self._share.is_released and not self._has_ended:
            return

        # Any thread may notice the loss, even after the loop was closed.
        with contextlib.suppress(RuntimeError):
            self._share.driver.loop.call_soon_threadsafe(self._signal_end)

    def _signal_end(self) -> None:
        if self._has_ended:
            self._has_ended.set()
        if not self.block or self._share.is_released:
            return

        if self._share.state.is_protected():
            # The task is cancelled already, but it may catch that and go on, as after a timeout.
            self._share.subscribe_to_lapse(self._schedule_end)
        elif self._share.loss():
            self.block.cancel()


def current_task() -> asyncio.Task[Any]:
    task = asyncio.current_task()
    if task is None:
        raise RuntimeError("work under a lease must run in an asyncio task")
    return task
