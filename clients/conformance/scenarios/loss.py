"""Rules 2 and 3: what ends a lease, and what a client does between the loss and the release."""

import time

from ..checks import QUIET, Stopwatch, require, require_between, require_equal, wait_until
from ..scene import Scene, scenario
from ..scripted import expiry
from .release import scripted_lease

FAULTS = ("kill", "terminate", "freeze")


@scenario(seconds=6, cases=[f"{op},{fault}" for op in ("lock", "lead") for fault in FAULTS])
def the_signal_comes_before_the_next_grant(scene, case):
    op, fault = case.split(",")
    spec = {"backend": scene.redis().backend, "lease": {"ttl": "4s"}}
    own, other = scene.sidecar(**spec), scene.sidecar(**spec)
    probe = scene.probe(own)
    holder = probe.lock("k") if op == "lock" else probe.work("lead", "k")

    watch = Stopwatch()
    getattr(own, fault)()
    require(other.acquire("k", wait=15), "the key never became free")
    granted_after = watch.elapsed()

    lost = holder.event("lost")
    require_between(watch.until(lost), 0, granted_after, "the signal's time")
    if fault != "freeze":
        require_between(watch.until(lost), 0, 2, "the time of a signal that needs no timer")
    # The work never ends here, so even a terminated sidecar keeps the key until the deadline.
    require_between(granted_after, 2, 15, "the time of the next grant")

    reason = {"kill": "disconnected", "terminate": "draining", "freeze": "deadline"}[fault]
    require_equal(lost["reason"], reason, "the reason")
    holder.then("check").error("Lost")


@scenario(seconds=2)
def a_release_after_the_loss_frees_the_key_before_the_deadline(scene):
    spec = {"backend": scene.redis().backend, "lease": {"ttl": "1m"}}
    own, other = scene.sidecar(**spec), scene.sidecar(**spec)
    lease = scene.probe(own).lock("k")

    own.terminate()
    lease.event("lost")
    require(not other.acquire("k", wait=QUIET), "the key moved while the work was running")

    lease.then("release").error("Lost")
    require(other.acquire("k", wait=5), "the key is still closed")


@scenario(seconds=3)
def a_backend_that_forgets_the_lock_ends_the_lease(scene):
    redis = scene.redis()
    sidecar = scene.sidecar(backend=redis.backend, lease={"ttl": "3s"})
    lease = scene.probe(sidecar).lock("k")

    redis.forget_everything()
    require_equal(lease.event("lost")["reason"], "not_owner", "the reason")

    time.sleep(QUIET)
    require_equal(sidecar.overview()["leaseCount"], 0, "the number of leases after the loss")
    require_equal(lease.then("release").error("Lost")["reason"], "not_owner", "the reason")


@scenario()
def a_broken_lease_is_lost_and_keeps_its_key_until_the_release(scene):
    sidecar = scene.sidecar(lease={"ttl": "1m"})
    lease = scene.probe(sidecar).lock("k")

    body = {"fencingToken": lease.token, "reason": "it hangs"}
    require_equal(sidecar.request("POST", "/v1/breaks/test/k", body)[0], 202, "the break's status")
    require_equal(lease.event("lost")["reason"], "broken", "the reason")
    require(not sidecar.acquire("k"), "the key moved while the work was running")

    require_equal(lease.then("release").error("Lost")["reason"], "broken", "the reason")
    require(sidecar.acquire("k", wait=5), "the key is still closed")
    require_equal(sidecar.losses(), {"broken": 1}, "the sidecar's count of losses")


@scenario(cases=["lost", "released", "end", "disconnect"])
def every_end_of_the_stream_is_a_loss(scene, case):
    sidecar, stream, lease = scripted_lease(scene)

    if case in ("lost", "released"):
        stream.send(case, {"reason": "new_reason", "detail": "scripted"} if case == "lost" else {})
    else:
        getattr(stream, case)()

    reason = {"lost": "new_reason", "released": "released"}.get(case, "disconnected")
    wait_until(lambda: "error" in lease.then("check").reply(), "check fails")
    error = lease.then("check").error("Lost")
    require_equal(error["reason"], reason, "the reason")
    require(reason in error["message"], f"the message lacks the reason: {error}")
    require_equal(lease.then("remaining").result()["ms"], 0, "the remaining ms")
    sidecar.expect_nothing()


@scenario(seconds=3, cases=["lock", "once", "valid_lock", "valid_once"])
def the_error_of_a_release_names_the_sidecars_reason(scene: Scene, case: str) -> None:
    """Only the sidecar knows why no renewal came, and it says so in its response to the release."""
    op, is_valid = case.removeprefix("valid_"), case.startswith("valid_")
    sidecar = scene.scripted()
    holder = scene.probe(sidecar).start(op, "k", marginMs=2000)
    sidecar.grant(ttl=60 if is_valid else 4)

    if op == "lock":
        holder.result()
    else:
        holder.event("started")
    if not is_valid:
        holder.event("lost")
    end = holder.then("release" if op == "lock" else "finish")
    sidecar.expect("DELETE").refuse(410, "lease_lost", reason="new_reason", detail="a full disk")

    error = (end if op == "lock" else holder).error("Lost")
    require_equal(error["reason"], "new_reason" if is_valid else "deadline", "the reason")
    if case == "once" and "defersRelease" in scene.features:
        return
    for text in ("new_reason", "a full disk"):
        require_equal(error["message"].count(text), 1, f"the count of `{text}` in {error}")


@scenario(seconds=2, cases=["lost", "disconnect"])
def check_sees_an_end_that_has_not_been_read(scene, case):
    """After the pause, the check races with whatever reads the stream in the background."""
    sidecar = scene.scripted()
    probe = scene.probe(sidecar)

    for _ in range(10):
        lease = probe.start("lock", "k")
        stream = sidecar.grant()
        lease.result()

        probe.freeze()
        if case == "lost":
            stream.send("lost", {"reason": "not_owner", "detail": "scripted"})
        else:
            stream.disconnect()
        check = lease.then("check")
        probe.resume()
        check.error("Lost")


@scenario(cases=["lost", "disconnect"])
def the_signal_of_a_new_lease_is_at_most_50_ms_late(scene, case):
    """A busy machine can delay any one signal, so three in a row have to be in time."""
    sidecar = scene.scripted()
    probe = scene.probe(sidecar)
    delays = []

    while len(delays) < 3 or max(delays[-3:]) > 0.05:
        require(len(delays) < 100, f"the signals were late by these seconds: {delays}")
        lease = probe.start("lock", "k")
        stream = sidecar.grant()
        lease.result()

        watch = Stopwatch()
        if case == "lost":
            stream.send("lost", {"reason": "not_owner", "detail": "scripted"})
        else:
            stream.disconnect()
        delays.append(watch.until(lease.event("lost")))


@scenario(seconds=4, cases=["lock", "once", "lead"])
def a_loss_is_final_and_the_stream_stays_open_until_the_work_ends(scene, op):
    sidecar = scene.scripted()
    holder = scene.probe(sidecar).start(op, "k", marginMs=1000)
    stream = sidecar.grant(ttl=2.5)
    holder.event("lost")

    # The sidecar was only slow, and keeps the key for as long as the stream is open.
    stream.send("renewed", expiry(60))
    time.sleep(1)
    sidecar.expect_nothing()
    require(not stream.is_closed(), "the client closed the stream while the work was running")
    holder.then("check").error("Lost")
    require_equal(holder.then("remaining").result()["ms"], 0, "the remaining ms")

    holder.then("release" if op == "lock" else "finish")
    wait_until(stream.is_closed, "the client closes the stream", 4)


@scenario(seconds=3)
def the_stream_is_still_read_after_a_loss(scene):
    """Otherwise the events would pile up in the socket for as long as the work runs."""
    _, stream, lease = scripted_lease(scene, ttl=2)
    lease.event("lost")

    comments = (b":" + b"x" * 1022 + b"\n\n") * 64
    for _ in range(160):
        stream.send_chunk(comments)
    require(not stream.is_closed(), "the client closed the stream while the work was running")


@scenario(double=True, seconds=4)
def a_slow_callback_delays_no_other_lease(scene):
    probe = scene.probe()
    slow = probe.send("lock", key="slow", options={"maxHoldMs": 1500}, callbackMs=20_000)
    slow.result()
    other, kept = probe.lock("other", maxHoldMs=3000), probe.lock("kept", ttlMs=2000)
    watch = Stopwatch()

    slow.event("lost")
    require_between(watch.until(other.event("lost")), 0, 3, "the other signal's time")
    kept.release()
    slow.then("release").error("Lost")
