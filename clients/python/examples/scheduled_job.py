"""Runs each scheduled time of an APScheduler 3 job once, however many replicas schedule it.

add_once_job(scheduler, pawl.Client(), "report", CronTrigger(hour=3, timezone="UTC"), report)
"""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta

from apscheduler.schedulers.base import BaseScheduler
from apscheduler.triggers.cron import CronTrigger

import pawl

# How late APScheduler may start a job.
GRACE = timedelta(minutes=1)
# How long a run counts as done, if it stays among the key's last 256. Without `keep`, a job that
# runs every second would be refused.
KEEP = timedelta(days=400)


def add_once_job(
    scheduler: BaseScheduler,
    locks: pawl.Client,
    key: str,
    trigger: CronTrigger,
    work: Callable[[pawl.Lease, datetime], object],
    keep: timedelta = KEEP,
) -> None:
    """Schedules `work(lease, scheduled_at)`. If it fails in one replica, the next one runs it.

    The trigger must be a `CronTrigger`, whose times are the same in every replica. Those of an
    interval depend on when the replica started.

    Raises:
        TypeError: The trigger is not a `CronTrigger`.
        ValueError: The trigger has jitter, or a time zone other than UTC.
    """
    if not isinstance(trigger, CronTrigger):
        raise TypeError(
            f"the trigger of {key} has the type {type(trigger).__name__}; pass a CronTrigger, "
            "whose times are the same in every replica"
        )

    if trigger.jitter:
        raise ValueError(
            f"the trigger of {key} has a jitter of {trigger.jitter} s; remove it, because replicas "
            "would disagree on the scheduled time, and repeat or skip runs"
        )

    # Only a zone with a fixed offset, such as Etc/UTC, has one without a date.
    if trigger.timezone.utcoffset(None) != timedelta(0):
        raise ValueError(
            f'the trigger of {key} has the time zone {trigger.timezone}; pass timezone="UTC", '
            "because the job can stop for good in a zone whose clocks go back after summer time"
        )

    def run() -> None:
        # APScheduler does not tell a job its scheduled time. The current time would not do as the
        # name of the run, because it differs between replicas.
        scheduled_at = last_fire_time(trigger, datetime.now(UTC))
        locks.once(key, lambda lease: work(lease, scheduled_at), occurrence=scheduled_at, keep=keep)

    scheduler.add_job(run, trigger, id=key, misfire_grace_time=int(GRACE.total_seconds()))


def last_fire_time(trigger: CronTrigger, now: datetime) -> datetime:
    """Returns the latest time of `trigger` that is not after `now`."""
    last: datetime | None = None
    upcoming = trigger.get_next_fire_time(None, now - 2 * GRACE)
    while upcoming and upcoming <= now:
        last = upcoming
        upcoming = trigger.get_next_fire_time(None, upcoming + timedelta(seconds=1))

    if last is None:
        raise RuntimeError(f"{trigger} was not due in the {2 * GRACE} before {now}")
    return last
