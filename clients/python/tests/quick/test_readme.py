"""Runs the code of the README, and of the page on testing an application."""

import re
from pathlib import Path

import pytest

from pawl.testing import MemorySidecar

PROJECT = Path(__file__).parents[2]
PAGES = [PROJECT / "README.md", PROJECT / "../../docs/test-an-application.md"]
TEXT = "".join(page.read_text(encoding="utf-8") for page in PAGES)


@pytest.mark.parametrize("code", re.findall(r"```python\n(.*?)```", TEXT, re.S))
def test_the_code_runs(code, monkeypatch):
    monkeypatch.setenv("PAWL_URL", "memory:")
    MemorySidecar.shared().reset()

    names = {}
    exec(code, names)
    for name, value in names.items():
        if name.startswith("test_"):
            value()
