"""Runs the code of the README, and of the page on testing an application."""

import re
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from pawl.testing import MemorySidecar

PROJECT = Path(__file__).parents[2]
PAGES = [PROJECT / "README.md", PROJECT / "../../docs/test-an-application.md"]
TEXT = "".join(page.read_text(encoding="utf-8") for page in PAGES)
EXAMPLES = re.findall(r"```python\n(.*?)```", TEXT, re.S)


@pytest.fixture(autouse=True)
def shared_double(monkeypatch):
    monkeypatch.setenv("PAWL_URL", "memory:")
    MemorySidecar.shared().reset()


@pytest.mark.parametrize("code", EXAMPLES)
def test_the_code_runs(code):
    names = {"__name__": "__main__"}
    exec(code, names)
    for name, value in names.items():
        if name.startswith("test_"):
            value()


@pytest.mark.parametrize("code", EXAMPLES)
def test_the_code_takes_no_lock_when_the_child_of_a_process_pool_imports_it(code):
    MemorySidecar.shared().fail()
    exec(code, {"__name__": "__mp_main__"})


def test_a_daily_job_that_starts_just_before_the_local_midnight_counts_for_the_next_day():
    (code,) = (code for code in EXAMPLES if '"report"' in code)
    check = '    assert not locks.once("report", report, occurrence="{}")'

    # In this time zone it is 23:59:55 on the date that UTC has.
    now = datetime.now(UTC).replace(microsecond=0)
    offset = now.replace(hour=23, minute=59, second=55) - now
    zone = f"LOCAL-{max(offset, timedelta(0))}"
    script = code + check.format(now.date() + timedelta(days=1))

    variables = {"PAWL_URL": "memory:", "TZ": zone}
    subprocess.run([sys.executable, "-c", script], cwd=PROJECT / "src", env=variables, check=True)
