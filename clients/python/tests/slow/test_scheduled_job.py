"""Tests the example for APScheduler."""

from datetime import UTC, datetime

import pytest
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.cron import CronTrigger
from apscheduler.triggers.date import DateTrigger
from apscheduler.triggers.interval import IntervalTrigger
from conformance.checks import wait_until
from scheduled_job import add_once_job, last_fire_time

import pawl
from pawl.testing import MemorySidecar


def test_three_replicas_run_each_scheduled_time_once(sidecar):
    runs = []
    schedulers = []
    zones = {"UTC": "UTC", "Asia/Tokyo": "Etc/UTC", "America/Lima": UTC}
    for scheduler_zone, trigger_zone in zones.items():
        scheduler = BackgroundScheduler(timezone=scheduler_zone)
        trigger = CronTrigger(second="*", timezone=trigger_zone)
        add_once_job(
            scheduler, pawl.Client(sidecar.url), "k", trigger, lambda _, at: runs.append(at)
        )
        scheduler.start()
        schedulers.append(scheduler)

    try:
        wait_until(lambda: len(runs) >= 4, "four runs")
    finally:
        for scheduler in schedulers:
            scheduler.shutdown()

    assert len(runs) == len({at.timestamp() // 1 for at in runs})


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"timezone": "UTC", "jitter": 5}, "jitter"),
        ({"timezone": "Europe/Berlin"}, "Europe/Berlin"),
        # In winter, its offset is that of UTC.
        ({"timezone": "Europe/London"}, "Europe/London"),
        ({"timezone": "Etc/GMT+5"}, "Etc/GMT"),
    ],
)
def test_a_trigger_with_jitter_or_another_zone_is_refused(double, options, message):
    scheduler = BackgroundScheduler(timezone="UTC")

    with pytest.raises(ValueError, match=message):
        add_once_job(scheduler, pawl.Client(double), "k", CronTrigger(minute=0, **options), print)
    assert not scheduler.get_jobs()


@pytest.mark.parametrize(
    "trigger",
    [
        IntervalTrigger(minutes=1, timezone="UTC"),
        # It has neither of the attributes that the other checks read.
        DateTrigger(timezone="UTC"),
    ],
)
def test_a_trigger_of_another_type_is_refused(double, trigger):
    scheduler = BackgroundScheduler(timezone="UTC")

    with pytest.raises(TypeError, match=type(trigger).__name__):
        add_once_job(scheduler, pawl.Client(double), "k", trigger, print)
    assert not scheduler.get_jobs()


def test_a_late_job_has_the_name_of_its_scheduled_time():
    late = datetime(2027, 1, 31, 3, 0, 59, tzinfo=UTC)
    assert last_fire_time(CronTrigger(hour=3, timezone="UTC"), late) == late.replace(second=0)


def test_a_frequent_job_is_not_refused_as_a_burst(double: MemorySidecar) -> None:
    locks = pawl.Client(double)
    for number in range(256):
        locks.once("k", id, occurrence=str(number))

    runs = []
    scheduler = BackgroundScheduler(timezone="UTC")
    trigger = CronTrigger(second="*", timezone="UTC")
    add_once_job(scheduler, locks, "k", trigger, lambda _, at: runs.append(at))
    scheduler.get_job("k").func()
    assert runs
