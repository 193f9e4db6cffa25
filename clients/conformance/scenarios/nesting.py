"""The option `reentrant`, and the warning of a caller that waits for itself."""

import time

from ..checks import QUIET, Stopwatch, require, require_between, require_equal, wait_until
from ..probe import Call, Probe
from ..scene import Scene, scenario

WARNING = "which it already holds"


def enclose(probe: Probe, op: str = "lock", key: str | list[str] = "k", **options: object) -> Call:
    """Acquires a lease inside which later calls can run."""
    call = probe.start(op, key, encloses=True, **options)
    if op == "lock":
        call.result()
    else:
        call.event("started")
    return call


def nest(outer: Call, key: str | list[str] = "k", op: str = "lock", **options: object) -> Call:
    """Starts a re-entrant acquire inside `outer`."""
    return outer.probe.start(op, key, inside=outer, encloses=True, reentrant=True, **options)


def require_held(probe: Probe) -> None:
    probe.start("lock", "k", waitMs=0).error("Held")


def require_waiting(*calls: Call) -> None:
    time.sleep(QUIET)
    require(not any(call.has("reply") for call in calls), "a wait has ended early")


@scenario(double=True, cases=["inner_first", "outer_first"])
def the_key_is_free_when_the_last_lease_has_ended(scene: Scene, order: str) -> None:
    probe = scene.probe()
    outer = enclose(probe)
    middle = nest(outer, waitMs=0)
    require_equal(middle.token, outer.token, "the token of the second lease")
    inner = nest(middle, waitMs=0)
    require_equal(inner.token, outer.token, "the token of the third lease")

    leases = [inner, middle, outer] if order == "inner_first" else [outer, middle, inner]
    for lease in leases:
        require_held(probe)
        lease.then("check").result()
        require(lease.then("remaining").result()["ms"] > 0, "an open lease has no time left")

        # A repeated release must not count for another lease.
        lease.release()
        lease.release()
        require_equal(lease.then("check").error("Lost")["reason"], "released", "the reason")
        require_equal(lease.then("remaining").result()["ms"], 0, "the time after a release")

    require(probe.lock("k", waitMs=0).token > outer.token, "the next token is not larger")
    require_equal(probe.count_warnings(WARNING), 0, "the number of warnings")


@scenario()
def only_the_last_release_reaches_the_sidecar(scene: Scene) -> None:
    sidecar = scene.scripted()
    probe = scene.probe(sidecar)
    outer = probe.start("lock", "k", encloses=True)
    stream = sidecar.grant()
    outer.result()

    inner = nest(outer)
    inner.result()
    outer.release()
    sidecar.expect_nothing()
    require(not stream.is_closed(), "the stream was closed under the inner lease")

    release = inner.then("release")
    sidecar.expect("DELETE").refuse(410, "lease_lost", reason="not_owner")
    require_equal(release.error("Lost")["reason"], "not_owner", "the reason")
    outer.release()


@scenario(double=True, seconds=3, cases=["outer_open", "outer_released"])
def an_inner_lease_shares_the_loss(scene: Scene, case: str) -> None:
    probe = scene.probe()
    outer = enclose(probe, maxHoldMs=2500)
    ended = nest(outer)
    ended.result()
    ended.release()
    inner = nest(outer, maxHoldMs=60_000)
    inner.result()
    if case == "outer_released":
        outer.release()

    reason = inner.event("lost")["reason"]
    require_equal(inner.then("check").error("Lost")["reason"], reason, "the reason")
    inner.then("release").error("Lost")

    if case == "outer_open":
        require_equal(outer.event("lost")["reason"], reason, "the reason of the outer lease")
        nest(outer).error("Lost")
        outer.then("release").error("Lost")
    else:
        outer.release()
    ended.release()
    require(not ended.has("lost"), "a lease that had ended was lost")


@scenario()
def a_lost_lease_is_released_only_when_all_its_work_has_ended(scene: Scene) -> None:
    sidecar = scene.scripted()
    probe = scene.probe(sidecar)
    outer = probe.start("lock", "k", encloses=True)
    stream = sidecar.grant()
    outer.result()
    inner = nest(outer)
    inner.result()

    stream.send("lost", {"reason": "draining"})
    inner.event("lost")
    outer.then("release").error("Lost")
    sidecar.expect_nothing()
    require(not stream.is_closed(), "the stream was closed under the inner lease")

    release = inner.then("release")
    sidecar.confirm_release(stream)
    release.error("Lost")


@scenario(double=True)
def an_acquire_is_ordinary_outside_of_a_lease_of_its_key(scene: Scene) -> None:
    sidecar = None if scene.uses_double else scene.sidecar(policies=["first", "second"])
    probe = scene.probe(sidecar, policy="first")
    outer = enclose(probe, reentrant=True)

    probe.start("lock", "k", reentrant=True, waitMs=0).error("Held")
    for key, policy in [("other", "first"), ("k", "second")]:
        lease = nest(outer, key, policy=policy)
        require_equal(list(lease.result()["tokens"]), [key], "the granted key")
        require(probe.start("holder", key, policy=policy).result(), "the key was not acquired")
        lease.release()

    outer.release()
    require(nest(outer, waitMs=0).token > outer.token, "a lease that had ended was shared")


@scenario(double=True)
def an_ended_lease_is_not_shared_while_an_inner_one_keeps_its_key(scene: Scene) -> None:
    probe = scene.probe()
    outer = enclose(probe)
    inner = nest(outer)
    inner.result()
    outer.release()

    # Without child tasks, the next acquire is inside the lease that its thread still has.
    if "childTasks" in scene.features:
        nest(outer, waitMs=0).error("Held")
        late = nest(outer)
        require_waiting(late)
        inner.release()
        require(late.token > outer.token, "the next token is not larger")
    else:
        require_equal(nest(outer).token, inner.token, "the token")


@scenario(double=True)
def an_ended_inner_lease_lends_nothing(scene: Scene) -> None:
    outer = enclose(scene.probe())
    ended = nest(outer)
    ended.result()
    ended.release()

    # A context or a thread still has the outer lease, but nobody has passed it.
    if "findsOuterLease" in scene.features:
        require_equal(nest(ended, waitMs=0).token, outer.token, "the token")
    else:
        nest(ended, waitMs=0).error("Held")


@scenario(double=True, needs="findsOuterLease")
def the_outer_lease_is_found_through_other_leases_and_clients(scene: Scene) -> None:
    probe = scene.probe()
    outer = enclose(probe)
    between = nest(outer, "other")
    between.result()

    probe.call("client")
    require_equal(nest(between, waitMs=0).token, outer.token, "the token")


@scenario()
def a_lease_of_another_sidecar_is_not_shared(scene: Scene) -> None:
    other = scene.sidecar()
    other.acquire("k")
    probe = scene.probe()
    outer = enclose(probe)

    probe.call("client", options={"url": other.url})
    nest(outer, waitMs=0).error("Held")


@scenario(double=True)
def an_inner_lease_cannot_have_more_than_the_outer_one(scene: Scene) -> None:
    probe = scene.probe()
    outer = enclose(probe, key=["a", "b"])
    inner = nest(outer, "b")
    token = outer.result()["tokens"]["b"]
    require_equal(inner.result()["tokens"], {"b": token}, "the tokens")
    require_equal(inner.result()["token"], token, "the token")

    innermost = nest(inner, "a", waitMs=0, shared=True)
    require_equal(innermost.token, outer.result()["tokens"]["a"], "the token of the other key")
    require_equal(nest(innermost, "a").error("Invalid")["code"], "nested_lock", "the code")
    innermost.release()
    require_equal(nest(inner, ["b", "c"]).error("Invalid")["code"], "nested_lock", "the code")

    reader = enclose(probe, shared=True)
    require_equal(nest(reader).error("Invalid")["code"], "nested_lock", "the code")
    nest(reader, "gpu", permits=2).error("Invalid")


@scenario(double=True)
def a_permit_lends_only_its_own_key(scene: Scene) -> None:
    probe = scene.probe()
    leases = [enclose(probe, permits=2) for _ in range(2)]
    _, second = sorted(leases, key=lambda lease: lease.result()["permit"])

    nest(second, waitMs=0).error("Held")
    require_equal(nest(second, "k~1", waitMs=0).token, second.token, "the token")


@scenario(double=True)
def a_reader_passes_a_writer_that_waits_for_its_outer_lease(scene: Scene) -> None:
    probe = scene.probe()
    outer = enclose(probe, shared=True)
    writer = probe.start("lock", "k")
    require_waiting(writer)

    inner = nest(outer, shared=True, waitMs=0)
    require_equal(inner.token, outer.token, "the token")
    outer.release()
    inner.release()
    writer.result()


@scenario(double=True, needs="childTasks", seconds=3)
def inner_leases_of_one_lease_take_turns(scene: Scene) -> None:
    probe = scene.probe()
    outer = enclose(probe)
    first = nest(outer)
    first.result()

    watch = Stopwatch()
    nest(outer, waitMs=300).error("Held")
    require_between(watch.elapsed(), 0.29, 3, "the time of a wait of 0.3 s")
    nest(outer, shared=True, waitMs=0).error("Held")
    require_equal(nest(outer, op="tryLock").result(), {}, "the result of a try")

    cancelled = nest(outer)
    require_waiting(cancelled)
    readers = [nest(outer, shared=True) for _ in range(2)]
    cancelled.then("cancel").result()
    cancelled.error("Cancelled")

    # A task of the first lease keeps its turn.
    task = nest(first)
    task.result()
    first.release()
    require_waiting(*readers)
    task.release()

    for reader in readers:
        require_equal(reader.token, outer.token, "the token")
    last = nest(outer)
    readers[0].release()
    require_waiting(last)

    # A lease that already waits for its turn keeps the key too.
    outer.release()
    readers[1].release()
    require_equal(last.token, outer.token, "the token")
    require_held(probe)
    last.release()
    probe.lock("k", waitMs=0)


@scenario(double=True, sidecar=False, needs="childTasks")
def a_loss_ends_the_wait_for_a_turn(scene: Scene) -> None:
    probe = scene.probe()
    outer = enclose(probe)
    nest(outer).result()
    waiter = nest(outer)
    require_waiting(waiter)

    probe.call("lose", key="k")
    require_equal(waiter.error("Lost")["reason"], "not_owner", "the reason")


@scenario(double=True)
def a_try_shares_the_outer_lease(scene: Scene) -> None:
    outer = enclose(scene.probe())
    require_equal(nest(outer, op="tryLock").token, outer.token, "the token")


@scenario(double=True, sidecar=False, cases=["released", "lost", "cancelled"])
def once_marks_its_run_when_the_inner_leases_have_ended(scene: Scene, case: str) -> None:
    probe = scene.probe()
    job = enclose(probe, "once")
    inner = nest(job)
    inner.result()

    job.then("finish").result()
    require_waiting(job)
    inner.then("check").result()

    if case == "released":
        inner.release()
        require_equal(job.result(), {"ran": True}, "the result")
        require_equal(probe.start("once", "k").result(), {"ran": False}, "the next result")
    elif case == "cancelled":
        job.then("cancel").result()
        job.error("Cancelled")
        require_held(probe)
        inner.then("release").reply()
        probe.work("once", "k")
    else:
        probe.call("lose", key="k")
        inner.then("release").error("Lost")
        job.error("Lost")
        probe.work("once", "k")


@scenario(double=True, cases=["once", "lead"])
def an_inner_lease_outlives_work_that_fails(scene: Scene, op: str) -> None:
    probe = scene.probe()
    outer = enclose(probe, op)
    inner = nest(outer)
    inner.result()

    outer.then("finish", error="failed").result()
    outer.error("Work")
    inner.then("check").result()
    require_held(probe)

    inner.release()
    probe.work("once", "k", waitMs=0)


@scenario(double=True, needs="warns")
def without_the_option_a_caller_is_warned_once_and_waits(scene: Scene) -> None:
    probe = scene.probe()
    for options in [{"shared": True}, {"permits": 2}]:
        several = enclose(probe, key=next(iter(options)), **options)
        probe.lock(several.command["key"], inside=several, **options)

    outer = enclose(probe)
    probe.lock("other", inside=outer)
    probe.start("lock", "k", waitMs=50).error("Held")
    probe.start("lock", "k", inside=outer, waitMs=0).error("Held")
    require_equal(probe.start("tryLock", "k", inside=outer).result(), {}, "the result of a try")
    require_equal(probe.count_warnings(WARNING), 0, "the number of needless warnings")

    probe.start("lock", "k", inside=outer, waitMs=50).error("Held")
    wait_until(lambda: probe.count_warnings(WARNING), "the client warns")
    waiter = probe.start("lock", "k", inside=outer)
    require_waiting(waiter)
    outer.release()
    require(waiter.token > outer.token, "the next token is not larger")
    require_equal(probe.count_warnings(WARNING), 1, "the number of warnings")
