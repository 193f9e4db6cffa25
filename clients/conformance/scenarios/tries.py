"""What `tryLock` waits for, with and without a timeout, and how many requests it sends."""

import time

from ..checks import QUIET, Stopwatch, require, require_between, require_equal, wait_until
from ..probe import Call, Probe
from ..scene import Scene, scenario
from ..scripted import Exchange, ScriptedSidecar, grant, problem
from ..servers import POLICY
from .acquire import parse_duration
from .enclosing_run import entry, start_command
from .nesting import enclose, nest, require_waiting

KINDS = [("k", {}), ("k", {"shared": True}), ("k", {"permits": 3}), (["a", "b"], {})]
LONG_MS = 60_000


def expect_first_request(sidecar: ScriptedSidecar) -> Exchange:
    request = sidecar.expect("POST")
    require_equal(parse_duration(request.body.get("wait", "1h")), 0, "the first wait in ms")
    return request


def expect_waiter(sidecar: ScriptedSidecar, reason: str = "overdue") -> Exchange:
    """Refuses the first request of a try, and returns the second one."""
    expect_first_request(sidecar).refuse(423, "held", reason=reason)
    request = sidecar.expect("POST")
    require_equal(request.body.get("skipIfHeld"), True, "skipIfHeld of the second request")
    return request


def queue_writer(probe: Probe) -> tuple[Call, Call]:
    """Returns a reader of `k`, and a writer that waits for it."""
    reader = probe.lock("k", shared=True)
    writer = probe.start("lock", "k")

    def is_queued() -> bool:
        other = probe.start("lock", "k", shared=True, waitMs=0)
        if "ok" in other.reply():
            other.release()
        return "error" in other.reply()

    wait_until(is_queued, "the writer keeps new readers out")
    return reader, writer


@scenario()
def a_held_key_costs_one_request(scene: Scene) -> None:
    sidecar = scene.scripted()
    probe = scene.probe(sidecar)

    for key, options in [*KINDS, ("k", {"timeoutMs": LONG_MS})]:
        for reason in ("held", "min_hold"):
            call = probe.start("tryLock", key, **options)
            expect_first_request(sidecar).refuse(423, "held", reason=reason)
            require_equal(call.result(), {}, f"the result after {reason}")
    sidecar.expect_nothing()


@scenario()
def a_failure_is_not_retried(scene: Scene) -> None:
    sidecar = scene.scripted()
    probe = scene.probe(sidecar)
    failures = [(503, "backend_unavailable"), (503, "backend_recovering"), (429, "overloaded")]

    for key, options in KINDS:
        for status, code in failures:
            call = probe.start("tryLock", key, **options)
            expect_first_request(sidecar).refuse(status, code)
            require_equal(call.error("Unavailable")["code"], code, "the code")

    call = probe.start("tryLock", "k")
    sidecar.expect("POST").disconnect()
    require_equal(call.error("Unavailable")["code"], "no_sidecar", "the code")
    sidecar.expect_nothing()


@scenario(seconds=4)
def only_a_try_fails_while_the_server_is_down(scene: Scene) -> None:
    redis = scene.redis()
    probe = scene.probe(scene.sidecar(backend=redis.backend))
    probe.lock("other").release()
    redis.kill()

    job = probe.start("once", "job", skipIfHeld=True)
    bounded = probe.start("tryLock", "bounded", timeoutMs=LONG_MS)
    for key, options in KINDS:
        error = probe.start("tryLock", key, **options).error("Unavailable", timeout=5)
        require_equal(error["code"], "backend_unavailable", "the code")
    require_waiting(job, bounded)

    redis.start()
    job.event("started", timeout=20)
    require(bounded.result(timeout=20), "the try with a timeout was refused")


@scenario(seconds=8)
def only_a_try_fails_in_a_recovery_pause(scene: Scene) -> None:
    backend = {"redis": {"url": scene.redis().backend["redis"]["url"]}}
    probe = scene.bare_probe()
    sidecar = scene.sidecar(backend=backend, lease={"ttl": "8s", "maxTtl": "8s"})
    probe.call("client", options={"url": sidecar.url})

    job = probe.start("once", "job", skipIfHeld=True)
    bounded = probe.start("tryLock", "bounded", timeoutMs=LONG_MS)
    tries = [probe.start("tryLock", key, **options) for key, options in KINDS]
    for call in [*tries, probe.start("tryLock", "short", timeoutMs=2000)]:
        require_equal(call.error("Unavailable")["code"], "backend_recovering", "the code")

    job.event("started", timeout=20)
    require(bounded.result(timeout=20), "the try with a timeout was refused")


@scenario()
def a_key_that_nobody_uses_is_waited_for(scene: Scene) -> None:
    sidecar = scene.scripted()
    probe = scene.probe(sidecar)

    for reason in ("overdue", "lock_delay", "reserved", "contended", "a_new_reason"):
        call = probe.start("tryLock", "k")
        request = expect_waiter(sidecar, reason)
        require_equal(request.body.get("wait"), None, "the wait for a dead holder")
        request.refuse(423, "held", reason=reason)
        require_equal(call.error("Held")["reason"], reason, "the reason")

    call = probe.start("tryLock", "k")
    expect_waiter(sidecar).refuse(423, "held", reason="held")
    require_equal(call.result(), {}, "the result after another caller has taken over")

    call = probe.start("tryLock", "k", shared=True)
    expect_waiter(sidecar).send("granted", grant())
    require(call.result(), "the try was refused")
    sidecar.expect_nothing()


@scenario()
def an_outage_ends_the_wait_for_a_dead_holder(scene: Scene) -> None:
    sidecar = scene.scripted()
    call = scene.probe(sidecar).start("tryLock", "k")

    stream = expect_waiter(sidecar)
    stream.send("queued", {"position": 1})
    stream.send("failing", problem(503, "backend_timeout"))
    require_equal(call.error("Unavailable")["code"], "backend_timeout", "the code")
    wait_until(stream.is_closed, "the try leaves the queue")
    sidecar.expect_nothing()


@scenario(double=True, seconds=3)
def a_queued_writer_is_held_and_not_an_empty_result(scene: Scene) -> None:
    probe = scene.probe()
    reader, writer = queue_writer(probe)

    error = probe.start("tryLock", "k", shared=True).error("Held", timeout=5)
    require_equal(error["reason"], "reserved", "the reason")

    watch = Stopwatch()
    error = probe.start("tryLock", "k", shared=True, timeoutMs=1000).error("Held")
    require_between(watch.elapsed(), 0.99, 4, "the time of a timeout of 1 s")
    require_equal(error["reason"], "reserved", "the reason after the timeout")

    bounded = probe.start("tryLock", "k", shared=True, timeoutMs=LONG_MS)
    require_waiting(bounded)
    reader.release()
    writer.result()
    require_equal(bounded.result(), {}, "the result once the writer has the key")


@scenario(double=True)
def a_timeout_waits_for_a_queued_writer_to_leave(scene: Scene) -> None:
    probe = scene.probe()
    _, writer = queue_writer(probe)
    bounded = probe.start("tryLock", "k", shared=True, timeoutMs=LONG_MS)
    require_waiting(bounded)

    writer.then("cancel").result()
    require(bounded.result(), "the try was refused")


@scenario(double=True, needs="childTasks")
def a_queued_inner_writer_is_not_a_holder_either(scene: Scene) -> None:
    outer = enclose(scene.probe())
    nest(outer, shared=True).result()
    require_waiting(nest(outer))

    for call in [nest(outer, shared=True, waitMs=0), nest(outer, op="tryLock", shared=True)]:
        require_equal(call.error("Held")["reason"], "reserved", "the reason")


@scenario(seconds=2)
def a_timeout_retries_whatever_retry_for_is(scene: Scene) -> None:
    sidecar = scene.scripted()
    call = scene.probe(sidecar, retryForMs=0).start("tryLock", "k", timeoutMs=LONG_MS)

    expect_first_request(sidecar).refuse(429, "overloaded")
    waiter = expect_waiter(sidecar)
    require_equal(parse_duration(waiter.body["wait"]), LONG_MS, "the wait in ms")
    waiter.send("failing", problem(503, "backend_timeout"))
    expect_first_request(sidecar).send("granted", grant())
    require(call.result(), "the try was refused")


@scenario(seconds=3, cases=["silent", "failed", "queued", "under_a_run"])
def a_timeout_bounds_the_whole_call(scene: Scene, case: str) -> None:
    sidecar = scene.scripted()
    probe = start_command(scene, sidecar.url, entry("k" if case == "under_a_run" else "other", 7))

    watch = Stopwatch()
    call = probe.start("tryLock", "k", timeoutMs=2000, policy=POLICY)
    kind, code = "Unavailable", "timed_out"
    if case == "failed":
        code = "backend_unavailable"
        sidecar.expect("POST").refuse(503, code)
    if case == "queued":
        kind, code = "Held", "held"
        last = expect_waiter(sidecar)
        last.send("queued", {"position": 1})
    else:
        last = sidecar.expect("GET" if case == "under_a_run" else "POST")

    require_equal(call.error(kind)["code"], code, "the code")
    require_between(watch.elapsed(), 1.99, 4.5, "the time of a timeout of 2 s")
    wait_until(last.is_closed, "the client closes the connection")
    sidecar.expect_nothing()


@scenario()
def a_timeout_of_zero_sends_one_request(scene: Scene) -> None:
    sidecar = scene.scripted()
    probe = scene.probe(sidecar)
    probe.start("tryLock", "k", timeoutMs=-1).error("Invalid")

    for status, code, kind in [(423, "held", "Held"), (503, "backend_timeout", "Unavailable")]:
        call = probe.start("tryLock", "k", timeoutMs=0)
        expect_first_request(sidecar).refuse(status, code, reason="overdue")
        require_equal(call.error(kind)["code"], code, "the code")

    call = probe.start("tryLock", "k", timeoutMs=0)
    request = expect_first_request(sidecar)
    time.sleep(QUIET)
    request.send("granted", grant())
    require(call.result(), "the try was refused")


@scenario(double=True, seconds=3)
def a_timeout_does_not_end_the_lease(scene: Scene) -> None:
    probe = scene.probe()
    lease = probe.start("tryLock", "k", timeoutMs=2000)
    require(lease.result(), "the try was refused")

    probe.start("lock", "k", waitMs=2500).error("Held")
    lease.then("check").result()


@scenario(double=True, sidecar=False)
def the_double_fails_a_try_as_an_outage_does(scene: Scene) -> None:
    probe = scene.probe(retryForMs=LONG_MS)
    probe.call("fail")
    for options in ({}, {"timeoutMs": 200}):
        error = probe.start("tryLock", "k", **options).error("Unavailable")
        require_equal(error["code"], "backend_unavailable", "the code")

    cancelled, bounded = (probe.start("tryLock", key, timeoutMs=LONG_MS) for key in "ab")
    require_waiting(cancelled, bounded)
    cancelled.then("cancel").result()
    cancelled.error("Cancelled")

    probe.call("recover")
    require(bounded.result(), "the try was refused")
