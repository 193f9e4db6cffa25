#!/usr/bin/env python3
"""Packages the crate, and runs the README's first example in an empty project that depends on it.

That project is outside of the workspace, so this also shows that the crate declares all the
features that it needs. `scripts/test-clients rust` runs this test.
"""

import os
import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from conformance.servers import ROOT, Sidecar

BUILD = Path(os.environ["BUILD_DIR"])
MANIFEST = """\
[package]
name = "application"
edition = "2024"

[workspace]

[dependencies]
pawl-client = {{ path = "{crate}" }}
tokio = {{ version = "1", features = ["macros", "rt-multi-thread"] }}

[profile.dev]
debug = false
"""


def create_project():
    shutil.rmtree(BUILD / "package", ignore_errors=True)
    package = ["cargo", "package", "--locked", "--allow-dirty", "--no-verify", "-p", "pawl-client"]
    subprocess.run([*package, "--target-dir", BUILD], cwd=ROOT, check=True)
    (archive,) = (BUILD / "package").glob("*.crate")

    project = BUILD / "application"
    shutil.rmtree(project, ignore_errors=True)
    (project / "src").mkdir(parents=True)
    with tarfile.open(archive) as files:
        # The archive has fixed timestamps, which would hide a change from cargo.
        for member in files:
            member.mtime = archive.stat().st_mtime
        files.extractall(project)

    crate = project / archive.stem
    assert (crate / "LICENSE").is_file(), "the package has no licence"
    readme = (crate / "README.md").read_text(encoding="utf-8")
    (project / "src/main.rs").write_text(re.search(r"```rust.*\n((?s:.*?))```", readme)[1])
    (project / "Cargo.toml").write_text(MANIFEST.format(crate=crate.name))
    # This selects the versions that the workspace is tested with.
    shutil.copy(ROOT / "Cargo.lock", project)
    return project


def main():
    build = ["cargo", "build", "--quiet", "--target-dir", BUILD]
    subprocess.run(build, cwd=create_project(), check=True)

    with Sidecar() as sidecar:
        variables = {"PAWL_URL": sidecar.start().url}
        output = subprocess.check_output(BUILD / "debug/application", env=variables, text=True)
    assert "token" in output, output


if __name__ == "__main__":
    main()
