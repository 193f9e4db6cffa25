"""The client for asyncio."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import Awaitable, Callable, Generator, Sequence
from datetime import date
from types import TracebackType
from typing import Any, Self, TypeVar, Unpack

from ._base import BaseClient, BaseLease, OnceResult, refuse_deferred_work
from ._errors import AlreadyDone, Held, Invalid, Lost
from ._io import AsyncIo
from ._lease import LeaseState
from ._request import AcquireRequest, Duration, LeaseOptions, build_request, to_seconds

T = TypeVar("T")


class AsyncLease(BaseLease):
    """A lock that this process holds. The sidecar renews it until it is released or lost.

    A loss cancels the task that is inside the lease's `async with` block, as `asyncio.timeout`
    does, and the block then raises `Lost`. Cancellation does not stop a thread that the block has
    started. For such work, call `release` yourself when the thread has ended.
    """

    def __init__(self, state: LeaseState) -> None:
        super().__init__(state)
        self._loop = asyncio.get_running_loop()
        self._has_ended = asyncio.Event()
        self._block: _Block | None = None
        self._release_task: asyncio.Task[None] | None = None
        state.subscribe(self._schedule_end)

        # Callbacks watch the stream. A task would be cancelled by code that cancels all tasks.
        self._is_stream_finished = asyncio.Event()
        self._timer = self._loop.call_soon(self._watch)
        if state.stream.socket:
            self._loop.add_reader(state.stream.socket.fileno(), self._watch)

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until `lost` is true or the timeout has passed, and returns `lost`."""
        if not self.lost:
            await _wait_for(self._has_ended, to_seconds("timeout", timeout))
        return self.lost

    async def release(self) -> None:
        """Releases the lease. Call it when the work has ended, also after a loss.

        It takes at most about 2 s, and ends at most 0.5 s after the deadline. A cancellation takes
        effect only afterwards. Another call, even a concurrent one, has the same result.

        Raises:
            Lost: The lease was lost before this call, so the end of the work was not protected.
        """
        await self._release(done=False)
        self._state.report_loss(None)

    async def __aenter__(self) -> Self:
        if self._block:
            raise Invalid("the lease is already in use by an async with block", "invalid_field")
        if lost := self._state.end():
            await self._release(done=False)
            raise lost

        self._block = _Block()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        block, self._block = self._block, None
        if block and block.leave() and isinstance(error, asyncio.CancelledError):
            error = None

        await self._release(done=False)
        self._state.report_loss(error)

    def _watch(self) -> None:
        self._timer.cancel()
        timeout = self._state.poll()
        if timeout is None:
            self._stop_watching()
        else:
            self._timer = self._loop.call_later(timeout, self._watch)

    def _stop_watching(self) -> None:
        self._timer.cancel()
        sock = self._state.stream.socket
        # In a forked child the socket is closed, and the parent still uses the loop's selector.
        if sock and sock.fileno() >= 0 and not self._is_stream_finished.is_set():
            self._loop.remove_reader(sock.fileno())
        self._is_stream_finished.set()

    def _schedule_end(self) -> None:
        # Any thread may notice the loss, even after the loop was closed.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._signal_end)

    def _signal_end(self) -> None:
        self._has_ended.set()
        if self._block and not self._release_task and self._state.loss():
            self._block.cancel()

    async def _release(self, *, done: bool) -> None:
        if self._state.is_inherited():
            return

        # A concurrent call waits for the first one, whose response may report a loss.
        if self._release_task:
            if cancellation := await _wait_uncancelled(self._release_task):
                raise cancellation
            return

        self._state.begin_release()
        task = self._release_task = self._loop.create_task(self._send_release(done))
        cancellation = await _wait_uncancelled(task)

        # Close the stream here, because the task may have been cancelled before it started.
        self._stop_watching()
        self._state.stream.close()

        try:
            task.result()
        finally:
            if cancellation:
                raise cancellation

    async def _send_release(self, done: bool) -> None:
        timeout = await self._state.send_release(AsyncIo(), done=done)
        await _wait_for(self._is_stream_finished, timeout)


class _Block:
    """The task inside an `async with` block. It tells our cancellation from those of others."""

    def __init__(self) -> None:
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("a lease's async with block must run in a task")

        self._task = task
        self._is_cancelled = False
        self._earlier_cancellations = task.cancelling()

    def cancel(self) -> None:
        self._is_cancelled = True
        self._task.cancel()

    def leave(self) -> bool:
        """Returns whether the task was cancelled by `cancel`, and by nothing else."""
        return self._is_cancelled and self._task.uncancel() <= self._earlier_cancellations


class PendingLease:
    """The result of `AsyncClient.lock`. Use it in `async with`, or await it to get the lease."""

    def __init__(self, acquire: Callable[[], Awaitable[AsyncLease]]) -> None:
        self._acquire = acquire
        self._lease: AsyncLease | None = None

    def __await__(self) -> Generator[Any, None, AsyncLease]:
        return self._acquire().__await__()

    async def __aenter__(self) -> AsyncLease:
        # If several tasks shared this object, one could release the lease of another.
        acquire, self._acquire = self._acquire, _refuse_reuse
        self._lease = await acquire()
        return await self._lease.__aenter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._lease:
            await self._lease.__aexit__(kind, error, traceback)


class AsyncClient(BaseClient):
    """Acquires locks through the sidecar, in asyncio.

    The operations, their arguments and their errors are those of `Client`. Cancelling a task that
    waits takes it out of the queue. One client can serve several event loops.
    """

    def lock(
        self,
        key: str | Sequence[str],
        *,
        wait: Duration | None = None,
        shared: bool = False,
        permits: int | None = None,
        **options: Unpack[LeaseOptions],
    ) -> PendingLease:
        """Waits for a key, as `Client.lock` does. Use the result in `async with`, or await it."""
        request = build_request(
            self._policy, key, options, wait=wait, shared=shared, permits=permits
        )
        return PendingLease(lambda: self._acquire(request))

    async def try_lock(
        self,
        key: str | Sequence[str],
        *,
        shared: bool = False,
        permits: int | None = None,
        **options: Unpack[LeaseOptions],
    ) -> AsyncLease | None:
        """Returns the lease of a key, or `None` if somebody holds it. See `Client.try_lock`."""
        request = build_request(
            self._policy, key, options, skip_if_held=True, shared=shared, permits=permits
        )
        try:
            return await self._acquire(request)
        except Held:
            return None

    async def once(
        self,
        key: str,
        work: Callable[[AsyncLease], Awaitable[T] | T],
        *,
        occurrence: str | date | None = None,
        keep: Duration | None = None,
        wait: Duration | None = None,
        skip_if_held: bool = False,
        **options: Unpack[LeaseOptions],
    ) -> OnceResult[T]:
        """Awaits `work(lease)` unless the occurrence is done. A loss cancels the work.

        The work may also be a plain function, which blocks the event loop. See `Client.once`.
        """
        request = build_request(
            self._policy,
            key,
            options,
            wait=wait,
            skip_if_held=skip_if_held,
            is_once=True,
            occurrence=occurrence,
            keep=keep,
        )
        try:
            lease = await self._acquire(request)
        except AlreadyDone:
            return OnceResult(ran=False)

        async with lease:
            value = await _call(work, lease)
            lease.check()
            await lease._release(done=True)
        return OnceResult(ran=True, value=value)

    async def lead(
        self,
        key: str,
        work: Callable[[AsyncLease], object],
        *,
        permits: int | None = None,
        **options: Unpack[LeaseOptions],
    ) -> None:
        """Campaigns for a key, and awaits `work(lease)` in each term. A loss cancels the work.

        Cancel the task to step down. See `Client.lead`.
        """
        request = build_request(self._policy, key, options, permits=permits)
        acquirer = self._acquirer(AsyncIo(), request)
        last_loss = None

        while True:
            lease = AsyncLease(await acquirer.campaign(last_loss))
            try:
                async with lease:
                    await _call(work, lease)
                return
            except Lost as lost:
                # The work may have lost another lock, which is an error like any other.
                if not lease._state.loss():
                    raise
                last_loss = lost

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()

    async def _acquire(self, request: AcquireRequest) -> AsyncLease:
        return AsyncLease(await self._acquirer(AsyncIo(), request).acquire())


async def _call(work: Callable[[AsyncLease], Awaitable[T] | T], lease: AsyncLease) -> T:
    """Calls the work, and awaits its result if that is awaitable."""
    result = work(lease)
    value: T = await result if inspect.isawaitable(result) else result

    refuse_deferred_work(value)
    return value


def _refuse_reuse() -> Awaitable[AsyncLease]:
    raise Invalid("the result of lock() was already used; call lock() again", "invalid_field")


async def _wait_uncancelled(task: asyncio.Task[None]) -> asyncio.CancelledError | None:
    """Waits for a task even if the caller is cancelled, and returns that cancellation."""
    cancellation = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancellation = error
    return cancellation


async def _wait_for(event: asyncio.Event, timeout: float | None) -> None:
    """Waits for an event or a timeout. Before 3.12, `asyncio.wait_for` can drop a cancellation."""
    if event.is_set():
        return

    waiter = asyncio.ensure_future(event.wait())
    try:
        await asyncio.wait([waiter], timeout=timeout)
    finally:
        waiter.cancel()
