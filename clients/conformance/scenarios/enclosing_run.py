"""A client in the command of a `pawl run`, which names its leases in `PAWL_HELD`."""

import re

from ..checks import require, require_equal, wait_until
from ..probe import Call, Probe
from ..scene import Scene, scenario
from ..servers import POLICY, Sidecar

KEY = "deploy/é = 1+"


def entry(key: str, token: int, policy: str = POLICY) -> str:
    """Returns an entry as `pawl run` writes it."""
    escaped = re.sub(rb"[^A-Za-z0-9]", lambda byte: b"%%%02X" % byte[0][0], key.encode())
    return f"{policy}/{escaped.decode()}={token}"


def start_command(scene: Scene, url: str, *entries: str) -> Probe:
    probe = scene.bare_probe(PAWL_URL=url, PAWL_HELD=" ".join(entries))
    probe.call("client")
    return probe


def hold(sidecar: Sidecar, key: str) -> str:
    return entry(key, sidecar.acquire(key)["fencingToken"])


def require_refused(call: Call) -> None:
    error = call.error("Invalid")
    require_equal(error["code"], "nested_lock", "the code")
    require("PAWL_FENCING_TOKEN" in error["message"], f"the token's variable is not named: {error}")


@scenario()
def the_key_of_an_enclosing_run_is_invalid(scene: Scene) -> None:
    sidecar = scene.sidecar()
    entries = ["junk", "test/%ZZ=1", hold(sidecar, KEY), hold(sidecar, "innermost")]
    probe = start_command(scene, sidecar.url, *entries)

    for op in ("lock", "tryLock", "once", "lead"):
        require_refused(probe.start(op, KEY))
    for options in ({"reentrant": True}, {"shared": True}, {"policy": POLICY}, {"permits": 1}):
        require_refused(probe.start("lock", KEY, **options))
    require_refused(probe.start("lock", ["free", KEY]))
    probe.lock("free")


@scenario()
def the_variable_counts_only_while_its_lease_lasts(scene: Scene) -> None:
    sidecar = scene.sidecar()
    run = sidecar.acquire("k")
    other_policy = entry("other", sidecar.acquire("other")["fencingToken"], "elsewhere")
    probe = start_command(scene, sidecar.url, entry("k", run["fencingToken"]), other_policy)
    probe.start("lock", "other", waitMs=0).error("Held")

    sidecar.release(run)
    probe.lock("k")
    probe.start("lock", "k", waitMs=0).error("Held")


@scenario()
def a_reader_may_join_an_enclosing_reader(scene: Scene) -> None:
    sidecar = scene.sidecar()
    _, run = sidecar.request("POST", f"/v1/locks/{POLICY}/k", {"mode": "shared"})
    probe = start_command(scene, sidecar.url, entry("k", run["fencingToken"]))

    probe.lock("k", shared=True)
    require_refused(probe.start("lock", "k"))


@scenario()
def permits_are_invalid_only_if_enclosing_runs_have_all(scene: Scene) -> None:
    sidecar = scene.sidecar()
    probe = start_command(scene, sidecar.url, hold(sidecar, "k"), hold(sidecar, "k~1"))

    require_refused(probe.start("lock", "k", permits=2))
    require_equal(probe.lock("k", permits=3).result()["permit"], 2, "the free permit")


@scenario()
def only_a_key_in_the_variable_costs_a_request_which_is_retried(scene: Scene) -> None:
    sidecar = scene.scripted()
    probe = start_command(scene, sidecar.url, entry("outer", 7))
    lease = probe.start("lock", "k")
    sidecar.grant()
    lease.result()

    call = probe.start("lock", "outer")
    sidecar.expect("GET").refuse(503, "backend_unavailable")
    holders = [{"owner": "run", "mode": "exclusive", "fencingToken": 7}]
    sidecar.expect("GET").respond(200, {"policy": POLICY, "held": True, "holders": holders})
    require_refused(call)


@scenario()
def a_cancellation_ends_the_request_that_confirms_the_run(scene: Scene) -> None:
    sidecar = scene.scripted()
    call = start_command(scene, sidecar.url, entry("k", 7)).start("lock", "k")
    request = sidecar.expect("GET")

    call.then("cancel").result()
    call.error("Cancelled", timeout=5)
    wait_until(request.is_closed, "the client closes the connection")
    sidecar.expect_nothing()


@scenario()
def a_recovery_pause_does_not_fail_the_request_that_confirms_the_run(scene: Scene) -> None:
    sidecar = scene.scripted()
    lease = start_command(scene, sidecar.url, entry("k", 7)).start("lock", "k")

    state = {"policy": POLICY, "held": False, "holders": [], "reason": "recovering"}
    sidecar.expect("GET").respond(200, state)
    sidecar.grant()
    lease.result()
