"""Rule 6: settings, proxies, forks, and what a client leaves behind."""

from ..checks import require, require_between, require_equal, wait_until
from ..scene import scenario

# The threads, tasks or descriptors that a runtime may add by itself.
SLACK = 15


@scenario()
def the_environment_has_the_address_the_policy_and_the_token(scene):
    sidecar = scene.sidecar(policies=["one", "two"], sidecar={"auth": "Token"})
    variables = {"PAWL_POLICY": "two", "PAWL_TOKEN_FILE": str(sidecar.token_file)}
    probe = scene.bare_probe(PAWL_URL=f"{sidecar.url}/", **variables)
    probe.call("client")

    lease = probe.lock("k")
    require_equal(sidecar.overview("two")["leaseCount"], 1, "the number of leases")
    lease.release()

    # Only the `DELETE` can mark a run, so this shows that it has the token too.
    run = probe.work("once", "job")
    run.then("finish")
    require_equal(run.result(), {"ran": True}, "the result")


@scenario()
def a_missing_bearer_token_is_invalid(scene):
    probe = scene.probe(scene.sidecar(sidecar={"auth": "Token"}))
    require_equal(probe.start("lock", "k").error("Invalid")["code"], "unauthorized", "the code")


@scenario()
def a_bad_url_is_invalid_and_arguments_override_the_environment(scene):
    sidecar = scene.sidecar()
    probe = scene.bare_probe(PAWL_URL="memory", PAWL_POLICY="other", PAWL_TOKEN_FILE="")

    require("PAWL_URL" in probe.send("client").error("Invalid")["message"], "no remedy is named")
    for url in ("127.0.0.1:4600", "https://127.0.0.1:4600", "http://127.0.0.1:port", "unix:"):
        probe.send("client", options={"url": url}).error("Invalid")

    probe.call("client", options={"url": sidecar.url, "policy": "test"})
    probe.lock("k")


@scenario()
def the_error_for_a_bad_url_does_not_quote_it(scene):
    secret = "S3CRET"
    probe = scene.bare_probe(PAWL_URL=f"redis://u:{secret}@127.0.0.1:1")

    # The message of a URL parser often has the whole input, or the part that it took for a port.
    for options in (
        {},
        {"url": f"postgres://127.0.0.1:1/app?password={secret}"},
        {"url": f"http://u:{secret}@127.0.0.1:1"},
        {"url": f"http://127.0.0.1:1?token={secret}"},
        {"url": f"http://127.0.0.1:{secret}"},
    ):
        message = probe.send("client", options=options).error("Invalid")["message"]
        require(secret not in message, f"the error reveals a secret: {message}")


@scenario()
def whitespace_around_a_url_is_ignored(scene):
    sidecar = scene.sidecar()
    probe = scene.bare_probe(PAWL_URL=f" {sidecar.url}\r")

    probe.call("client")
    probe.lock("tcp")
    probe.call("client", options={"url": f"\tunix:{sidecar.socket} \r\n"})
    probe.lock("unix")
    require_equal(sidecar.overview()["leaseCount"], 2, "the number of leases")

    probe = scene.bare_probe(PAWL_URL="memory:\r")
    probe.call("client")
    probe.call("hold", key="k")
    probe.start("lock", "k", waitMs=0).error("Held")

    # This client has the default address, and does not connect.
    scene.bare_probe(PAWL_URL="\r").call("client")


@scenario(needs="setenv")
def importing_reads_no_settings(scene):
    sidecar = scene.sidecar()
    probe = scene.bare_probe(PAWL_URL="memory:")

    probe.call("setenv", name="PAWL_URL", value=sidecar.url)
    probe.call("client")
    probe.lock("k")
    require_equal(sidecar.overview()["leaseCount"], 1, "the number of leases")


@scenario()
def a_unix_url_works(scene):
    sidecar = scene.sidecar()
    probe = scene.bare_probe(PAWL_URL=f"unix:{sidecar.socket}")

    probe.call("client")
    lease = probe.lock("k")
    require(not sidecar.acquire("k"), "the key is not held")
    lease.release()
    require(sidecar.acquire("k"), "the key is still held")


@scenario()
def proxy_variables_are_ignored(scene):
    sidecar, proxy = scene.sidecar(), scene.scripted()
    names = ("HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy")
    variables = {**dict.fromkeys(names, proxy.url), "NO_PROXY": "", "no_proxy": ""}
    # Go never uses a proxy for a loopback address or for `localhost` in lower case.
    url = f"http://LOCALHOST:{sidecar.port}"
    # Node.js reads these variables only if it is told to.
    probe = scene.bare_probe(PAWL_URL=url, NODE_USE_ENV_PROXY="1", **variables)

    probe.call("client")
    probe.lock("k").release()
    require_equal(proxy.log(), "", "the proxy's log")


@scenario(double=True, seconds=4)
def no_thread_timer_or_descriptor_is_left(scene):
    probe = scene.probe()

    def cycle():
        lease = probe.lock("k", ttlMs=60_000)
        probe.start("lock", "k", waitMs=0).error("Held")
        waiter = probe.start("lock", "k")
        waiter.then("cancel")
        waiter.error("Cancelled")
        lease.release()

    def count():
        return probe.call("resources")["count"], probe.count_descriptors()

    cycle()
    limits = [before + SLACK for before in count()]
    for _ in range(3 * SLACK):
        cycle()

    wait_until(
        lambda: all(found <= limit for found, limit in zip(count(), limits, strict=True)),
        f"at most {limits[0]} threads, tasks and timers, and {limits[1]} descriptors",
        3,
    )
    probe.exit()


@scenario(seconds=3)
def a_lost_lease_leaves_nothing_behind(scene):
    probe = scene.probe()
    limit = probe.call("resources")["count"] + SLACK

    for lease in [probe.lock(f"k{number}", maxHoldMs=1500) for number in range(3 * SLACK)]:
        lease.event("lost")
        lease.then("release").error("Lost")

    wait_until(lambda: probe.call("resources")["count"] <= limit, f"at most {limit} resources", 3)
    probe.exit()


@scenario(seconds=5)
def many_leases_are_signalled_when_the_sidecar_dies(scene):
    sidecar = scene.sidecar(lease={"ttl": "1m"})
    probe = scene.probe(sidecar)
    probe.lock("first")
    limit = probe.count_threads() + SLACK

    leases = [probe.lock(f"k{number}") for number in range(400)]
    if "threadPerLease" in scene.features:
        # One thread reads the stream, and one waits to call the handler.
        limit += 2 * len(leases)
    wait_until(lambda: probe.count_threads() <= limit, f"at most {limit} threads", 3)

    # Java runs up to 64 handlers at once.
    sidecar.kill()
    for lease in leases:
        lease.event("lost")
        require_between(probe.count_threads(), 1, limit + 64, "the number of threads")


@scenario(needs="close")
def a_client_connects_on_first_use_and_disconnects_on_close(scene):
    sidecar = scene.sidecar()
    probe = scene.bare_probe(PAWL_URL=sidecar.url)
    before = probe.count_descriptors("socket")

    probe.call("client")
    require_equal(probe.count_descriptors("socket"), before, "the number of sockets")

    lease = probe.lock("k")
    probe.call("close")
    require(not sidecar.acquire("k"), "closing the client released its lease")
    lease.release()

    probe.call("close")
    wait_until(lambda: probe.count_descriptors("socket") == before, "all sockets are closed", 3)


@scenario(needs="fork", cases=["with_hooks", "without_hooks"])
def a_forked_child_uses_neither_the_lease_nor_the_connections_of_its_parent(scene, case):
    sidecar = scene.sidecar()
    probe = scene.probe(sidecar)
    lease = probe.lock("parent")
    # This leaves an idle connection, which the child inherits.
    probe.lock("idle").release()

    fork = lease.then("fork", hooks=case == "with_hooks", key="child")
    require_equal(fork.event("inherited")["reason"], "forked", "the reason in the child")
    fork.event("ready")
    require(not sidecar.acquire("parent"), "the child released its parent's lease")
    require(not sidecar.acquire("child"), "the child does not hold its own key")

    # If the child had used its parent's connection, the parent would keep that one open.
    probe.kill_child(fork.result()["pid"])
    require(sidecar.acquire("child", wait=2), "the dead child's key is still held")
    lease.then("check").result()
    lease.release()


@scenario(needs="fork")
def a_forked_child_does_not_keep_the_lease_of_a_dead_parent(scene):
    sidecar = scene.sidecar()
    probe = scene.probe(sidecar)
    probe.lock("k")

    fork = probe.send("fork", hooks=True)
    fork.result()
    fork.event("ready")
    probe.process.kill()
    require(sidecar.acquire("k", wait=2), "the dead parent's key is still held")
