"""Runs the clients in real application servers."""

import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import psycopg
import pytest
from conformance.checks import TIMEOUT
from conformance.servers import Server, reserve_port

PROJECT = Path(__file__).parents[2]
PATHS = [PROJECT / "src", PROJECT / "examples", PROJECT / "tests/slow/apps"]
PATHS.append(sysconfig.get_path("purelib"))

# A worker that is still starting misses SIGTERM, and is killed only after the graceful timeout.
GUNICORN = "{python} -m gunicorn --bind 127.0.0.1:{port} --graceful-timeout 2 wsgi:application"
# Unless it is asked to, uWSGI calls none of Python's hooks when it forks.
UWSGI = "uwsgi --plugin python3 --http-socket 127.0.0.1:{port} --module wsgi --master --die-on-term"
COMMANDS = {
    "gunicorn-prefork": f"{GUNICORN} --preload --workers 3",
    "gunicorn-threads": f"{GUNICORN} --preload --workers 2 --threads 4",
    # With one worker, a wait that did not yield would block the holder forever.
    "gunicorn-gevent": f"{GUNICORN} --worker-class gevent",
    "gunicorn-gevent-patched-after-import": f"{GUNICORN} --worker-class gevent --preload",
    "uwsgi-prefork": f"{UWSGI} --processes 3",
    "uwsgi-threads": f"{UWSGI} --processes 2 --threads 4",
    "uvicorn": "{python} -m uvicorn --port {port} --workers 2 asgi:application",
}
DJANGO = GUNICORN.replace("wsgi:", "bank:") + " --workers 2 --threads 4"


class ApplicationServer(Server):
    def start(self, command_line, sidecar, **variables):
        self.counter = self.directory / "counter"
        self.counter.write_text("0")
        variables |= {
            "PAWL_URL": sidecar.url,
            "PYTHONPATH": os.pathsep.join(map(str, PATHS)),
            # gunicorn keeps a control socket there.
            "HOME": str(self.directory),
        }

        with reserve_port() as reservation:
            self.port = reservation.getsockname()[1]
            words = command_line.split()
            command = [word.format(python=sys.executable, port=self.port) for word in words]
            self._spawn(command, lambda: self.get("/") is None, variables)
        return self

    def __exit__(self, *exception):
        # Only a graceful exit ends the workers too.
        try:
            if self.process:
                self.terminate()
                self.process.wait(4 * TIMEOUT)
        finally:
            print(self.log())
            super().__exit__(*exception)

    def get(self, path):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{self.port}{path}", timeout=2 * TIMEOUT) as response:
            return json.load(response)

    def connect(self):
        return closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=2 * TIMEOUT))


class Postgres(Server):
    """Debian's Postgres, which listens only on a socket in its directory."""

    def start(self):
        programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
        as_user = []
        # Postgres refuses to run as root.
        if os.getuid() == 0:
            shutil.chown(self.directory, "postgres")
            as_user = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]

        initdb = [*as_user, programs / "initdb", "-Ddata", "-Upostgres", "-Atrust", "--no-sync"]
        subprocess.run(initdb, cwd=self.directory, check=True, capture_output=True)

        command = [*as_user, programs / "postgres", "-Ddata", "-F", "-h", "", "-k", self.directory]
        self._spawn(command, lambda: "ready to accept connections" in self.log())
        return self

    def kill(self):
        # This ends the server's other processes too.
        if self.process:
            self.process.send_signal(signal.SIGQUIT)
            self.process.wait()

    def connect(self):
        return psycopg.connect(host=str(self.directory), user="postgres", autocommit=True)


@pytest.mark.parametrize("name", COMMANDS)
def test_locks_work_in_the_server(sidecar, name):
    with ApplicationServer() as server:
        server.start(COMMANDS[name], sidecar)

        # No update is lost. Under uvicorn, each one is written after its response.
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(server.get, ["/increment"] * 40))
        assert sidecar.acquire("counter", wait=5)
        assert server.counter.read_text() == "40"

        # A worker cannot release the lease that it inherited.
        if "--preload" in COMMANDS[name] or name.startswith("uwsgi"):
            assert server.get("/release_startup") == "forked"
            assert not sidecar.acquire("startup")

        # The loss signal arrives. After a stall, the sidecar's own event may come first.
        assert server.get("/outlast") in ("deadline", "max_hold")

        # The key of a killed worker is free, although its siblings live on.
        worker = server.get("/keep")
        assert not sidecar.acquire("kept")
        os.kill(worker, signal.SIGKILL)
        assert sidecar.acquire("kept", wait=2)


def test_the_middleware_refuses_a_request_whose_key_stays_busy(sidecar):
    with ApplicationServer() as server:
        server.start(COMMANDS["uvicorn"], sidecar)
        sidecar.acquire("counter")

        with pytest.raises(urllib.error.HTTPError) as raised:
            server.get("/increment")
        with raised.value as response:
            assert (response.status, server.counter.read_text()) == (409, "0")


def test_a_slow_upload_does_not_block_its_key(sidecar):
    with ApplicationServer() as server:
        server.start(COMMANDS["uvicorn"], sidecar)

        with server.connect() as slow:
            # The server responds with 100 Continue when the application starts to read the body.
            slow.request("POST", "/length", b"1", {"Content-Length": "2", "Expect": "100-continue"})
            assert slow.sock.recv(1, socket.MSG_PEEK)

            # This request needs the same key, and raises an error if that stays busy.
            server.get("/increment")

            slow.send(b"2")
            assert json.load(slow.getresponse()) == 2


@pytest.mark.parametrize(("size", "status"), [(2**20, 200), (2**20 + 1, 413)])
def test_the_middleware_limits_the_size_of_a_body(sidecar, size, status):
    with ApplicationServer() as server:
        server.start(COMMANDS["uvicorn"], sidecar)

        with server.connect() as connection:
            connection.request("POST", "/length", bytes(size))
            assert connection.getresponse().status == status


def test_only_a_lock_outside_of_djangos_transaction_keeps_every_deposit(sidecar):
    with Postgres() as postgres, postgres.start().connect() as database:
        database.execute("CREATE TABLE account AS SELECT generate_series(1, 2) id, 0 balance")

        with ApplicationServer() as server, ThreadPoolExecutor(8) as pool:
            server.start(DJANGO, sidecar, PGHOST=str(postgres.directory))
            for path in ("/outside/1", "/inside/2"):
                list(pool.map(server.get, [path] * 80))

        balances = dict(database.execute("SELECT id, balance FROM account"))
        assert balances[1] == 80 and balances[2] < 80
