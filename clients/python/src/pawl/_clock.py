"""The clock on which all deadlines count."""

import sys
import time


def now() -> float:
    """Returns the seconds on a monotonic clock that keeps running while the machine sleeps."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    elif sys.platform == "darwin":
        return time.clock_gettime(time.CLOCK_MONOTONIC)
    else:
        return time.monotonic()


def time_until(instant: float) -> float:
    """Returns the seconds until an instant of `now`, or 0 if it has passed."""
    return max(0.0, instant - now())
