"""The campaigns of one `lead` call, which outlast outages and a missing policy."""

from ._acquire import Acquirer, logger
from ._errors import Invalid, Lost, PawlError, Unavailable
from ._io import Io
from ._lease import LeaseState
from ._request import AcquireRequest
from ._transport import Event, Granted, Refused, Waiting

# How long `lead` pauses before it campaigns again.
CAMPAIGN_DELAY = 1.0


class Campaign:
    """Remembers what a leader has learnt in its earlier terms and attempts."""

    def __init__(self, request: AcquireRequest) -> None:
        self.last_loss: Lost | None = None
        """How the last term has ended."""

        self._key = ", ".join(request.keys)
        self._has_seen_policy = False
        self._has_warned = False

    async def win(self, io: Io, acquirer: Acquirer) -> LeaseState:
        """Acquires the lease of the next term, however long that takes."""
        acquirer.on_event = self._observe
        if self.last_loss:
            self._warn(self.last_loss, self.last_loss.__cause__)
            await io.wait(None, CAMPAIGN_DELAY)

        while True:
            try:
                return await acquirer.acquire()
            except (Lost, Unavailable) as error:
                self._warn(error)
            except Invalid as error:
                if not self._is_policy_missing(error):
                    raise
                if not self._has_warned:
                    self._has_warned = True
                    self._warn(f"{error}; waiting until the policy is created")

            await io.wait(None, CAMPAIGN_DELAY)

    def _observe(self, event: Event) -> None:
        if _shows_policy(event):
            self._has_seen_policy = True
            self._has_warned = False

    def _is_policy_missing(self, error: Invalid) -> bool:
        """Returns whether the policy was deleted, or is yet to come. Otherwise it is a typo."""
        was_deleted = error.code == "unknown_policy" and self._has_seen_policy
        return was_deleted or error._has_no_policy

    def _warn(self, cause: object, work_error: BaseException | None = None) -> None:
        logger.warning("retrying leader election for %s: %s", self._key, cause, exc_info=work_error)


def _shows_policy(event: Event) -> bool:
    """Returns whether only a sidecar that knows the policy sends this event."""
    match event:
        case Waiting() | Granted():
            return True
        case Refused(PawlError(code="policy_not_ready", reason=reason)):
            return reason in ("HeldBack", "Draining")
        case Refused(PawlError(code=code)):
            return code.startswith("backend_")
        case _:
            return False
