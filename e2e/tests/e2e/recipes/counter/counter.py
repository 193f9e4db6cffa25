"""Counts with 8 threads that need the lock for each step. Each line on standard input begins a round of 200 steps."""

import sys
import threading
import time

import pawl

count = 0


def work():
    global count
    for _ in range(25):
        with pawl.lock("counter", wait="30s"):
            seen = count
            time.sleep(0)
            count = seen + 1


for _ in sys.stdin:
    threads = [threading.Thread(target=work) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    print(count, flush=True)
