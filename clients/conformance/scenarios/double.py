"""The controls of the test double. Its locks are tested by the scenarios of the other modules."""

import time

from ..checks import QUIET, require, require_equal
from ..scene import scenario


@scenario(double=True, sidecar=False)
def hold_makes_a_key_busy_until_free(scene):
    probe = scene.probe()
    probe.call("hold", key="k")

    require_equal(probe.start("tryLock", "k").result(), {}, "the result of a try")
    require(probe.start("lock", "k", waitMs=0).error("Held")["holder"], "the holder is unknown")
    waiter = probe.start("lock", "k")
    time.sleep(QUIET)
    require(not waiter.has("reply"), "the wait has ended early")

    probe.call("free", key="k")
    waiter.result()


@scenario(double=True, sidecar=False)
def lose_ends_only_the_leases_of_its_key(scene):
    probe = scene.probe()
    lease, other = probe.lock("k"), probe.lock("other")

    probe.call("lose", key="k")
    require_equal(lease.then("check").error("Lost")["reason"], "not_owner", "the reason")
    require_equal(lease.event("lost")["reason"], "not_owner", "the reason")
    require(probe.lock("k", waitMs=0).token > lease.token, "the next token is not larger")

    lease.then("release").error("Lost")
    other.release()


@scenario(double=True, sidecar=False)
def the_controls_apply_to_every_policy(scene):
    probe = scene.probe()

    probe.call("hold", key="k")
    probe.start("lock", "k", policy="named", waitMs=0).error("Held")
    probe.call("free", key="k")

    lease = probe.lock("k", policy="named")
    probe.send("hold", key="k").error("Held")
    probe.call("lose", key="k")
    lease.event("lost")


@scenario(double=True, sidecar=False)
def fail_refuses_acquires_at_once_until_recover(scene):
    probe = scene.probe()
    lease = probe.lock("k")
    waiter = probe.start("lock", "k")

    probe.call("fail")
    for call in (waiter, probe.start("tryLock", "other"), probe.start("once", "other")):
        call.error("Unavailable", timeout=3)
    lease.then("check").result()

    probe.call("recover")
    probe.lock("other")


@scenario(double=True, sidecar=False)
def a_control_without_an_effect_is_an_error(scene):
    probe = scene.probe()
    probe.send("lose", key="k").error("Invalid")
    probe.send("free", key="k").error("Invalid")

    probe.lock("k")
    probe.send("hold", key="k").error("Held")


@scenario(double=True, sidecar=False)
def all_clients_of_a_process_share_the_double(scene):
    probe = scene.probe()
    probe.lock("k")

    probe.call("client")
    probe.start("lock", "k", waitMs=0).error("Held")
