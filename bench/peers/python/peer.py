"""Runs and times the cycles of Pawl's Python client and of redis-py in one process.

It has the commands `open` and `cycles` of the Go program next to it, with fresh keys only.
"""

import itertools
import os
import statistics
import sys
import time

import pawl
import redis

FRESH_KEYS = (f"fresh/{os.getpid()}/{number}" for number in itertools.count())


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


def main():
    kinds = {"pawl": open_pawl, "redis-py": open_redis_py}
    clients = {}

    for line in sys.stdin:
        match line.split():
            case ["open", name, kind, address]:
                clients[name] = kinds[kind](address)
                print("done", flush=True)
            case ["cycles", name, *numbers]:
                print("done", *cycles(clients[name], *map(int, numbers)), flush=True)
            case _:
                sys.exit(f"no such command: {line}")


if __name__ == "__main__":
    main()
