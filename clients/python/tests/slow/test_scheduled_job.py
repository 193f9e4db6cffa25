"""Tests the example for APScheduler."""

from datetime import UTC, datetime

from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.cron import CronTrigger
from conformance.checks import wait_until
from scheduled_job import add_once_job, last_fire_time

import pawl


def test_three_replicas_run_each_scheduled_time_once(sidecar):
    runs = []
    schedulers = []
    for zone in ("UTC", "Asia/Tokyo", "America/Lima"):
        scheduler = BackgroundScheduler(timezone=zone)
        trigger = CronTrigger(second="*", timezone=zone)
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


def test_a_late_job_has_the_name_of_its_scheduled_time():
    late = datetime(2027, 1, 31, 3, 0, 59, tzinfo=UTC)
    assert last_fire_time(CronTrigger(hour=3, timezone="UTC"), late) == late.replace(second=0)
