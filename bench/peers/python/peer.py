"""Runs and times the cycles of Pawl's Python client, bare HTTP calls and redis-py in one process.

It has the commands `open`, `cycles`, `connect` and `time` of the Go program next to it. Cycles
always have fresh keys.
"""

import contextlib
import itertools
import json
import os
import socket
import statistics
import sys
import time
from collections.abc import Callable, Iterator

import httptools
import pawl
import redis

FRESH_KEYS = (f"fresh/{os.getpid()}/{number}" for number in itertools.count())


class BareConnection:
    """Makes plain calls on one kept connection, with the HTTP parser of Pawl's client."""

    def __init__(self, address: str) -> None:
        host, port = address.rsplit(":", 1)
        self._address = address
        self._socket = socket.create_connection((host, int(port)))
        self._parser = httptools.HttpResponseParser(self)
        self._body = b""
        self._is_complete = False

    def on_body(self, part: bytes) -> None:
        self._body += part

    def on_message_complete(self) -> None:
        self._is_complete = True

    def call(self, method: str, path: str, status: int) -> bytes:
        """Returns the body of the response, which must have this status."""
        self._body = b""
        self._is_complete = False
        head = f"{method} {path} HTTP/1.1\r\nHost: {self._address}\r\nContent-Length: 0\r\n\r\n"
        self._socket.sendall(head.encode())

        while not self._is_complete:
            data = self._socket.recv(65536)
            if not data:
                sys.exit("the sidecar closed the connection")
            self._parser.feed_data(data)

        if self._parser.get_status_code() != status:
            sys.exit(f"{method} failed: {self._body!r}")
        return self._body


def open_bare(address: str) -> Callable[[str], contextlib.AbstractContextManager[None]]:
    connection = BareConnection(address)

    @contextlib.contextmanager
    def lock(key: str) -> Iterator[None]:
        grant = json.loads(connection.call("POST", f"/v1/locks/-/{key}", 200))
        yield
        connection.call("DELETE", f"/v1/leases/{grant['leaseId']}", 204)

    return lock


def open_pawl(address):
    locks = pawl.Client(f"http://{address}")
    return locks.lock


def open_redis_py(address):
    server = redis.Redis.from_url(f"redis://{address}")
    return lambda key: server.lock(key, timeout=10)


def cycles(lock, count, think_us, hold_us):
    """Returns the median µs of an acquire, of a release, and of both."""
    times = []
    for key in itertools.islice(FRESH_KEYS, count):
        time.sleep(think_us / 1e6)

        start = time.perf_counter()
        with lock(key):
            acquired = time.perf_counter() - start
            time.sleep(hold_us / 1e6)
            start = time.perf_counter()
        released = time.perf_counter() - start
        times.append((acquired, released, acquired + released))

    return [1e6 * statistics.median(column) for column in zip(*times, strict=True)]


def perform(locks: pawl.Client, call: list[str]) -> bool:
    """Makes one call, and returns false if it was refused or skipped."""
    match call:
        case ["lock", *keys]:
            return release(locks.lock(keys if len(keys) > 1 else keys[0]))
        case ["try", key]:
            return release(locks.try_lock(key))
        case ["shared", key]:
            return release(locks.lock(key, shared=True))
        case ["permit", key, count]:
            return release(locks.lock(key, permits=int(count)))
        case ["once", key, occurrence]:
            return locks.once(key, lambda _: None, occurrence=occurrence).ran
        case ["lead", key]:
            locks.lead(key, lambda _: None)
            return True
        case ["inspect", key]:
            return locks.holder(key) is not None
        case _:
            sys.exit(f"no such call: {call}")


def release(lease: pawl.Lease | None) -> bool:
    if lease:
        lease.release()
    return lease is not None


def main():
    kinds = {"pawl": open_pawl, "bare": open_bare, "redis-py": open_redis_py}
    clients = {}

    for line in sys.stdin:
        match line.split():
            case ["open", name, kind, address]:
                clients[name] = kinds[kind](address)
                print("done", flush=True)
            case ["cycles", name, *numbers]:
                print("done", *cycles(clients[name], *map(int, numbers)), flush=True)
            case ["connect", "pawl", address]:
                locks = pawl.Client(f"http://{address}")
                print("done", flush=True)
            case ["time", *call]:
                start = time.perf_counter()
                has_succeeded = perform(locks, call)
                print("done", 1e6 * (time.perf_counter() - start), int(has_succeeded), flush=True)
            case _:
                sys.exit(f"no such command: {line}")


if __name__ == "__main__":
    main()
