"""Builds the package, and installs it into an empty project."""

import re
import subprocess
import sys
from pathlib import Path

PROJECT = Path(__file__).parents[2]


def run(*command, **options):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def test_the_installed_wheel_runs_the_readme_and_has_types(sidecar, tmp_path):
    # This builds the wheel from the source archive, so it shows that both are complete.
    run(sys.executable, "-m", "build", "--outdir", tmp_path / "dist", PROJECT)
    (wheel,) = (tmp_path / "dist").glob("*.whl")

    workspace = (PROJECT.parents[1] / "Cargo.toml").read_text(encoding="utf-8")
    version = re.search(r'^version = "(.+)"$', workspace, re.M)[1]
    assert wheel.name == f"pawl_client-{version}-py3-none-any.whl"

    python = tmp_path / "venv/bin/python"
    run(sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv")
    run(sys.executable, "-m", "pip", "--python", python, "install", wheel)

    readme = (PROJECT / "README.md").read_text(encoding="utf-8")
    (tmp_path / "main.py").write_text(re.search(r"```python\n(.*?)```", readme, re.S)[1])
    assert "token" in run(python, "main.py", cwd=tmp_path, env={"PAWL_URL": sidecar.url})

    mypy = [sys.executable, "-m", "mypy", "--strict", "--python-executable", python]
    run(*mypy, "main.py", cwd=tmp_path)
