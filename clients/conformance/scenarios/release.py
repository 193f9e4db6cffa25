"""Rule 1: a release is a `DELETE`, and then the end of the stream."""

import time

from ..checks import QUIET, Stopwatch, require, require_between, require_equal, wait_until
from ..scene import scenario
from ..scripted import grant


def scripted_lease(scene, **times):
    """Returns a scripted sidecar, the stream of a lease that it has granted, and that lease."""
    sidecar = scene.scripted()
    lease = scene.probe(sidecar).start("lock", "k")
    stream = sidecar.grant(**times)
    lease.result()
    return sidecar, stream, lease


@scenario(cases=["undisturbed", "cancelled"])
def the_stream_ends_after_the_response_to_the_delete(scene, case):
    sidecar = scene.scripted()
    lease = scene.probe(sidecar).start("lock", "k")
    stream, granted = sidecar.expect("POST"), grant()
    stream.send("granted", granted)
    require_equal(lease.token, granted["fencingToken"], "the token")

    release = lease.then("release")
    request = sidecar.expect("DELETE")
    require_equal(request.path, f"/v1/leases/{granted['leaseId']}", "the path")
    if case == "cancelled":
        release.then("cancel").result()

    time.sleep(QUIET)
    require(not request.is_closed(), "the client abandoned the DELETE")
    require(not stream.is_closed(), "the client closed the stream before the DELETE had a response")

    request.respond(204)
    wait_until(stream.is_closed, "the client closes the stream", 3)
    if case == "undisturbed" or "ok" in release.reply():
        release.result()
    else:
        release.error("Cancelled")
    require(not lease.has("lost"), "the release was reported as a loss")


@scenario(
    cases=[f"{op},{end}" for op in ("once", "lead") for end in ("returns", "fails", "cancelled")]
    + ["lock,released", "lock,lost", "lock,invalid_margin"]
)
def every_orderly_end_sends_the_delete(scene, case):
    """The sidecar takes a stream that ends without it for a crash, and applies the lock delay."""
    op, end = case.split(",")
    options = {"marginMs": 40_000} if end == "invalid_margin" else {}
    sidecar = scene.scripted()
    call = scene.probe(sidecar).start(op, "k", **options)
    stream = sidecar.grant(ttl=60)

    if op != "lock":
        call.event("started")
        if end == "cancelled":
            call.then("cancel").result()
        call.then("finish", error="boom" if end == "fails" else None)
    elif end != "invalid_margin":
        call.result()
        if end == "lost":
            stream.send("lost", {"reason": "broken", "detail": "scripted"})
            call.event("lost")
        call.then("release")

    request = sidecar.expect("DELETE")
    time.sleep(QUIET / 2)
    require(not stream.is_closed(), "the client closed the stream before the DELETE had a response")

    request.respond(204)
    wait_until(stream.is_closed, "the client closes the stream", 3)
    if end == "invalid_margin":
        call.error("Invalid")


@scenario(seconds=2)
def only_a_crash_costs_the_lock_delay(scene):
    sidecar = scene.sidecar(lease={"lockDelay": "1m"})
    probe = scene.probe(sidecar)

    probe.lock("released").release()
    probe.work("once", "failed").then("finish", error="boom")
    leader = probe.work("lead", "cancelled")
    leader.then("cancel").result()
    leader.then("finish")
    for key in ("released", "failed", "cancelled"):
        require(sidecar.acquire(key, wait=5), f"the key {key} is still closed")

    probe.lock("killed")
    probe.process.kill()
    require(not sidecar.acquire("killed", wait=1), "the policy's lock delay has no effect")


@scenario(cases=["unread", "took_effect", "closed_again"])
def a_delete_whose_connection_ends_is_repeated_once(scene, case):
    """The sidecar may close an idle connection at the moment at which the client reuses it."""
    sidecar, stream, lease = scripted_lease(scene)

    # This leaves two idle connections.
    calls = [lease.probe.start("lock", key, waitMs=0) for key in "ab"]
    for request in [sidecar.expect("POST") for _ in calls]:
        request.refuse(423, "held")
    for call in calls:
        call.error("Held")
    old_ports = {exchange.client_port for exchange in sidecar.exchanges}

    release = lease.then("release")
    first = sidecar.expect("DELETE")
    first.disconnect()
    second = sidecar.expect("DELETE")
    require_equal(second.path, first.path, "the path of the second request")
    require(second.client_port not in old_ports, "the second request reuses a connection")
    require(not stream.is_closed(), "the client closed the stream before the DELETE had a response")

    if case == "unread":
        second.respond(204)
    elif case == "took_effect":
        second.refuse(410, "lease_released", reason="released")
    else:
        second.disconnect()
    release.result()
    sidecar.expect_nothing()


@scenario()
def other_work_is_told_to_stop_before_the_key_is_free(scene):
    """One branch of the work may still run when another one has failed."""
    sidecar = scene.scripted()
    run = scene.probe(sidecar).start("once", "k")
    sidecar.grant()
    run.event("started")

    run.then("finish", error="boom")
    sidecar.expect("DELETE")
    if "releaseSignal" in scene.features:
        # Without a response, the release goes on for 2 s.
        run.event("released", timeout=1)

    # This comes last, because a check may itself fire the signal.
    require_equal(run.then("check").error("Lost")["reason"], "released", "the reason")


@scenario(double=True)
def a_second_release_does_nothing(scene):
    probe = scene.probe()
    first = probe.lock("k")
    for release in [first.then("release"), first.then("release")]:
        release.result()

    second = probe.lock("k", waitMs=1000)
    first.release()
    probe.start("lock", "k", waitMs=0).error("Held")
    second.then("check").result()

    require_equal(first.then("check").error("Lost")["reason"], "released", "the reason")
    require_equal(first.then("remaining").result()["ms"], 0, "the remaining time")
    require(not first.has("lost"), "the release was reported as a loss")


@scenario(seconds=3)
def a_release_without_a_response_ends_after_two_seconds(scene):
    sidecar, stream, lease = scripted_lease(scene)

    watch = Stopwatch()
    release = lease.then("release")
    sidecar.expect("DELETE")
    release.result()
    require_between(watch.elapsed(), 0, 4, "the time of the release")
    wait_until(stream.is_closed, "the client closes the stream", 2)


@scenario(seconds=3)
def a_release_near_the_deadline_does_not_wait_for_two_seconds(scene):
    _, _, lease = scripted_lease(scene, ttl=2)
    lease.event("lost")

    watch = Stopwatch()
    lease.then("release").error("Lost")
    require_between(watch.elapsed(), 0, 1.5, "the time of a release 0.2 s before the deadline")


@scenario(seconds=2)
def giving_up_counts_as_a_loss(scene):
    """The signal comes after 1.5 s, long before the sidecar would end the lease itself."""
    sidecar = scene.sidecar()
    probe = scene.probe(sidecar)
    probe.lock("valid").release()
    lease = probe.lock("k", ttlMs=60_000, maxHoldMs=20_000, marginMs=18_500)

    lease.event("lost")
    require_equal(lease.then("release").error("Lost")["reason"], "deadline", "the reason")
    require(sidecar.acquire("k", wait=2), "the key is still held")
    require_equal(sidecar.losses(), {"max_hold": 1}, "the sidecar's count of losses")


@scenario()
def a_release_reports_a_loss_that_only_the_sidecar_knew(scene):
    sidecar, _, lease = scripted_lease(scene)

    release = lease.then("release")
    sidecar.expect("DELETE").refuse(410, "lease_lost", reason="not_owner")
    require_equal(release.error("Lost")["reason"], "not_owner", "the reason")
    require_equal(lease.then("release").error("Lost")["reason"], "not_owner", "the reason")


@scenario()
def a_killed_holder_frees_its_key_within_a_second(scene):
    sidecar = scene.sidecar()
    probe = scene.probe(sidecar)
    probe.lock("k")

    probe.process.kill()
    probe.process.wait()
    require(sidecar.acquire("k", wait=1), "the key is still held")


@scenario(cases=["keep_alive", "close"])
def connections_are_reused_if_the_response_allows_it(scene, case):
    sidecar = scene.scripted()
    probe = scene.probe(sidecar, retryForMs=0)

    for _ in range(12):
        lease = probe.start("lock", "k")
        stream = sidecar.expect("POST")
        stream.start_stream(keep_alive=case == "keep_alive")
        stream.send("granted", grant())
        lease.result()

        release = lease.then("release")
        sidecar.confirm_release(stream)
        release.result()

    if case == "keep_alive":
        connections = {exchange.client_port for exchange in sidecar.exchanges}
        require_between(len(connections), 2, 6, "the number of connections for 24 requests")


@scenario()
def an_idle_connection_that_was_closed_causes_no_error(scene):
    sidecar = scene.sidecar()
    probe = scene.probe(sidecar, retryForMs=0)
    probe.lock("k").release()

    sidecar.kill()
    sidecar.start()
    probe.lock("k").release()
