"""Rule 5: `once` marks a run only after its success."""

import time

from ..checks import QUIET, Stopwatch, require, require_between, require_equal
from ..scene import Scene, scenario

MAX_OCCURRENCES = 256


def run_successfully(probe, **options):
    """Runs the job `k`, which must not be done yet."""
    run = probe.work("once", "k", **options)
    run.then("finish")
    require_equal(run.result(), {"ran": True}, "the result")


def require_done(probe, **options):
    run = probe.start("once", "k", **options)
    require_equal(run.result(), {"ran": False}, "the result")
    require(not run.has("started"), "the work has run again")


@scenario(double=True, seconds=3)
def a_run_without_an_occurrence_is_done_for_the_time_keep(scene):
    probe = scene.probe()
    probe.send("once", key="k").error("Invalid")

    run_successfully(probe, keepMs=2000)
    require_done(probe, keepMs=2000)
    time.sleep(2.1)
    run_successfully(probe, keepMs=2000)


@scenario(double=True)
def each_occurrence_runs_once(scene):
    probe = scene.probe()
    for occurrence in ("2027-01-30", "2027-01-31"):
        run_successfully(probe, occurrence=occurrence)
    for occurrence in ("2027-01-30", "2027-01-31"):
        require_done(probe, occurrence=occurrence)


@scenario(double=True, seconds=10)
def a_key_remembers_its_last_256_occurrences(scene: Scene) -> None:
    probe = scene.probe()
    for number in range(MAX_OCCURRENCES + 1):
        run_successfully(probe, occurrence=str(number), keepMs=3_600_000)

    for number in (1, MAX_OCCURRENCES):
        require_done(probe, occurrence=str(number))
    run_successfully(probe, occurrence="0")


@scenario(double=True, seconds=10)
def a_burst_without_keep_is_refused_instead_of_forgotten(scene: Scene) -> None:
    probe = scene.probe()
    for number in range(MAX_OCCURRENCES):
        run_successfully(probe, occurrence=str(number))

    run = probe.start("once", "k", occurrence="new")
    error = run.error("Invalid")
    require(not run.has("started"), "the work has started")
    require_equal(error["code"], "too_many_occurrences", "the code")
    require_between(error.get("retryAfterMs") or 0, 86_000_000, 86_401_000, "the delay in ms")
    require("keep" in error["message"], f"the message lacks a remedy: {error}")

    require_done(probe, occurrence="0")
    probe.lock("k", waitMs=3000).release()
    probe.work("once", "other", occurrence="new")

    # The mark is then no longer full of runs without `keep`.
    run_successfully(probe, occurrence="new", keepMs=3_600_000)
    run_successfully(probe, occurrence="newer")


@scenario(cases=["wait", "skip"])
def a_refused_burst_is_neither_retried_nor_skipped(scene: Scene, case: str) -> None:
    sidecar = scene.scripted()
    run = scene.probe(sidecar).start("once", "k", skipIfHeld=case == "skip")

    sidecar.expect("POST").refuse(422, "too_many_occurrences", retryAfterMs=50)
    error = run.error("Invalid")
    require_equal(error["code"], "too_many_occurrences", "the code")
    require_equal(error.get("retryAfterMs"), 50, "the delay")
    sidecar.expect_nothing()


@scenario(double=True)
def a_waiter_takes_over_only_from_a_failed_run(scene):
    probe = scene.probe()
    first = probe.work("once", "k")
    second = probe.start("once", "k")
    probe.start("once", "k", waitMs=QUIET * 1000).error("Held")
    require(not second.has("started"), "two runs overlap")

    first.then("finish", error="boom")
    require_equal(first.error("Work")["workError"], "boom", "the work's error")

    second.event("started")
    third = probe.start("once", "k")
    second.then("finish")
    require_equal((second.result(), third.result()), ({"ran": True}, {"ran": False}), "the results")


@scenario(double=True)
def skip_if_held_does_not_wait_for_a_run(scene):
    probe = scene.probe()
    probe.work("once", "k", keepMs=60_000)
    probe.start("once", "k", keepMs=60_000, skipIfHeld=True).error("Held", timeout=3)


@scenario()
def a_killed_run_is_not_done(scene):
    sidecar = scene.sidecar()
    killed, probe = scene.probe(sidecar), scene.probe(sidecar)
    killed.work("once", "k")

    killed.process.kill()
    run_successfully(probe, waitMs=2000)


@scenario(double=True)
def a_cancelled_run_is_not_done_even_if_its_work_returns(scene):
    """Work that stops early because of the cancellation may return like work that is complete."""
    probe = scene.probe()
    run = probe.work("once", "k")

    run.then("cancel").result()
    time.sleep(QUIET)
    run.then("finish")
    run.error("Cancelled")
    run_successfully(probe, waitMs=3000)


@scenario(double=True, seconds=3, cases=["returns", "fails"])
def a_lost_run_is_not_done_and_keeps_the_error_of_its_work(scene, case):
    """The sidecar would still accept the mark, because the signal comes before the deadline."""
    probe = scene.probe()
    run = probe.work("once", "k", maxHoldMs=4000, marginMs=2500)
    run.event("lost")

    work_error = "boom" if case == "fails" else None
    run.then("finish", error=work_error)
    require_equal(run.error("Lost").get("workError"), work_error, "the work's error")
    run_successfully(probe)


def finished_scripted_run(scene, **times):
    """Returns a scripted sidecar, a stream, and a run whose work has just succeeded."""
    sidecar = scene.scripted()
    run = scene.probe(sidecar).start("once", "k")
    stream = sidecar.grant(**times)
    run.event("started")
    run.then("finish")
    return sidecar, stream, run


@scenario()
def the_mark_is_retried_while_the_stream_stays_open(scene):
    sidecar, stream, run = finished_scripted_run(scene)

    sidecar.expect("DELETE").refuse(503, "backend_no_answer")
    sidecar.expect("DELETE").disconnect()
    require(not stream.is_closed(), "the client closed the stream before the run was marked")

    request = sidecar.confirm_release(stream)
    require(request.path.endswith("?done=true"), "the last release did not mark the run")
    require_equal(run.result(), {"ran": True}, "the result")


@scenario(seconds=3)
def an_unconfirmed_mark_is_an_error_by_the_deadline(scene):
    sidecar, _, run = finished_scripted_run(scene, ttl=3)
    watch = Stopwatch()

    sidecar.expect("DELETE")
    require_equal(run.error("Unavailable")["code"], "not_marked", "the code")
    require_between(watch.elapsed(), 0, 4.5, "the time until the error")


@scenario(seconds=3)
def the_timeout_of_a_last_retry_does_not_hide_why_the_mark_failed(scene: Scene) -> None:
    sidecar, _, run = finished_scripted_run(scene, ttl=3)

    sidecar.expect("DELETE").refuse(503, "backend_full")
    sidecar.expect("DELETE")
    message = run.error("Unavailable")["message"]
    require("scripted backend_full" in message, f"the message lacks the cause: {message}")


@scenario()
def a_refused_mark_is_a_loss(scene):
    sidecar, _, run = finished_scripted_run(scene)

    sidecar.expect("DELETE").refuse(410, "lease_lost", reason="not_owner")
    require_equal(run.error("Lost")["reason"], "not_owner", "the reason")
