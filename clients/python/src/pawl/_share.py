"""One caller's part of a lease, which re-entrant acquires have in common.

The shares of a lease form a tree. A share leaves it when it is released and has no inner ones, and
the keys are free when the root has left (invariant: The work stops before the lock moves).

A signal handler or a finalizer may release a share, so there is no mutex. Instead, each step can be
repeated, and whoever changes the tree publishes that before looking at the others.
"""

import math
from collections.abc import Callable, Hashable
from typing import Any

from ._caller import Caller
from ._clock import now, time_until
from ._errors import Held, Lost
from ._io import Io
from ._lease import CANCELLED, RELEASED, LeaseState
from ._request import AcquireRequest
from ._sync import Listeners, call_each
from ._transport import Ended
from ._turns import Turn, TurnQueue


class Share[Driver]:
    """Reports the lease's state until it is released, and from then on how it has ended."""

    def __init__(
        self,
        sidecar: Hashable,
        state: LeaseState,
        driver: Driver,
        request: AcquireRequest,
        outer: Share[Driver] | None = None,
    ) -> None:
        self.sidecar = sidecar
        self.state = state
        self.driver = driver
        self.request = request
        self.keys = request.keys if outer else state.keys
        self.permit = None if outer else state.permit
        self.caller: Caller
        """Who has entered the block of the share, or until then who has acquired it."""
        self.is_open = True
        """Whether an acquire may still nest inside this share."""
        self.is_released = False
        self.has_warned = False

        self._outer = outer
        self._turn = Turn(request.shared)
        self._inner = TurnQueue()
        self._wake: Callable[[], None] | None = None
        self._listeners: Listeners = {}
        # A cancellation of only this share, or the loss at the time of its release.
        self._loss: Ended | None = None
        self._is_last = False
        # Is set on the root, once a share knows that it is the last one.
        self._has_last = False

    def nest(self, request: AcquireRequest) -> Share[Driver]:
        """Returns an inner share, which has yet to `take_turn`."""
        return Share(self.sidecar, self.state, self.driver, request, self)

    def blocks(self, request: AcquireRequest, outer: Share[Any] | None) -> bool:
        """Returns whether a request waits for this share, inside `outer` or at the sidecar."""
        share: Share[Driver] | None = self
        while share and share is not outer:
            if share._outer is outer:
                return not (share.request.shared and request.shared)
            share = share._outer
        return False

    async def take_turn(self, io: Io) -> bool:
        """Waits for earlier inner shares. Returns false if the outer one has ended meanwhile.

        Unless it returns true, the caller must release this share.
        """
        outer = self._outer
        if outer is None:
            return True

        outer._inner.add(self._turn)
        if not outer.is_open:
            return False

        if not await self._wait_until(io, lambda: self._turn.is_granted, self.request.wait or 0):
            # A reader that finds readers at the front is only behind a writer that waits for them.
            is_behind_writer = self.request.shared and outer._inner.has_reader_first()
            keys = ", ".join(self.keys)
            raise Held(
                f"the key {keys} is busy with another call inside the same outer lease",
                "reserved" if is_behind_writer else "held",
            )
        return True

    async def await_inner(self, io: Io) -> None:
        """Closes the root, and waits until it is the last share. Raises `Lost` if it ends."""
        await self._wait_until(io, self._close, math.inf)

    def leave(self) -> bool:
        """Releases the share, and returns whether the caller has to release the lease."""
        if not self.is_released:
            if not self._close():
                self.state.end()
                self._loss = self._loss or self.state.known_loss()
            self.is_released = True

        # The state notifies the listeners of a root that has ended last.
        if self._outer or not self._is_last:
            self._notify()
            self._prune()
        return self._is_last

    def cancel(self) -> None:
        """Tells the work to stop. The work of an outer share goes on."""
        if self.end():
            return

        if self._outer:
            self._loss = CANCELLED
            self._notify()
        else:
            self.state.cancel()

    def loss(self) -> Lost | None:
        """Returns the loss that is known so far. A release of a valid lease is not a loss."""
        if self._loss:
            return self.state.error(self._loss)
        return self.state.loss() if self._is_last or not self.is_released else None

    def end(self) -> Lost | None:
        """Returns why the share is not held at this instant, or `None` if it is."""
        if not (self.is_released or self._loss):
            return self.state.end()
        return self.loss() or self.state.error(RELEASED)

    def subscribe(self, listener: Callable[[], None]) -> None:
        """Calls `listener` when the share ends. It must not block, and may be called twice."""
        self._listeners[listener] = None
        self.state.subscribe(listener)
        if self.is_released or self._loss:
            self._notify()

    def subscribe_to_lapse(self, listener: Callable[[], None]) -> None:
        """Like `subscribe`, but ignores a cancellation that has already happened."""
        self._listeners[listener] = None
        self.state.subscribe_to_lapse(listener)

    def report_loss(self, work_error: BaseException | None) -> None:
        """Raises `Lost` from the work's own error, if the share was lost before the work ended."""
        lost = self.loss()
        if not lost:
            return

        if isinstance(work_error, Lost) and work_error.keys == lost.keys:
            # The work has reported the loss, but the release may have found its cause since.
            if work_error.reason == lost.reason:
                work_error.args = lost.args
            return

        # An interrupt, an exit or a cancellation must reach its handler unchanged.
        if work_error is None or isinstance(work_error, Exception):
            raise lost from work_error

    def _close(self) -> bool:
        """Keeps new acquires out, and returns whether this is a root without inner shares."""
        self.is_open = False
        if not (self._outer or self._inner or self.is_released):
            self._is_last = self._has_last = True
        return self._is_last

    def _prune(self) -> None:
        """Removes a released share from the tree, with the outer ones that only it has kept."""
        share = self
        while share.is_released and not share._inner:
            outer = share._outer
            if outer is None:
                self._is_last = self._is_last or not share._has_last
                share._has_last = True
                return

            outer._inner.remove(share._turn)
            if not outer._inner and (wake := outer._wake):
                wake()
            share = outer

    async def _wait_until(self, io: Io, condition: Callable[[], bool], timeout: float) -> bool:
        """Returns whether `condition` became true in time. Raises `Lost` if the share ends."""

        def subscribe(wake: Callable[[], None]) -> None:
            self._wake = self._turn.on_grant = wake
            self.subscribe(wake)
            if condition():
                wake()

        give_up_at = now() + timeout
        while True:
            is_true = condition()
            if lost := self.end():
                raise lost
            if is_true or now() >= give_up_at:
                self._wake = self._turn.on_grant = None
                return is_true
            await io.wait_for_call(subscribe, time_until(give_up_at))

    def _notify(self) -> None:
        # A leader's lease may serve any number of shares, and must not collect their listeners.
        for listener in list(self._listeners):
            self.state.unsubscribe(listener)
        call_each(self._listeners)
