"""`lock` and `tryLock`, with their options and their cancellation."""

import random
import re
import string
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import unquote

from ..checks import QUIET, Stopwatch, require, require_between, require_equal, wait_until
from ..scene import scenario
from ..scripted import grant

UNITS_MS = {"h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}


def parse_duration(text):
    """Returns the milliseconds of a duration, which must be in the strictest form of the API."""
    require(re.fullmatch(r"(\d{1,5}(h|ms|m|s)){1,4}", text), f"{text!r} is not a duration")
    return sum(int(count) * UNITS_MS[unit] for count, unit in re.findall(r"(\d+)(\D+)", text))


@scenario(double=True, seconds=3)
def tokens_increase_under_eight_callers(scene):
    probe = scene.probe()
    tokens, holders = [], []

    def cycle(_):
        lease = probe.lock("k")
        holders.append(lease)
        tokens.append(lease.token)
        lease.then("check").result()
        require_equal(len(holders), 1, "the number of holders")
        holders.remove(lease)
        lease.release()

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(cycle, range(120)))
    require_equal(tokens, sorted(set(tokens)), "the order of the tokens")


@scenario(double=True)
def a_try_and_a_bounded_wait(scene):
    """The holder is the same client, which makes no difference."""
    probe = scene.probe()
    first = probe.lock("k", owner="first")

    watch = Stopwatch()
    require_equal(probe.start("tryLock", "k").result(), {}, "the result of a try")
    probe.start("lock", "k", waitMs=0).error("Held")
    require_between(watch.elapsed(), 0, 3, "the time of two tries")

    watch = Stopwatch()
    held = probe.start("lock", "k", waitMs=500).error("Held")
    require_between(watch.elapsed(), 0.49, 3, "the time of a wait of 0.5 s")
    require_equal((held["holder"], held["reason"]), ("first", "held"), "the holder and reason")

    first.release()
    require(probe.start("tryLock", "k").token > first.token, "the next token is not larger")


@scenario(seconds=2)
def a_wait_may_exceed_max_wait(scene):
    sidecar = scene.sidecar(acquire={"maxWait": "100ms"})
    probe = scene.probe(sidecar)
    rivals = [sidecar.acquire("bounded"), sidecar.acquire("unlimited")]

    waiters = [probe.start("lock", "bounded", waitMs=60_000), probe.start("lock", "unlimited")]
    sidecar.wait_for_waiters(2)
    time.sleep(QUIET)
    require(not any(waiter.has("reply") for waiter in waiters), "a wait has ended early")

    for rival, waiter in zip(rivals, waiters, strict=True):
        sidecar.release(rival)
        require(waiter.token > rival["fencingToken"], "the next token is not larger")


@scenario(double=True)
def shared_leases_exclude_only_exclusive_ones(scene):
    probe = scene.probe()
    readers = [probe.lock("k", shared=True, waitMs=0) for _ in range(2)]

    for reader in readers:
        probe.start("lock", "k", waitMs=0).error("Held")
        reader.release()

    probe.lock("k", waitMs=1000)
    probe.start("lock", "k", shared=True, waitMs=0).error("Held")


@scenario(double=True)
def several_keys_are_acquired_all_or_none(scene):
    probe = scene.probe()
    blocker = probe.lock("b")
    probe.start("lock", ["b", "a"], waitMs=0).error("Held")
    probe.lock("a", waitMs=1000).release()
    blocker.release()

    both = probe.lock(["b", "a"])
    require_equal(sorted(both.result()["tokens"]), ["a", "b"], "the keys with a token")
    require(both.result()["tokens"]["b"] > blocker.token, "the token of b is not larger")
    for key in "ab":
        probe.start("lock", key, waitMs=0).error("Held")

    both.release()
    require_equal(list(probe.lock(["a"]).result()["tokens"]), ["a"], "the keys of a list of one")


@scenario(double=True)
def the_token_of_several_keys_is_that_of_the_first(scene):
    probe = scene.probe()
    for keys in (["b", "a", "c"], ["c", "b", "c"]):
        lease = probe.lock(keys)
        grant = lease.result()
        require_equal(grant.get("token"), grant["tokens"][keys[0]], f"the token of {keys}")
        lease.release()


@scenario(double=True)
def each_call_may_name_its_policy(scene):
    sidecar = None if scene.uses_double else scene.sidecar(policies=["one", "two"])
    probe = scene.probe(sidecar, policy="one")

    probe.lock("k")
    probe.start("lock", "k", policy="one", waitMs=0).error("Held")
    probe.lock("k", policy="two", waitMs=0)


@scenario(double=True)
def the_default_policy_of_dev_is_named_default(scene):
    probe = scene.probe(None if scene.uses_double else scene.sidecar(dev=True))

    probe.lock("k")
    probe.start("lock", "k", policy="default", waitMs=0).error("Held")
    probe.lock("k", policy="other", waitMs=0)

    run = probe.work("once", "job", occurrence="first")
    run.then("finish")
    run.result()
    repeated = probe.start("once", "job", occurrence="first", policy="default")
    require_equal(repeated.result(), {"ran": False}, "the result in the same policy")
    probe.work("once", "job", occurrence="first", policy="other").then("finish")


@scenario(double=True, seconds=3)
def min_hold_outlasts_the_release(scene):
    probe = scene.probe()
    watch = Stopwatch()
    probe.lock("k", minHoldMs=2000).release()

    held = probe.start("lock", "k", waitMs=0).error("Held")
    require_equal(held["reason"], "min_hold", "the reason")
    probe.lock("k")
    require_between(watch.elapsed(), 1.9, 6, "the time until the next grant")


@scenario(double=True)
def odd_keys_arrive_unchanged(scene):
    sidecar = None if scene.uses_double else scene.sidecar()
    probe = scene.probe(sidecar)
    keys = ["a/b", "a%2Fb", "/a//b/", "a b+c", "?x=1&y#z", "100%", "ü/锁/🔒", "a\\b", "...", "-"]
    keys += ["a", "a#b", "#", "<a>", '"quoted"', "data: x", ";=:@[]{}|^`", "x" * 253]

    for key in keys:
        require_equal(list(probe.lock(key, waitMs=0).result()["tokens"]), [key], "the granted key")
    if sidecar:
        held = [lease["key"] for lease in sidecar.overview()["leases"]]
        require_equal(sorted(held), sorted(keys), "the keys at the sidecar")

    # An HTTP client that resolves dot segments would lock another key, or call another path.
    for key in ["", ".", "..", "a/../b", "a\nb", "a\x00b", "x" * 254, "ü" * 127, []]:
        probe.start("lock", key, waitMs=0).error("Invalid")


@scenario(cases=["lock", "once"])
def a_key_is_escaped_in_the_path(scene, op):
    """A server takes a raw `#` or `?` for the end of the path, and would lock another key."""
    sidecar = scene.scripted()
    probe = scene.probe(sidecar)
    # The characters of a path segment, from section 3.3 of RFC 3986.
    valid_segment = re.compile(r"([\w.~!$&'()*+,;=:@-]|%[0-9A-Fa-f]{2})+", re.ASCII)

    for character in string.punctuation + " ü锁🔒":
        key = f"a{character}41"
        call = probe.start(op, key)
        request = sidecar.expect("POST")

        segment = request.path.partition("/-/")[2]
        require(valid_segment.fullmatch(segment), f"the key {key!r} is sent as {segment!r}")
        require_equal(unquote(segment), key, "the decoded key")
        request.refuse(423, "held")
        call.error("Held")


@scenario(double=True)
def options_beyond_the_limits_of_every_sidecar_are_invalid(scene):
    probe = scene.probe()
    day_ms = 24 * UNITS_MS["h"]
    keys = [f"k{number}" for number in range(65)]

    probe.start("lock", keys).error("Invalid")
    for options in ({"ttlMs": 99}, {"maxHoldMs": 99}, {"shared": True, "minHoldMs": 1000}):
        probe.start("lock", "k", **options).error("Invalid")
    for options in (
        {"keepMs": 0},
        {"keepMs": 30 * day_ms + 1},
        {"keepMs": 400 * day_ms + 1, "occurrence": "today"},
        {"occurrence": ""},
        {"occurrence": "ü" * 64 + "x"},
    ):
        probe.start("once", "k", **options).error("Invalid")

    probe.lock(keys[:64])
    probe.work("once", "message", keepMs=30 * day_ms)
    probe.work("once", "job", keepMs=400 * day_ms, occurrence="ü" * 64)


@scenario()
def odd_durations_are_rounded_up_to_milliseconds(scene):
    sidecar = scene.scripted()
    probe = scene.probe(sidecar)
    durations = [(0, 0), (0.25, 1), (1100, 1100), (100_000, 100_000), (123_456_789, 123_456_789)]

    for given, expected in durations:
        call = probe.start("lock", "k", ttlMs=given, maxHoldMs=given, minHoldMs=given)
        request = sidecar.expect("POST")
        for field in ("ttl", "maxHold", "minHold"):
            require_equal(parse_duration(request.body.get(field, "")), expected, f"{field} in ms")
        request.refuse(423, "held")
        call.error("Held")

    for options in ({"waitMs": -1}, {"ttlMs": -1000}):
        probe.start("lock", "k", **options).error("Invalid")


@scenario()
def an_acquire_requests_a_renewed_stream_with_the_longest_notice(scene):
    sidecar = scene.scripted()
    probe = scene.probe(sidecar)

    for op in ("lock", "tryLock", "once", "lead"):
        probe.start(op, "k")
        request = sidecar.expect("POST")
        body = request.body

        require_equal(request.path, f"/v1/{'once' if op == 'once' else 'locks'}/-/k", "the path")
        require_equal(request.headers["Accept"], "text/event-stream", "Accept")
        require_equal(body.get("renew"), "auto", "renew")
        require_equal(parse_duration(body.get("notice", "0s")), UNITS_MS["h"], "notice in ms")

        if op != "tryLock":
            waiting = (body.get("wait"), bool(body.get("skipIfHeld")))
            require_equal(waiting, ("unlimited", False), f"wait and skipIfHeld of {op}")


@scenario(seconds=4)
def a_try_gets_the_key_of_a_dead_sidecar_after_its_lock_delay(scene):
    """Nobody holds the key during the lock delay, so a try must not skip its work."""
    spec = {"backend": scene.redis().backend, "lease": {"ttl": "1s", "lockDelay": "3s"}}
    dead, sidecar = scene.sidecar(**spec), scene.sidecar(**spec)
    probe = scene.probe(sidecar)

    require(dead.acquire("k"), "the key is not free")
    dead.kill()
    wait_until(
        lambda: sidecar.request("GET", "/v1/locks/test/k")[1].get("reason") == "lock_delay",
        "the lock delay begins",
    )
    require(probe.start("tryLock", "k").result(), "the try was refused")


@scenario(double=True, cases=["lock", "once", "lead"])
def a_cancelled_waiter_leaves_the_queue(scene, op):
    sidecar = None if scene.uses_double else scene.sidecar()
    probe = scene.probe(sidecar)
    holder = probe.lock("k")

    waiter = probe.start(op, "k")
    if sidecar:
        sidecar.wait_for_waiters(1)
    else:
        time.sleep(QUIET)

    waiter.then("cancel").result()
    # Whether a cancelled `lead` returns or fails depends on the language.
    if op != "lead" or "error" in waiter.reply():
        waiter.error("Cancelled")
    if sidecar:
        sidecar.wait_for_waiters(0)

    holder.release()
    probe.lock("k", waitMs=1000)
    require(not waiter.has("started"), "the cancelled work has started")


@scenario(cases=["before_head", "after_head"])
def a_grant_for_a_cancelled_acquire_is_closed(scene, moment):
    sidecar = scene.scripted()
    waiter = scene.probe(sidecar).start("lock", "k")
    stream = sidecar.expect("POST")
    if moment == "after_head":
        stream.send("queued", {"position": 1})

    waiter.then("cancel").result()
    waiter.error("Cancelled")
    stream.send("granted", grant())
    wait_until(stream.is_closed, "the client closes the stream")


@scenario(double=True)
def a_cancellation_after_the_grant_keeps_the_lease(scene):
    probe = scene.probe()
    lease = probe.lock("k")

    lease.then("cancel").result()
    probe.start("lock", "k", waitMs=QUIET * 1000).error("Held")
    lease.then("check").result()


@scenario(seconds=10)
def two_thousand_cancelled_acquires_leave_no_lease(scene):
    """The cancellations race with connecting, with sending, with the queue and with the grant."""
    sidecar = scene.sidecar()
    probe = scene.probe(sidecar)

    def race(number):
        call = probe.start("lock", f"k{number % 8}")
        time.sleep(random.choice([0, 0, 0.001, 0.003, 0.01]))
        call.then("cancel")
        if "ok" in call.reply():
            call.release()
            return False
        return bool(call.error("Cancelled"))

    with ThreadPoolExecutor(16) as pool:
        cancelled = sum(pool.map(race, range(2000)))
    require(cancelled > 0, "no acquire was cancelled")

    def is_empty():
        overview = sidecar.overview()
        return overview["leaseCount"] == overview["waiters"] == 0

    wait_until(is_empty, "no lease and no waiter is left", 2)
