"""Rule 5: `lead` campaigns again only when the last term's work has ended."""

import time

from ..checks import require, require_equal
from ..scene import scenario

# Longer than the pause between a term and the next campaign.
PAUSE = 2.0


@scenario(double=True, seconds=6, cases=["returns", "fails"])
def the_next_term_begins_after_the_work_has_ended(scene, case):
    leader = scene.probe().start("lead", "k", maxHoldMs=1500)
    first = leader.event("started")
    leader.event("lost")

    time.sleep(PAUSE)
    require(not leader.has("started"), "the next term began while the work was running")

    leader.then("finish", error="boom" if case == "fails" else None)
    second = leader.event("started")
    require(second["tokens"]["k"] > first["tokens"]["k"], "the next token is not larger")


@scenario(double=True, cases=["returns", "fails"])
def work_that_ends_in_its_term_steps_down(scene, case):
    probe = scene.probe()
    leader = probe.work("lead", "k")
    follower = probe.start("lead", "k")

    if case == "fails":
        leader.then("finish", error="boom")
        require_equal(leader.error("Work")["workError"], "boom", "the work's error")
    else:
        leader.then("finish")
        leader.result()
    follower.event("started")


@scenario(seconds=4)
def a_campaign_outlasts_an_outage(scene):
    sidecar = scene.sidecar()
    leader = scene.probe(sidecar, retryForMs=200).work("lead", "k")

    sidecar.kill()
    leader.event("lost")
    leader.then("finish")
    time.sleep(PAUSE)

    sidecar.start()
    leader.event("started")


@scenario(double=True)
def an_invalid_campaign_ends(scene):
    scene.probe().start("lead", "a\nb").error("Invalid")
