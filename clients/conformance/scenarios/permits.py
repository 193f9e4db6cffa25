"""The option `permits`: at most N holders, each with its own number and key."""

import time
from concurrent.futures import ThreadPoolExecutor

from ..checks import require, require_equal
from ..scene import scenario


def permit_of(grant):
    """Returns the number of a permit of `k`, whose token must belong to that permit's own key."""
    permit = grant.get("permit")
    require(permit in range(3), f"the grant has no permit from 0 to 2: {grant}")
    require_equal(list(grant["tokens"]), [f"k~{permit}" if permit else "k"], "the granted key")
    return permit


@scenario(double=True, seconds=2)
def eight_callers_share_three_permits(scene):
    probe = scene.probe()
    holders, last_tokens = {}, {}

    def cycle(_):
        lease = probe.lock("k", permits=3)
        permit = permit_of(lease.result())
        require(holders.setdefault(permit, lease) is lease, f"two callers have permit {permit}")
        require(lease.token > last_tokens.get(permit, 0), "the permit's next token is not larger")
        last_tokens[permit] = lease.token

        time.sleep(0.02)
        del holders[permit]
        lease.release()

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(cycle, range(24)))


@scenario(double=True)
def a_fourth_caller_is_refused_or_waits_for_any_permit(scene):
    probe = scene.probe()
    tries = [probe.start("tryLock", "k", permits=3) for _ in range(3)]
    leases = {permit_of(lease.result()): lease for lease in tries}
    require_equal(sorted(leases), [0, 1, 2], "the permits of three tries")

    require_equal(probe.start("tryLock", "k", permits=3).result(), {}, "the result of a fourth try")
    probe.start("lock", "k", permits=3, waitMs=0).error("Held")
    leader = probe.start("lead", "k", permits=3)
    leases[2].release()
    require_equal(permit_of(leader.event("started")), 2, "the leader's permit")

    require("k~2" in leases[2].then("check").error("Lost")["message"], "the key is not named")
    require_equal(probe.lock("plain").result().get("permit"), None, "the permit of a plain lock")


@scenario(double=True)
def bad_input_is_invalid(scene):
    probe = scene.probe()

    for key, options in [
        ("k", {"permits": 0}),
        ("k", {"permits": 65}),
        ("k", {"permits": 2, "shared": True}),
        (["a", "b"], {"permits": 2}),
        ("x" * 251, {"permits": 2}),
        ("x" * 250, {"permits": 10}),
    ]:
        probe.start("lock", key, **options).error("Invalid")

    probe.lock("x" * 253, permits=1)
    probe.lock("x" * 250, permits=9)
    probe.lock("y" * 249, permits=64)


@scenario(double=True, sidecar=False)
def the_controls_treat_each_permit_as_a_key(scene):
    probe = scene.probe()
    probe.call("hold", key="k")
    probe.call("hold", key="k~1")
    lease = probe.lock("k", permits=3)
    require_equal(permit_of(lease.result()), 2, "the only free permit")

    probe.send("lose", key="k").error("Invalid")
    probe.call("lose", key="k~2")
    require_equal(lease.event("lost")["reason"], "not_owner", "the reason")

    # Nothing but the end of another permit's `minHold` wakes the last caller.
    probe.lock("k", permits=3, minHoldMs=300).release()
    require_equal(permit_of(probe.lock("k", permits=3).result()), 2, "the next permit")
