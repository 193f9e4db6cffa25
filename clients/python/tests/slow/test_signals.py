"""Raises an exception wherever a signal handler can, as Celery's soft time limit does."""

import contextlib
import gc
import itertools
import sys
import time

import pytest
from conformance.checks import wait_until
from conformance.servers import Sidecar

import pawl


class SoftTimeLimit(Exception):
    pass


def run_interrupted(step, action):
    """Raises at a step of `action`, and returns the name of that step, or `None` after the last.

    CPython runs a signal handler when it enters a function, and after a call of a built-in one.
    """
    steps = itertools.count()
    names = []

    def profile(frame, event, _):
        if event in ("call", "c_return") and next(steps) == step:
            names.append(f"{event} {frame.f_code.co_name}")
            raise SoftTimeLimit

    with contextlib.suppress(SoftTimeLimit):
        sys.setprofile(profile)
        try:
            action()
        finally:
            sys.setprofile(None)
    return names[0] if names else None


def use_block(locks, key):
    with locks.lock(key):
        pass


def use_decorator(locks, key):
    locks.locked(key)(lambda: None)()


def use_once(locks, key):
    locks.once(key, lambda lease: None, keep=60)


@pytest.mark.parametrize("use", [use_block, use_decorator, use_once])
def test_no_exception_leaves_a_key_locked(use, monkeypatch):
    # An exception can leave a socket to the garbage collector, or strike while that runs.
    monkeypatch.setattr(sys, "unraisablehook", id)

    with Sidecar() as sidecar, pawl.Client(sidecar.start().url) as locks:
        for step in itertools.count():
            use(locks, f"warm-up/{step}")
            name = run_interrupted(step, lambda key=f"k{step}": use(locks, key))
            if name is None:
                break

        def held_keys():
            gc.collect()
            return sorted(lease["key"] for lease in sidecar.overview()["leases"])

        assert step > 100
        with contextlib.suppress(AssertionError):
            wait_until(lambda: not held_keys(), "the keys are free", 3)
        assert held_keys() == []

        # Let the releases in the background end, and collect their sockets before the next test.
        sidecar.kill()
        time.sleep(0.2)
        gc.collect()
