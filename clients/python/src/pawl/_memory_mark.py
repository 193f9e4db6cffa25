"""The mark of a key in the test double."""

import math
from typing import NamedTuple

from ._clock import now, time_until
from ._errors import AlreadyDone, Invalid

MAX_OCCURRENCES = 256
# For this long, a run without `keep` is not pushed out of a mark by a burst of such runs.
BURST_WINDOW = 15 * 60


class _Run(NamedTuple):
    done_until: float
    protected_until: float


class Mark:
    """The last occurrences of a job that have succeeded. Expired ones keep their place."""

    def __init__(self) -> None:
        self._runs: dict[str | None, _Run] = {}

    def add(self, occurrence: str | None, keep: float | None) -> None:
        run = _Run(now() + keep, 0) if keep else _Run(math.inf, now() + BURST_WINDOW)
        self._runs.pop(occurrence, None)
        self._runs[occurrence] = run

        if len(self._runs) > MAX_OCCURRENCES:
            del self._runs[next(iter(self._runs))]

    def find_refusal(self, occurrence: str | None, keep: float | None) -> Exception | None:
        """Returns why a run must not start, or `None` if it may."""
        if (run := self._runs.get(occurrence)) and now() < run.done_until:
            return AlreadyDone()
        if keep or len(self._runs) < MAX_OCCURRENCES:
            return None

        delay = time_until(min(run.protected_until for run in self._runs.values()))
        if delay <= 0:
            return None
        return Invalid(
            f"did not start the run: the key remembers only {MAX_OCCURRENCES} occurrences, and all "
            "of them ran in the last 15 minutes, so one could run twice; give each item, such as a "
            "tenant or a message, a key of its own, under which it runs anew, or if the oldest "
            "occurrences may run again, set keep",
            "too_many_occurrences",
            retry_after=delay,
        )
