"""The requests of a try. Only a timeout lets it retry during an outage."""

from socket import socket

from ._acquire import INITIAL_RETRY_DELAY, MAX_RETRY_DELAY, Acquirer
from ._clock import now, time_until
from ._errors import Held, Unavailable, allows_skip
from ._io import Io, Subscribe
from ._lease import LeaseState


class TryAcquirer(Acquirer):
    """Acquires the lease of a `try_lock`."""

    # The last refusal, which explains a timeout.
    _obstacle: Held | Unavailable | None = None

    async def acquire(self) -> LeaseState:
        timeout = self._request.timeout
        if not timeout:
            return await self._try(self._io)

        try:
            return await self._retry(_BoundedIo(self._io, now() + timeout))
        except _TimedOut:
            raise self._obstacle or Unavailable(
                f"the try got no response within its timeout of {timeout:g} s; the sidecar or its "
                "backend is slow",
                "timed_out",
            ) from None

    async def _retry(self, io: _BoundedIo) -> LeaseState:
        delay = INITIAL_RETRY_DELAY
        while True:
            try:
                return await self._try(io)
            except Unavailable as error:
                self._obstacle = error

            await io.wait(None, delay)
            delay = min(2 * delay, MAX_RETRY_DELAY)

    async def _try(self, io: Io) -> LeaseState:
        """First asks without a wait, because the sidecar keeps a waiter through an outage.

        It waits only if the refusal shows that the backend works, and that nobody is using the key.
        """
        request = self._request
        try:
            return await self._attempt(io, request)
        except Held as refusal:
            if not self._waits_for(refusal):
                raise
            self._obstacle = refusal

        return await self._attempt(io, request._replace(skip_if_held=True, wait=request.timeout))

    def _waits_for(self, refusal: Held) -> bool:
        request = self._request
        if allows_skip(refusal):
            return False
        if request.timeout is not None:
            return request.timeout > 0

        # A queued writer may wait for the other readers without limit.
        return not (request.shared and refusal.reason == "reserved")


class _TimedOut(Exception):
    """It is no `TimeoutError`, which the transport would take for a failure of its connection."""


class _BoundedIo:
    """Raises `_TimedOut` from any wait that reaches `give_up_at`."""

    def __init__(self, io: Io, give_up_at: float) -> None:
        self._io = io
        self._give_up_at = give_up_at

    async def wait(self, sock: socket | None, timeout: float, *, writable: bool = False) -> bool:
        left = time_until(self._give_up_at)
        is_ready = await self._io.wait(sock, min(timeout, left), writable=writable)
        if not is_ready and left <= timeout:
            raise _TimedOut
        return is_ready

    async def wait_for_call(self, subscribe: Subscribe, timeout: float) -> None:
        await self._io.wait_for_call(subscribe, min(timeout, time_until(self._give_up_at)))
        if now() >= self._give_up_at:
            raise _TimedOut
