"""Runs the README's code."""

import re
from pathlib import Path

import pytest

from pawl.testing import MemorySidecar

README = (Path(__file__).parents[2] / "README.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("code", re.findall(r"```python\n(.*?)```", README, re.S))
def test_the_code_runs(code, monkeypatch):
    monkeypatch.setenv("PAWL_URL", "memory:")
    MemorySidecar.shared().reset()

    names = {}
    exec(code, names)
    for name, value in names.items():
        if name.startswith("test_"):
            value()
