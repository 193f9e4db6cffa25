"""Refuses an acquire that would wait for a `pawl run`, which waits for this process."""

import re
from collections.abc import Awaitable, Callable
from urllib.parse import unquote

from ._errors import Invalid
from ._request import AcquireRequest, permit_key
from ._wire import KeyState

type Inspect = Callable[[str], Awaitable[KeyState]]


class EnclosingRuns:
    """The leases of the `pawl run` commands that have started this process."""

    def __init__(self, variable: str) -> None:
        """Parses `PAWL_HELD`, whose entries are `POLICY/KEY=TOKEN` with an escaped key."""
        self.leases: dict[str, set[tuple[str, int]]] = {}
        """The policies and tokens of each key."""

        for entry in variable.split():
            if match := re.fullmatch(r"([^/]+)/([^=]+)=(\d{1,16})", entry):
                self.leases.setdefault(unquote(match[2]), set()).add((match[1], int(match[3])))

    async def check(self, request: AcquireRequest, inspect: Inspect) -> None:
        """Raises `Invalid` if runs hold a key of the request, or all of its permits."""
        for key in request.keys:
            for permit in range(max(1, request.permits or 1)):
                if not await self._holds(permit_key(key, permit), request, inspect):
                    break
            else:
                raise Invalid(
                    f"the key {key!r} is held by the `pawl run` that started this process; remove "
                    "one of the two locks, or use the run's token from PAWL_FENCING_TOKEN",
                    "nested_lock",
                )

    async def _holds(self, key: str, request: AcquireRequest, inspect: Inspect) -> bool:
        """Asks the sidecar, because the variable can outlive its lease, as in a daemon."""
        if key not in self.leases:
            return False

        state = await inspect(key)
        return any(
            (state.policy, token) in self.leases[key] and not (request.shared and mode == "shared")
            for token, mode in state.leases
        )
