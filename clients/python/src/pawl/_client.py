"""The blocking client."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError
from datetime import date
from types import TracebackType
from typing import Self, TypeVar, Unpack

from ._base import BaseClient, BaseLease, OnceResult, refuse_deferred_work
from ._errors import AlreadyDone, Held, Invalid, Lost
from ._io import BlockingIo, block_on, run_blocking
from ._lease import LeaseState
from ._request import AcquireRequest, Duration, LeaseOptions, build_request, to_seconds
from ._sync import Latch, Mutex

T = TypeVar("T")

# How long a release waits for the watcher, which does not run while the interpreter exits.
JOIN_TIMEOUT = 1.0


class Lease(BaseLease):
    """A lock that this process holds. The sidecar renews it until it is released or lost.

    Python cannot interrupt a thread, so the work has to look for a loss itself: with `check`,
    `lost`, `wait_lost` or `on_lost`. Leaving a `with` block releases the lease, and raises `Lost`
    if it was lost in the meantime.
    """

    def __init__(self, state: LeaseState) -> None:
        try:
            super().__init__(state)
            self._release_mutex = Mutex()
            self._is_release_sent = False
            self._has_ended = Latch()
            state.subscribe(self._has_ended.set)

            self._watcher = threading.Thread(target=self._watch, name="pawl-lease", daemon=True)
            self._watcher.start()
        except BaseException:
            state.stream.interrupt()
            raise

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until `lost` is true or the timeout has passed, and returns `lost`.

        Use it instead of `time.sleep`, as in `while not lease.wait_lost(1): step()`.
        """
        return self.lost or self._has_ended.wait(to_seconds("timeout", timeout)) or self.lost

    def on_lost(self, callback: Callable[[Lost], object]) -> None:
        """Calls `callback` on a new thread when the lease is lost, or now if it already is.

        It is not called when a valid lease is released.
        """

        def start_callback() -> None:
            if lost := self._state.loss():
                threading.Thread(
                    target=callback, args=[lost], name="pawl-lost", daemon=True
                ).start()

        self._state.subscribe(start_callback)

    def release(self) -> None:
        """Releases the lease. Call it when the work has ended, also after a loss.

        It takes at most about 2 s, and ends at most 0.5 s after the deadline. Another call, even a
        concurrent one, has the same result.

        A signal handler may call it. If the handler has interrupted another call of this lease, it
        reports only a loss that is already known, and the key is freed after the handler has ended.

        Raises:
            Lost: The lease was lost before this call, so the end of the work was not protected.
        """
        self._release(done=False)
        self._state.report_loss(None)

    def __enter__(self) -> Self:
        if lost := self._state.end():
            self._release(done=False)
            raise lost
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._release(done=False)
        self._state.report_loss(error)

    def _watch(self) -> None:
        while (timeout := self._state.poll()) is not None:
            block_on(self._state.stream.socket, timeout)

    def _release(self, *, done: bool) -> None:
        if self._state.is_inherited():
            return

        # A signal handler cannot wait for the release or the poll that it has interrupted.
        if self._release_mutex.is_entered():
            self._state.begin_release()
        elif self._state.is_reentered():
            self._state.begin_release()
            threading.Thread(
                target=lambda: self._release(done=done), name="pawl-release", daemon=False
            ).start()
        else:
            # A concurrent call waits for the first one, whose response may report a loss.
            self._release_mutex.run(lambda: self._send_release(done))

    def _send_release(self, done: bool) -> None:
        if self._is_release_sent:
            return

        self._state.begin_release()
        self._is_release_sent = True

        stream = self._state.stream
        try:
            self._watcher.join(run_blocking(self._state.send_release(BlockingIo(), done=done)))
        finally:
            if self._watcher.is_alive():
                stream.interrupt()
                self._watcher.join(JOIN_TIMEOUT)
            stream.close()


class Client(BaseClient):
    """Acquires locks through the sidecar, and blocks while it waits.

    One client can serve all threads, and can be forked or pickled. Locks are not re-entrant: a
    thread that acquires a key twice waits for itself.

    Every operation raises `Unavailable` or `Invalid` if the sidecar cannot serve it, and `Lost` if
    the lease ends before the work has started. If its `cancel` event is set while it waits, it
    leaves the queue and raises `concurrent.futures.CancelledError`.
    """

    def lock(
        self,
        key: str | Sequence[str],
        *,
        wait: Duration | None = None,
        shared: bool = False,
        permits: int | None = None,
        cancel: threading.Event | None = None,
        **options: Unpack[LeaseOptions],
    ) -> Lease:
        """Waits for a key, and returns its lease. Use the lease in a `with` statement.

        Args:
            key: The key, or up to 64 keys that are acquired all or none.
            wait: How long to wait. Default: without limit.
            shared: Whether other shared leases may hold the key at the same time.
            permits: How many callers may hold the key at once, from 1 to 64. Each gets its own
                `Lease.permit`. It needs a single key, and excludes `shared`.
            cancel: An event that ends the wait. It has no effect after the grant.
            **options: See `LeaseOptions`.

        Raises:
            Held: The key is still busy after `wait`.
        """
        request = build_request(
            self._policy, key, options, wait=wait, shared=shared, permits=permits
        )
        return self._acquire(request, cancel)

    def try_lock(
        self,
        key: str | Sequence[str],
        *,
        shared: bool = False,
        permits: int | None = None,
        cancel: threading.Event | None = None,
        **options: Unpack[LeaseOptions],
    ) -> Lease | None:
        """Returns the lease of a key, or `None` if somebody holds the key.

        If the holder seems to have died, it waits for up to two ttls until the key is free. The
        arguments are those of `lock`.
        """
        request = build_request(
            self._policy, key, options, skip_if_held=True, shared=shared, permits=permits
        )
        try:
            return self._acquire(request, cancel)
        except Held:
            return None

    def once(
        self,
        key: str,
        work: Callable[[Lease], T],
        *,
        occurrence: str | date | None = None,
        keep: Duration | None = None,
        wait: Duration | None = None,
        skip_if_held: bool = False,
        cancel: threading.Event | None = None,
        **options: Unpack[LeaseOptions],
    ) -> OnceResult[T]:
        """Runs `work(lease)` under the lock, unless this occurrence of the job is already done.

        The occurrence is marked as done only if the work returns while the lease is held. If the
        process dies between the work and the mark, the work runs again.

        Args:
            key: The name of the job.
            work: The job. Its exceptions are passed on.
            occurrence: The name of this run, such as a date. Leave it out if the key itself names a
                single run, as the id of a message does.
            keep: How long the run counts as done. It is required without an occurrence. Default:
                400 days.
            wait: How long to wait for another caller's run. Default: without limit. If that run
                fails, this call takes over.
            skip_if_held: Whether to raise `Held` as soon as another caller is running the job.
            cancel: An event that ends the wait.
            **options: See `LeaseOptions`.

        Raises:
            Held: Another caller is still running the job.
            Invalid: The work returned a generator, a future or an awaitable. It is not marked.
            Lost: The lease was lost before the run was marked.
            Unavailable: With the code `not_marked`, the work succeeded but may run again.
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
            lease = self._acquire(request, cancel)
        except AlreadyDone:
            return OnceResult(ran=False)

        with lease:
            value = _call(work, lease)
            lease.check()
            lease._release(done=True)
        return OnceResult(ran=True, value=value)

    def lead(
        self,
        key: str,
        work: Callable[[Lease], object],
        *,
        permits: int | None = None,
        cancel: threading.Event | None = None,
        **options: Unpack[LeaseOptions],
    ) -> None:
        """Campaigns for a key, and runs `work(lease)` in each term as the leader.

        The work must return when `lease.lost` becomes true. Only then does the next campaign begin.
        Losses and outages are logged, and never end this call. It ends when the work returns or
        raises while it still leads, and it returns when `cancel` is set outside of a term.

        With `permits`, that many callers lead at once, and each term may have another permit.
        """
        request = build_request(self._policy, key, options, permits=permits)
        acquirer = self._acquirer(BlockingIo(cancel), request)
        last_loss = None

        while not (cancel and cancel.is_set()):
            try:
                lease = Lease(run_blocking(acquirer.campaign(last_loss)))
            except CancelledError:
                return

            try:
                with lease:
                    _call(work, lease)
                return
            except Lost as lost:
                # The work may have lost another lock, which is an error like any other.
                if not lease._state.loss():
                    raise
                last_loss = lost

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _acquire(self, request: AcquireRequest, cancel: threading.Event | None) -> Lease:
        if cancel and cancel.is_set():
            raise CancelledError
        return Lease(run_blocking(self._acquirer(BlockingIo(cancel), request).acquire()))


def _call(work: Callable[[Lease], T], lease: Lease) -> T:
    """Calls the work, which must be complete when it returns."""
    value = work(lease)
    if inspect.isawaitable(value):
        if inspect.iscoroutine(value):
            value.close()
        raise Invalid("the work has returned an awaitable; use pawl.AsyncClient", "invalid_field")

    refuse_deferred_work(value)
    return value
