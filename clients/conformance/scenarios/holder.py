"""`holder`, with which a follower finds its leader."""

from ..checks import require, require_between, require_equal, wait_until
from ..scene import Scene, scenario
from ..servers import POLICY

FREE_KEY = {"policy": POLICY, "key": "k", "held": False, "holders": []}


@scenario(double=True)
def the_holder_has_an_owner_and_a_token(scene):
    probe = scene.probe()
    key = "a/busy #key?"
    require_equal(probe.start("holder", key).result(), {}, "the holder of a free key")

    lease = probe.lock(key, owner="orders-7")
    holder = probe.start("holder", key).result()
    require_equal(holder, {"owner": "orders-7", "token": lease.token}, "the holder")

    lease.release()
    require_equal(probe.start("holder", key).result(), {}, "the holder after the release")
    probe.start("holder", "a/../b").error("Invalid")


@scenario(double=True)
def each_policy_has_its_own_holder(scene):
    sidecar = None if scene.uses_double else scene.sidecar(policies=["first", "second"])
    probe = scene.probe(sidecar, policy="first")
    probe.lock("k", policy="second", owner="leader")

    require_equal(probe.start("holder", "k").result(), {}, "the holder in the client's policy")
    holder = probe.start("holder", "k", policy="second").result()
    require_equal(holder["owner"], "leader", "the owner")


@scenario(double=True, sidecar=False)
def a_test_can_hold_the_key(scene):
    probe = scene.probe()
    probe.call("hold", key="k")
    require_equal(probe.start("holder", "k").result()["owner"], "another-owner", "the owner")


@scenario(seconds=3)
def a_follower_finds_the_leader_of_another_sidecar(scene):
    backend = scene.redis().backend
    first, second = (scene.probe(scene.sidecar(backend=backend)) for _ in range(2))

    def leader():
        return second.start("holder", "k").result().get("owner")

    term = first.work("lead", "k", owner="first")
    second.start("lead", "k", owner="second")
    require_equal(leader(), "first", "the leader")

    term.then("finish").result()
    wait_until(lambda: leader() == "second", "the follower leads")


@scenario()
def a_failure_is_not_a_free_key_and_is_not_retried(scene):
    sidecar = scene.scripted()
    probe = scene.probe(sidecar)

    call = probe.start("holder", "k")
    sidecar.expect("GET").refuse(503, "backend_unavailable")
    require_equal(call.error("Unavailable")["code"], "backend_unavailable", "the code")

    call = probe.start("holder", "k")
    sidecar.expect("GET").respond(200, "another server's page")
    require_equal(call.error("Unavailable")["code"], "no_sidecar", "the code")
    sidecar.expect_nothing()


@scenario()
def a_recovery_pause_is_not_a_free_key(scene: Scene) -> None:
    sidecar = scene.scripted()
    probe = scene.probe(sidecar)

    # A sidecar may not know how long the pause lasts.
    for fields in ({"retryAfterMs": 42_000}, {}):
        call = probe.start("holder", "k")
        sidecar.expect("GET").respond(200, {**FREE_KEY, "reason": "recovering", **fields})

        error = call.error("Unavailable")
        require_equal(error["code"], "backend_recovering", "the code")
        require_equal(error.get("reason"), "recovering", "the reason")
        require_equal(error.get("retryAfterMs") or None, fields.get("retryAfterMs"), "the delay")
        require_equal("42" in error["message"], bool(fields), f"whether {error} has the time")
    sidecar.expect_nothing()


@scenario()
def only_a_pause_without_a_holder_is_an_error(scene: Scene) -> None:
    sidecar = scene.scripted()
    probe = scene.probe(sidecar)

    call = probe.start("holder", "k")
    sidecar.expect("GET").respond(200, {**FREE_KEY, "reason": "reserved", "retryAfterMs": 500})
    require_equal(call.result(), {}, "the holder of a reserved key")

    call = probe.start("holder", "k")
    holder = {"owner": "leader", "mode": "exclusive", "fencingToken": 7}
    state = {**FREE_KEY, **holder, "held": True, "holders": [holder], "reason": "recovering"}
    sidecar.expect("GET").respond(200, state)
    require_equal(call.result(), {"owner": "leader", "token": 7}, "the holder")


@scenario(seconds=8)
def a_key_is_free_only_after_the_pause_of_a_new_redis(scene: Scene) -> None:
    probe = scene.bare_probe()
    backend = {"redis": {"url": scene.redis().backend["redis"]["url"]}}
    sidecar = scene.sidecar(backend=backend, lease={"ttl": "8s", "maxTtl": "8s"})
    probe.call("client", options={"url": sidecar.url})

    error = probe.start("holder", "k").error("Unavailable")
    require_equal(error.get("reason"), "recovering", "the reason")
    if left := sidecar.request("GET", f"/v1/locks/{POLICY}/k")[1].get("retryAfterMs"):
        require_between(error.get("retryAfterMs") or 0, left - 1000, 20_000, "the delay in ms")

    lease = probe.start("lock", "other")
    require(lease.result(timeout=20), "the pause has not ended")
    require_equal(probe.start("holder", "k").result(), {}, "the holder after the pause")
