"""The assertions of the scenarios."""

import time

# How long anything may take that should happen at once. It only ends a scenario that has failed.
TIMEOUT = 10.0
# How long a scenario watches for something that must not happen.
QUIET = 0.5


def require(condition, message):
    if not condition:
        raise AssertionError(message)


def require_equal(found, expected, what):
    require(found == expected, f"{what} is {found!r}, but should be {expected!r}")


def require_between(found, low, high, what):
    require(low <= found <= high, f"{what} is {found:.3f}, but should be from {low:g} to {high:g}")


def wait_until(condition, what, timeout=TIMEOUT):
    """Returns the first true result of `condition`, which is evaluated once more at the timeout."""
    give_up_at = time.monotonic() + timeout
    while True:
        is_last = time.monotonic() >= give_up_at
        if result := condition():
            return result
        require(not is_last, f"expected within {timeout:g} s: {what}")
        time.sleep(0.02)


class Stopwatch:
    """Measures from its creation. It uses the wall clock, which the probes share."""

    def __init__(self):
        self.started_at = time.time()

    def elapsed(self):
        return time.time() - self.started_at

    def until(self, event):
        """Returns the seconds from the start until a probe's `lost` event."""
        return event["atMs"] / 1000 - self.started_at
