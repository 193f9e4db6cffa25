"""Rule 5: with `renewByClient`, a leader renews its lease, and ignores the responses."""

import json
import time

from ..checks import QUIET, Stopwatch, require, require_between, require_equal, wait_until
from ..probe import Call
from ..scene import Scene, scenario
from ..scripted import Exchange, ScriptedSidecar, expiry, grant

TTL = 3.0
INTERVAL = TTL / 5
OPTIONS = {"renewByClient": True, "ttlMs": TTL * 1000}


@scenario(seconds=5)
def a_frozen_leader_is_replaced(scene: Scene) -> None:
    sidecar = scene.sidecar()
    probe = scene.probe(sidecar)
    leader = probe.work("lead", "k", **OPTIONS)

    probe.freeze()
    rival = sidecar.acquire("k", wait=3 * TTL)
    require(rival, "the frozen leader has kept its key")
    probe.resume()
    leader.then("check").error("Lost")

    leader.then("finish")
    sidecar.release(rival)
    require(leader.event("started")["token"] > rival["fencingToken"], "the token is not larger")


@scenario(seconds=5)
def a_frozen_leader_keeps_its_key_by_default(scene: Scene) -> None:
    sidecar = scene.sidecar()
    probe = scene.probe(sidecar)
    leader = probe.work("lead", "k", ttlMs=TTL * 1000)

    probe.freeze()
    require(not sidecar.acquire("k", wait=1.5 * TTL), "the leader has lost its key")
    probe.resume()
    leader.then("check").result()


@scenario(double=True, seconds=7)
def a_healthy_leader_keeps_its_key(scene: Scene) -> None:
    sidecar = None if scene.uses_double else scene.sidecar(sidecar={"auth": "Token"})
    probe = scene.probe(sidecar, **({"tokenFile": str(sidecar.token_file)} if sidecar else {}))
    leader = probe.work("lead", "k", **OPTIONS)

    time.sleep(2 * TTL)
    leader.then("check").result()

    leader.then("finish")
    leader.result()
    probe.exit()


@scenario(seconds=15)
def a_leader_survives_a_short_outage(scene: Scene) -> None:
    """The sidecar holds back the responses to the renewals meanwhile."""
    redis = scene.redis()
    probe = scene.probe(scene.sidecar(backend=redis.backend))
    leader = probe.work("lead", "k", renewByClient=True, ttlMs=10_000)

    time.sleep(3)
    redis.freeze()
    time.sleep(3.5)
    redis.resume()

    time.sleep(7)
    leader.then("check").result()


def scripted_leader(scene: Scene, **options: float) -> tuple[ScriptedSidecar, Exchange, Call]:
    """Returns a scripted sidecar, a stream, and a leader whose first renewal has been answered."""
    sidecar = scene.scripted()
    leader = scene.probe(sidecar).start("lead", "k", **OPTIONS, **options)
    stream = sidecar.expect("POST")
    require_equal(stream.body["renew"], "manual", "the renewal mode")

    granted = grant(ttl=TTL)
    stream.send("granted", granted)
    renewal = sidecar.expect("POST")
    require_equal(renewal.path, f"/v1/leases/{granted['leaseId']}/renew", "the path")
    require_equal(renewal.body, {}, "the body")

    confirm(renewal)
    stream.send("renewed", expiry(TTL))
    return sidecar, stream, leader


def confirm(renewal: Exchange) -> None:
    renewal.respond(200, json.dumps({"state": "held", **expiry(60)}))


@scenario(seconds=5, cases=["silent", "refused", "gone", "cut"])
def a_response_is_no_loss(scene: Scene, case: str) -> None:
    sidecar, stream, leader = scripted_leader(scene)
    stream.send("renewed", expiry(60))
    watch = Stopwatch()

    renewals = []
    for _ in range(6):
        renewals.append(renewal := sidecar.expect("POST"))
        if case == "refused":
            renewal.refuse(503, "backend_unavailable")
        elif case == "gone":
            renewal.refuse(410, "lease_lost", reason="not_owner")
        elif case == "cut":
            renewal.disconnect()

    require_between(watch.elapsed(), 4 * INTERVAL, 10 * INTERVAL, "the time of six renewals")
    leader.then("check").result()
    if case == "silent":
        wait_until(renewals[0].is_closed, "the client gives up an unanswered renewal")


@scenario(seconds=4)
def a_response_extends_nothing(scene: Scene) -> None:
    sidecar, _, leader = scripted_leader(scene)

    def is_lost() -> bool:
        if not sidecar.pending.empty():
            confirm(sidecar.expect("POST"))
        return leader.has("lost")

    wait_until(is_lost, "the loss signal")
    require_equal(leader.event("lost")["reason"], "deadline", "the reason")


@scenario(seconds=5)
def renewals_last_until_the_release(scene: Scene) -> None:
    """The key must stay locked while the work stops."""
    sidecar, _, leader = scripted_leader(scene, marginMs=TTL * 500)
    leader.event("lost")

    def renewals() -> int:
        return sum(each.path.endswith("/renew") for each in sidecar.exchanges)

    at_loss = renewals()
    wait_until(lambda: renewals() >= at_loss + 2, "renewals after the loss")

    leader.then("finish")
    wait_until(lambda: any(each.method == "DELETE" for each in sidecar.exchanges), "the release")
    time.sleep(QUIET)

    count = renewals()
    time.sleep(2 * INTERVAL)
    require_equal(renewals(), count, "the number of renewals after the release")
