"""Renews the lease of a leader with `renew_by_client`.

The sidecar counts a renewal when it arrives, but holds back the response while its backend fails.
So each one is abandoned when the next is due, and only the stream says how long the lease lasts.

Renewals continue after a loss, so that the key stays locked while the work stops.
"""

import _thread
import asyncio

from ._acquire import logger
from ._clock import now, time_until
from ._io import AsyncIo, BlockingIo, Io, run_blocking
from ._lease import LeaseState
from ._sync import Latch

RENEWALS_PER_TTL = 5


class _Renewer:
    def __init__(self, state: LeaseState) -> None:
        self._state = state
        self._interval = state.ttl / RENEWALS_PER_TTL
        # A grant may arrive with only half of its ttl left.
        self._due_at = now() + state.time_until_deadline() - state.ttl + self._interval

    async def _renew(self, io: Io) -> None:
        self._due_at = now() + self._interval
        try:
            await self._state.send_renewal(io, self._due_at)
        except Exception as error:
            logger.debug("a renewal of %s has failed: %s", ", ".join(self._state.keys), error)


class ThreadRenewer(_Renewer):
    """Renews on a thread of its own, because a slow response must not delay the loss signal.

    Under gevent or eventlet that thread is green, and stops if the work blocks the others.
    """

    def __init__(self, state: LeaseState) -> None:
        super().__init__(state)
        self._stopped = Latch()

    def start(self) -> None:
        """Starts the thread, or raises `RuntimeError`."""
        # `Thread.start` would wait for the thread, and does not survive a signal that raises.
        _thread.start_new_thread(self._run, ())

    def stop(self) -> None:
        """Lets the thread end, without waiting for a renewal in flight. It may be repeated."""
        self._stopped.set()

    def _run(self) -> None:
        state = self._state
        while not self._stopped.wait(time_until(self._due_at)):
            # A green thread goes on in a forked child.
            if state.is_inherited() or state.stream.is_finished:
                return
            run_blocking(self._renew(BlockingIo()))


class LoopRenewer(_Renewer):
    """Renews by a timer of the running event loop.

    Each renewal has its own task, so code that cancels all tasks does not end the renewals.
    """

    def __init__(self, state: LeaseState) -> None:
        super().__init__(state)
        self._task: asyncio.Task[None] | None = None
        self._schedule()

    def stop(self) -> None:
        """Cancels the timer, and a renewal in flight. It may be repeated."""
        self._timer.cancel()
        if self._task:
            self._task.cancel()

    def _schedule(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(time_until(self._due_at), self._run)

    def _run(self) -> None:
        # An eager task sends its request before the work can block the loop again.
        loop = asyncio.get_running_loop()
        self._task = asyncio.Task(self._renew(AsyncIo()), loop=loop, eager_start=True)
        self._schedule()
