"""Distributed locks through the Pawl sidecar.

    locks = pawl.Client()
    with locks.lock("account/42", wait=5) as lease:
        write(lease.token)

`Client` blocks, and `AsyncClient` is for asyncio. `pawl.testing` has a test double. Importing this
package starts nothing and reads no settings.
"""

import sys

# Under `-X lazy_imports=all`, the first lock would import most of this package and what it uses. A
# child that another thread forks meanwhile would hang on the lock of such a module.
_lazy_imports = sys.get_lazy_imports()
sys.set_lazy_imports("normal")
try:
    from ._async_client import AsyncClient, AsyncLease, PendingLease
    from ._base import OnceResult
    from ._client import Client, Lease
    from ._errors import Held, Holder, Invalid, Lost, PawlError, Unavailable
    from ._request import Duration, LeaseOptions
finally:
    sys.set_lazy_imports(_lazy_imports)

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
