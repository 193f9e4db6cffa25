"""What a client needs from its HTTP library or parser, as RFC 9112 defines it."""

import json
import time

from ..checks import QUIET, require, require_equal, wait_until
from ..scene import Scene, scenario
from ..scripted import grant, problem

DATE = b"date: Sun, 31 Jan 2027 03:00:00 GMT\r\n"
STREAM_HEAD = (
    b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n%sTRANSFER-ENCODING: chunked\r\n\r\n"
) % DATE
LOSS = {"reason": "not_owner", "detail": "scripted"}
NO_CONTENT = b"HTTP/1.1 204 No Content\r\n%s\r\n" % DATE
REFUSAL = json.dumps(problem(423, "held", reason="lock_delay")).encode()
REFUSAL_LENGTH = b"content-length: %d" % len(REFUSAL)

INTERIM = {
    "100": b"HTTP/1.1 100 Continue\r\n\r\n",
    "103": b"HTTP/1.1 102 Processing\r\n\r\nHTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\n",
}


def event(name: str, data: object) -> bytes:
    return f"event: {name}\ndata: {json.dumps(data)}\n\n".encode()


def chunk(name, data):
    content = event(name, data)
    return b"%X\r\n%s\r\n" % (len(content), content)


def refusal(*headers: bytes, version: bytes = b"1.1", body: bytes = REFUSAL) -> bytes:
    return b"\r\n".join([b"HTTP/%s 423 Locked" % version, *headers, b"", body])


# Go's net/http logs an unsolicited response, so this id must not look like a real one.
UNSOLICITED_GRANT = STREAM_HEAD + chunk("granted", {**grant(ttl=86_400), "leaseId": "unsolicited"})
# The responses after which a connection cannot serve another request.
LAST_RESPONSES = {
    "close_in_a_list": refusal(b"Connection: x-hop, Close", REFUSAL_LENGTH),
    "close_in_the_first_line": refusal(b"connection: close", b"connection: x-hop", REFUSAL_LENGTH),
    "close_in_the_last_line": refusal(b"connection: x-hop", b"connection: close", REFUSAL_LENGTH),
    "http_1_0": refusal(REFUSAL_LENGTH, version=b"1.0"),
    "two_lengths": refusal(REFUSAL_LENGTH, b"content-length: 9999"),
    "two_responses": refusal(REFUSAL_LENGTH) + UNSOLICITED_GRANT,
    "invalid_chunk": refusal(b"transfer-encoding: chunked", body=b"x\r\n\r\n"),
    "upgrade": b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n",
}


def trickle(exchange, data):
    for byte in data:
        exchange.write(bytes([byte]))
        time.sleep(0.001)


@scenario(seconds=2)
def a_response_may_arrive_in_any_pieces(scene):
    sidecar = scene.scripted()
    run = scene.probe(sidecar, retryForMs=0).start("once", "k")
    stream = sidecar.expect("POST")

    trickle(stream, STREAM_HEAD + chunk("granted", grant()))
    run.event("started")

    # Unlike a plain release, a mark fails unless its response is understood.
    run.then("finish")
    trickle(sidecar.expect("DELETE"), NO_CONTENT)
    trickle(stream, chunk("released", {}) + b"0\r\n\r\n")
    require_equal(run.result(), {"ran": True}, "the result")


@scenario()
def a_loss_in_the_chunk_after_the_grant_starts_no_work(scene):
    sidecar = scene.scripted()
    run = scene.probe(sidecar).start("once", "k")

    sidecar.expect("POST").write(STREAM_HEAD + chunk("granted", grant()) + chunk("lost", LOSS))
    sidecar.expect("DELETE").respond(204)
    require_equal(run.error("Lost")["reason"], "not_owner", "the reason")
    require(not run.has("started"), "the work has started")


@scenario(cases=["disconnect", "redirect"])
def no_library_repeats_an_acquire(scene, case):
    """HTTP libraries tend to repeat a request if a connection that they have reused ends."""
    sidecar = scene.scripted()
    probe = scene.probe(sidecar, retryForMs=0)
    call = probe.start("lock", "k")
    first = sidecar.expect("POST")
    first.refuse(423, "held")
    call.error("Held")

    call = probe.start("lock", "k")
    second = sidecar.expect("POST")
    require_equal(second.client_port, first.client_port, "the port of the second request")
    if case == "disconnect":
        second.disconnect()
        call.error("Unavailable")
    else:
        second.write(b"HTTP/1.1 307 Moved\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n")
        call.error("Invalid")
    sidecar.expect_nothing()


@scenario(seconds=2, cases=[f"{status},{way}" for status in INTERIM for way in ("whole", "pieces")])
def interim_responses_are_skipped(scene: Scene, case: str) -> None:
    """Only a proxy sends them."""
    status, way = case.split(",")
    sidecar = scene.scripted()
    probe = scene.probe(sidecar, retryForMs=0)

    def respond(method: str, response: bytes) -> None:
        exchange = sidecar.expect(method)
        if way == "whole":
            exchange.write(INTERIM[status] + response)
        else:
            trickle(exchange, INTERIM[status] + response)
        exchange.is_complete.set()

    call = probe.start("lock", "k")
    respond("POST", refusal(REFUSAL_LENGTH))
    require_equal(call.error("Held")["reason"], "lock_delay", "the reason")

    run = probe.start("once", "k")
    respond("POST", STREAM_HEAD + chunk("granted", grant()))
    run.event("started")
    run.then("finish")
    respond("DELETE", NO_CONTENT)
    require_equal(run.result(), {"ran": True}, "the result")


@scenario(cases=list(INTERIM))
def a_cancellation_after_an_interim_response_closes_the_connection(scene: Scene, case: str) -> None:
    """If it stayed open, the key would be granted to nobody, and would stay locked."""
    sidecar = scene.scripted()
    call = scene.probe(sidecar, retryForMs=0).start("lock", "k")
    request = sidecar.expect("POST")

    request.write(INTERIM[case])
    time.sleep(QUIET)
    require(not call.has("reply"), "the interim response has ended the call")

    call.then("cancel").result()
    call.error("Cancelled")
    wait_until(request.is_closed, "the client closes the connection")


@scenario()
def chunk_extensions_and_trailers_are_ignored(scene: Scene) -> None:
    sidecar = scene.scripted()
    probe = scene.probe(sidecar, retryForMs=0)

    def chunked(content: bytes) -> bytes:
        return b'%012x;flag;name="a; b"\r\n%s\r\n' % (len(content), content)

    call = probe.start("lock", "k")
    request = sidecar.expect("POST")
    body = chunked(REFUSAL) + b"000;last=1\r\nx-checksum: 1\r\nx-time: 2\r\n\r\n"
    request.write(refusal(b"transfer-encoding: chunked", body=body))
    request.is_complete.set()
    require_equal(call.error("Held")["reason"], "lock_delay", "the reason")

    lease = probe.start("lock", "k")
    sidecar.expect("POST").write(STREAM_HEAD + chunked(event("granted", grant())))
    lease.result()


@scenario()
def a_body_without_a_length_ends_with_its_connection(scene: Scene) -> None:
    sidecar = scene.scripted()
    probe = scene.probe(sidecar, retryForMs=0)

    call = probe.start("lock", "k")
    request = sidecar.expect("POST")
    request.write(refusal())
    request.disconnect()
    require_equal(call.error("Held")["reason"], "lock_delay", "the reason")

    lease = probe.start("lock", "k")
    stream = sidecar.expect("POST")
    stream.write(b"HTTP/1.0 200 OK\r\ncontent-type: text/event-stream\r\n\r\n")
    stream.write(event("granted", grant()))
    lease.result()
    stream.disconnect()
    require_equal(lease.event("lost")["reason"], "disconnected", "the reason")


@scenario(cases=list(LAST_RESPONSES))
def a_connection_in_an_unknown_state_is_closed(scene: Scene, case: str) -> None:
    sidecar = scene.scripted()
    probe = scene.probe(sidecar, retryForMs=0)

    call = probe.start("lock", "k")
    request = sidecar.expect("POST")
    request.write(LAST_RESPONSES[case])
    kind = call.reply().get("error", {}).get("kind")
    require(kind in ("Held", "Unavailable", "Invalid"), f"the reply is {call.reply()}")
    wait_until(request.is_closed, "the client closes the connection")

    lease = probe.start("lock", "k")
    sidecar.grant()
    lease.result()
