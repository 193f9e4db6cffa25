"""The mark of a key in the test double."""

import math
from typing import NamedTuple

from ._clock import now
from ._errors import AlreadyDone, Invalid

MAX_OCCURRENCES = 256
# A full mark is a burst if its runs had no `keep`, and all lie within this time.
BURST_SPAN = 15 * 60
# How long after its first run a burst refuses further runs without `keep`.
BURST_REFUSAL = 24 * 3600


class _Run(NamedTuple):
    at: float
    keep: float | None


class Mark:
    """The last occurrences of a job that have succeeded. Expired ones keep their place."""

    def __init__(self) -> None:
        self._runs: dict[str | None, _Run] = {}

    def add(self, occurrence: str | None, keep: float | None) -> None:
        self._runs.pop(occurrence, None)
        self._runs[occurrence] = _Run(now(), keep)

        if len(self._runs) > MAX_OCCURRENCES:
            del self._runs[next(iter(self._runs))]

    def find_refusal(self, occurrence: str | None, keep: float | None) -> Exception | None:
        """Returns why a run must not start, or `None` if it may."""
        if (run := self._runs.get(occurrence)) and now() < run.at + (run.keep or math.inf):
            return AlreadyDone()

        times = [run.at for run in self._runs.values() if not run.keep]
        if keep or len(times) < MAX_OCCURRENCES or times[-1] - times[0] > BURST_SPAN:
            return None

        delay = times[0] + BURST_REFUSAL - now()
        if delay <= 0:
            return None
        return Invalid(
            f"did not start the run: the key remembers only {MAX_OCCURRENCES} occurrences, and all "
            "of them ran within 15 minutes, so it refuses new ones for a day; give each item, such "
            "as a tenant or a day of a backfill, a key of its own, under which it runs anew, or if "
            f"all runs may repeat, as they do when a loop over more than {MAX_OCCURRENCES} items "
            "starts again, set keep",
            "too_many_occurrences",
            retry_after=delay,
        )
