"""Rules 4 and 7: the four errors, the retries before a grant, and what a client ignores."""

import json
import time

from ..checks import QUIET, Stopwatch, require, require_between, require_equal, wait_until
from ..scene import Scene, scenario
from ..scripted import expiry, grant, problem
from .acquire import parse_duration

ERRORS = [
    (423, "held", "Held"),
    (429, "limit_reached", "Unavailable"),
    (503, "backend_recovering", "Unavailable"),
    (503, "a_new_code", "Unavailable"),
    (401, "unauthorized", "Invalid"),
    (404, "unknown_policy", "Invalid"),
    (422, "a_new_code", "Invalid"),
]


@scenario(cases=["response", "event"])
def the_status_selects_the_error(scene, case):
    sidecar = scene.scripted()
    probe = scene.probe(sidecar, retryForMs=0)

    for status, code, kind in ERRORS:
        call = probe.start("lock", "k")
        request = sidecar.expect("POST")
        refusal = problem(status, code, reason="a_new_reason", retryAfterMs=1500, aNewField=[{}])
        if case == "response":
            request.respond(status, refusal)
        else:
            request.send("queued", {"position": 1})
            request.send("failed", refusal)
            request.end()

        error = call.error(kind)
        require_equal(error["code"], code, "the code")
        require(refusal["detail"] in error["message"], f"the message lacks the detail: {error}")
        require_equal(error.get("reason"), "a_new_reason", f"the reason of a {status}")
        require_equal(error.get("retryAfterMs"), 1500, f"the delay of a {status}")
        require_equal(error.get("holder"), None, "an unknown holder")


@scenario(cases=["lock", "tryLock", "once", "holder", "failing"])
def every_call_keeps_the_reason_and_the_delay(scene: Scene, case: str) -> None:
    sidecar = scene.scripted()
    probe = scene.probe(sidecar, retryForMs=0)

    for fields in ({"reason": "overloaded", "retryAfterMs": 250}, {}):
        call = probe.start("tryLock" if case == "failing" else case, "k")
        request = sidecar.expect("GET" if case == "holder" else "POST")
        if case == "failing":
            request.send("failing", problem(429, "limit_reached", **fields))
        else:
            request.refuse(429, "limit_reached", **fields)

        error = call.error("Unavailable")
        for name in ("reason", "retryAfterMs"):
            require_equal(error.get(name) or None, fields.get(name), f"the error's {name}")


@scenario()
def a_response_of_another_server_is_one_of_the_four_errors(scene):
    sidecar = scene.scripted()
    probe = scene.probe(sidecar, retryForMs=0)

    for status, kind in [(502, "Unavailable"), (404, "Invalid"), (200, "Unavailable")]:
        call = probe.start("lock", "k")
        sidecar.expect("POST").respond(status, "<html>not a sidecar</html>")
        call.error(kind)


@scenario()
def only_unavailable_is_retried_and_with_the_rest_of_the_wait(scene):
    sidecar = scene.scripted()
    call = scene.probe(sidecar).start("lock", "k", waitMs=60_000)

    first = sidecar.expect("POST")
    time.sleep(QUIET)
    first.refuse(503, "backend_unavailable")
    sidecar.expect("POST").refuse(429, "limit_reached")
    sidecar.expect("POST").disconnect()

    last = sidecar.expect("POST")
    require_between(parse_duration(last.body["wait"]), 45_000, 59_500, "the rest of the wait in ms")
    last.refuse(403, "key_not_allowed")
    call.error("Invalid")


@scenario(seconds=3)
def a_sidecar_may_start_late(scene):
    """It also creates its token file only then."""
    sidecar = scene.sidecar(start=False, sidecar={"auth": "Token"})
    probe = scene.probe(sidecar, tokenFile=str(sidecar.token_file))
    calls = [probe.start("lock", "a", waitMs=0), probe.start("tryLock", "b", timeoutMs=20_000)]

    time.sleep(1.5)
    sidecar.start()
    for call in calls:
        require(call.result(), "the try was refused")


@scenario(seconds=11)
def a_missing_sidecar_is_unavailable_after_ten_seconds(scene):
    sidecar = scene.sidecar(start=False)
    probe = scene.probe(sidecar)

    watch = Stopwatch()
    for call in [probe.start(op, "k") for op in ("lock", "once")]:
        error = call.error("Unavailable", timeout=20)
        require_between(watch.elapsed(), 9, 14, "the time of the retries")
        require_equal(error["code"], "no_sidecar", "the code")
        require(str(sidecar.port) in error["message"], f"the message lacks the address: {error}")


@scenario(seconds=21)
def a_frozen_sidecar_is_unavailable_after_twenty_seconds(scene):
    sidecar = scene.sidecar()
    probe = scene.probe(sidecar)
    sidecar.freeze()

    watch = Stopwatch()
    probe.start("lock", "k").error("Unavailable", timeout=30)
    require_between(watch.elapsed(), 16, 25, "the time until the error")


@scenario(seconds=23)
def keep_alive_comments_keep_a_wait_alive(scene):
    sidecar = scene.scripted()
    call = scene.probe(sidecar).start("lock", "k")
    stream = sidecar.expect("POST")

    stream.send("queued", {"position": 1})
    time.sleep(15)
    stream.send_chunk(b":\n\n")
    time.sleep(6.5)
    stream.send("granted", grant())
    call.result()


@scenario(seconds=5)
def time_in_the_queue_is_not_part_of_an_outage(scene):
    sidecar = scene.scripted()
    call = scene.probe(sidecar, retryForMs=1000).start("lock", "k")

    for _ in range(2):
        stream = sidecar.expect("POST")
        stream.send("queued", {"position": 1})
        time.sleep(1.5)
        stream.disconnect()
    sidecar.grant()
    call.result()


@scenario(seconds=2)
def a_failure_right_after_queued_is_not_retried_forever(scene):
    sidecar = scene.scripted()
    call = scene.probe(sidecar, retryForMs=1000).start("lock", "k")

    def has_given_up():
        if not sidecar.pending.empty():
            stream = sidecar.expect("POST")
            stream.send("queued", {"position": 1})
            stream.send("failed", problem(503, "backend_config"))
            stream.end()
        return call.has("reply")

    wait_until(has_given_up, "the client gives up")
    require_equal(call.error("Unavailable")["code"], "backend_config", "the code")
    require_between(len(sidecar.exchanges), 2, 12, "the number of attempts in a second")


@scenario(cases=["lock", "once"])
def a_pause_that_outlasts_the_retries_ends_them(scene: Scene, case: str) -> None:
    sidecar = scene.scripted()
    call = scene.probe(sidecar, retryForMs=60_000).start(case, "k", waitMs=300)

    stream = sidecar.expect("POST")
    stream.send("queued", {"position": 1})
    time.sleep(QUIET)
    stream.send("failed", problem(503, "backend_recovering", retryAfterMs=105_000))
    stream.end()

    require_equal(call.error("Unavailable").get("retryAfterMs"), 105_000, "the time left")
    require_equal(len(sidecar.exchanges), 1, "the number of attempts")


@scenario(cases=["short", "unknown", "waiting", "skipIfHeld"])
def a_pause_is_retried(scene: Scene, case: str) -> None:
    options, fields = {
        "short": ({"waitMs": 0}, {"retryAfterMs": 2000}),
        "unknown": ({"waitMs": 0}, {}),
        "waiting": ({"waitMs": 60_000}, {"retryAfterMs": 105_000}),
        "skipIfHeld": ({"skipIfHeld": True}, {"retryAfterMs": 105_000}),
    }[case]
    sidecar = scene.scripted()
    call = scene.probe(sidecar, retryForMs=60_000).start("once", "k", **options)

    sidecar.expect("POST").refuse(503, "backend_recovering", **fields)
    sidecar.grant()
    call.event("started")


@scenario(seconds=3, cases=["lock", "token", "mark"])
def a_lack_of_descriptors_names_the_limit(scene: Scene, case: str) -> None:
    sidecar = scene.sidecar()
    options = {"tokenFile": str(sidecar.token_file)} if case == "token" else {}
    probe = scene.probe(sidecar, retryForMs=0, **options)
    # The stream of this run takes the only connection.
    run = probe.work("once", "job", ttlMs=3000)

    probe.exhaust_descriptors()
    if case == "mark":
        run.then("finish")
    error = (run if case == "mark" else probe.start("lock", "k")).error("Unavailable")

    require_equal(error["code"], "not_marked" if case == "mark" else "no_sidecar", "the code")
    require("ulimit -n" in error["message"], f"the message lacks the remedy: {error}")
    require("not responding" not in error["message"], f"the message blames the sidecar: {error}")


@scenario()
def a_waiter_warns_once_of_each_outage_and_keeps_its_place(scene):
    sidecar = scene.scripted()
    probe = scene.probe(sidecar)
    call = probe.start("lock", "k")
    stream = sidecar.expect("POST")

    for code in ("first_outage", "second_outage"):
        stream.send("queued", {"position": 1})
        for _ in range(3):
            stream.send("failing", problem(503, code))
        wait_until(lambda code=code: probe.count_warnings(f"scripted {code}"), "a warning")

    stream.send("granted", grant())
    call.result()
    sidecar.expect_nothing()
    require_equal(probe.count_warnings("scripted"), 2, "the number of warnings")


@scenario(seconds=3)
def a_waiter_learns_that_redis_is_full(scene):
    redis = scene.redis()
    probe = scene.probe(scene.sidecar(backend=redis.backend))
    probe.lock("other").release()

    redis.limit_memory(1)
    call = probe.start("lock", "k")
    wait_until(lambda: probe.count_warnings("maxmemory"), "a warning with the error of Redis")

    redis.limit_memory(0)
    call.result()


@scenario(seconds=3)
def unknown_fields_and_events_are_ignored(scene):
    sidecar = scene.scripted()
    lease = scene.probe(sidecar).start("lock", "k")
    stream = sidecar.expect("POST")
    noise = b": a comment\n\nevent: a_new_event\nid: 7\ndata: not JSON\n\n"
    extra = {"aNewField": {"leaseId": None, "text": "锁"}}

    stream.send_chunk(noise)
    stream.send("granted", {**grant(ttl=2), **extra})
    lease.result()

    # An event may be split anywhere, even within a character.
    stream.send_chunk(noise)
    stream.send("a_new_event", {"reason": "not_owner", **expiry(0)})
    data = json.dumps({**expiry(60), **extra}, ensure_ascii=False)
    for byte in f"event: renewed\ndata: {data}\n\n".encode():
        stream.send_chunk(bytes([byte]))

    time.sleep(2)
    lease.then("check").result()
