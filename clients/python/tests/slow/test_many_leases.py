import resource
import threading

from conformance.checks import wait_until
from conformance.servers import Sidecar

import pawl

COUNT = 5000


def test_five_thousand_blocking_leases_share_one_thread():
    # Each lease is a connection, here and in the sidecar, which inherits the limit.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard_limit, 4 * COUNT), hard_limit))
    threads = threading.active_count()

    with Sidecar(lease={"ttl": "30s"}) as sidecar, pawl.Client(sidecar.start().url) as locks:
        leases = [locks.lock(f"k{number}") for number in range(COUNT)]
        assert threading.active_count() <= threads + 1

        # Only the watcher can call this.
        losses = []
        for lease in leases[::100]:
            lease.on_lost(losses.append)
        for lease in set(leases) - set(leases[::100]):
            lease.release()

        sidecar.kill()
        wait_until(lambda: len(losses) == COUNT // 100, "all losses are reported")
