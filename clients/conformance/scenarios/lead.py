"""Rule 5: when `lead` campaigns again, and when it ends."""

import time

from ..checks import require, require_equal, wait_until
from ..scene import Scene, scenario
from ..scripted import problem
from ..servers import POLICY

# Longer than the pause between a term and the next campaign.
PAUSE = 2.0
AWAITING_POLICY = "waiting until the policy is created"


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


@scenario(seconds=7, cases=["named", "only"])
def a_leader_outlasts_the_deletion_of_its_policy(scene: Scene, case: str) -> None:
    sidecar = scene.sidecar(policies=[POLICY, "other"] if case == "named" else [POLICY])
    probe = scene.probe(sidecar, **({"policy": POLICY} if case == "named" else {}))
    leader = probe.work("lead", "k", maxHoldMs=1500)
    leader.event("lost")

    sidecar.delete_policy()
    wait_until(lambda: sidecar.request("GET", f"/v1/locks/{POLICY}/k")[0] == 404, "the deletion")
    leader.then("finish")
    wait_until(lambda: probe.count_warnings(AWAITING_POLICY), "a warning")
    time.sleep(PAUSE)

    sidecar.create_policy()
    leader.event("started")
    require_equal(probe.count_warnings(AWAITING_POLICY), 1, "the number of warnings")


@scenario(seconds=3, cases=["queued", "moving", "recovering"])
def a_policy_that_was_seen_is_awaited(scene: Scene, case: str) -> None:
    sidecar = scene.scripted()
    probe = scene.probe(sidecar)
    leader = probe.start("lead", "k", policy=POLICY)
    unknown = problem(404, "unknown_policy", policies=["other"])

    for _ in range(2):
        request = sidecar.expect("POST")
        if case == "queued":
            request.send("queued", {"position": 1})
            request.send("failed", unknown)
            request.end()
            continue

        if case == "moving":
            request.refuse(503, "policy_not_ready", reason="HeldBack")
        else:
            request.refuse(503, "backend_recovering")
        sidecar.expect("POST").respond(404, unknown)

    sidecar.grant()
    leader.event("started")
    require_equal(probe.count_warnings(AWAITING_POLICY), 2, "the warnings of two deletions")


@scenario(seconds=3)
def a_mistyped_policy_fails_once_the_sidecar_has_one(scene: Scene) -> None:
    sidecar = scene.scripted()
    leader = scene.probe(sidecar).start("lead", "k", policy="tset")

    # An unreadable directory gets this response for any name.
    sidecar.expect("POST").refuse(503, "policy_not_ready", reason="Invalid")
    sidecar.expect("POST").refuse(404, "unknown_policy", policies=[])
    sidecar.expect("POST").refuse(404, "unknown_policy", policies=[POLICY])
    require_equal(leader.error("Invalid")["code"], "unknown_policy", "the code")


@scenario()
def several_policies_end_a_campaign_that_names_none(scene: Scene) -> None:
    sidecar = scene.scripted()
    leader = scene.probe(sidecar).start("lead", "k")

    sidecar.expect("POST").refuse(503, "backend_recovering")
    sidecar.expect("POST").refuse(404, "ambiguous_policy", policies=[POLICY, "other"])
    require_equal(leader.error("Invalid")["code"], "ambiguous_policy", "the code")
