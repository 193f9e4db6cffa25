"""Distributed locks through the Pawl sidecar.

    locks = pawl.Client()
    with locks.lock("account/42", wait=5) as lease:
        write(lease.token)

`Client` blocks, and `AsyncClient` is for asyncio. `pawl.testing` has a test double. Importing this
package starts nothing and reads no settings.
"""

from ._async_client import AsyncClient, AsyncLease, PendingLease
from ._base import OnceResult
from ._client import Client, Lease
from ._errors import Held, Holder, Invalid, Lost, PawlError, Unavailable
from ._request import Duration, LeaseOptions

__all__ = [
    "AsyncClient",
    "AsyncLease",
    "Client",
    "Duration",
    "Held",
    "Holder",
    "Invalid",
    "Lease",
    "LeaseOptions",
    "Lost",
    "OnceResult",
    "PawlError",
    "PendingLease",
    "Unavailable",
]
