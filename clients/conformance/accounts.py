"""Starts the database for the tests of the examples. accounts.sql describes it.

For the tests in other languages, `python3 -m conformance.accounts` prints the database's URL, and
runs it until the standard input ends.
"""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from .checks import require
from .servers import Server

SCHEMA = Path(__file__).with_suffix(".sql")


class AccountDatabase(Server):
    """Debian's Postgres, which listens only on a socket in its directory."""

    def __init__(self):
        super().__init__()
        self.url = f"postgresql://postgres@/postgres?host={self.directory}"

    def start(self):
        initdb = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
        require(initdb, "Postgres is missing; run `make needs-postgres`")
        programs = initdb.parent

        as_user = []
        # Postgres refuses to run as root.
        if os.getuid() == 0:
            shutil.chown(self.directory, "postgres")
            as_user = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]

        command = [*as_user, initdb, "-Ddata", "-Upostgres", "-Atrust", "--no-sync"]
        subprocess.run(command, cwd=self.directory, check=True, capture_output=True)

        command = [*as_user, programs / "postgres", "-Ddata", "-F", "-h", "", "-k", self.directory]
        self._spawn(command, lambda: "ready to accept connections" in self.log())

        command = [programs / "psql", "-Xq", "--set=ON_ERROR_STOP=1", "--file", SCHEMA, self.url]
        subprocess.run(command, check=True)
        return self

    def kill(self):
        # This ends the server's other processes too.
        if self.process:
            self.process.send_signal(signal.SIGQUIT)
            self.process.wait()


if __name__ == "__main__":
    with AccountDatabase() as database:
        print(database.start().url, flush=True)
        sys.stdin.read()
