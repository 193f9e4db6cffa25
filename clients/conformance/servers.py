"""Starts real sidecars and Redis servers. Each is a context manager that ends its process."""

import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
from pathlib import Path
from urllib.parse import quote

from .checks import TIMEOUT, require, require_equal, wait_until

ROOT = Path(__file__).resolve().parents[2]
POLICY = "test"


def sidecar_program():
    path = Path(os.environ.get("PAWL_SIDECAR") or ROOT / "target/debug/pawl-sidecar")
    if not path.is_file():
        raise FileNotFoundError(
            f"{path} does not exist; run `cargo build --bins --examples`, or set PAWL_SIDECAR"
        )
    return path.resolve()


def clean_environment():
    """Returns the environment without the settings of clients and sidecars."""
    return {name: value for name, value in os.environ.items() if not name.startswith("PAWL_")}


def reserve_port():
    """Returns a bound socket that refuses connections, and keeps other tests from getting its port.

    A server that sets `SO_REUSEADDR` can still listen on that port.
    """
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    return reservation


class Server:
    """A process with a temporary directory and a log."""

    def __init__(self):
        self.directory = Path(tempfile.mkdtemp(prefix="pawl-"))
        self.process = None
        self._log = self.directory / "log"
        self._log.touch()

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.kill()
        shutil.rmtree(self.directory)

    def log(self):
        return self._log.read_text(encoding="utf-8", errors="replace")

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def terminate(self):
        self.process.terminate()

    def freeze(self):
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.process.send_signal(signal.SIGCONT)

    def _spawn(self, command, is_ready, variables=None):
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(
                [str(word) for word in command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.directory,
                env={**clean_environment(), **(variables or {})},
            )

        def has_started():
            require(self.process.poll() is None, f"{command[0]} has exited:\n{self.log()}")
            try:
                return is_ready()
            except OSError:
                return False

        wait_until(has_started, f"{command[0]} is ready", 3 * TIMEOUT)


class Redis(Server):
    def __init__(self):
        super().__init__()
        self._socket = self.directory / "redis.sock"
        # The scenarios lock at once, also after they have made the server forget its locks.
        self.backend = {"redis": {"url": f"unix://{self._socket}", "recoveryPause": "Disabled"}}

    def start(self):
        require(shutil.which("redis-server"), "redis-server is missing; run `make needs`")
        command = ["redis-server", "--port", 0, "--unixsocket", self._socket, "--save", ""]
        self._spawn(command, lambda: self._command("PING") == b"+PONG\r\n")
        return self

    def forget_everything(self):
        require_equal(self._command("FLUSHALL"), b"+OK\r\n", "the response to FLUSHALL")

    def limit_memory(self, size):
        """Makes Redis refuse writes above `size` bytes. 0 removes the limit."""
        response = self._command(f"CONFIG SET maxmemory {size}")
        require_equal(response, b"+OK\r\n", "the response to CONFIG SET")

    def _command(self, line):
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(TIMEOUT)
            connection.connect(str(self._socket))
            connection.sendall(f"{line}\r\n".encode())
            return connection.recv(64)


class Sidecar(Server):
    """A sidecar with the policy `test`. Its address is known before it starts, and never changes.

    `spec` has the fields of each policy's spec. The default backend is `memory`. With `dev`, the
    sidecar runs with `--dev` instead of these policies.
    """

    def __init__(self, policies=(POLICY,), dev=False, **spec):
        super().__init__()
        self._source = ["--dev"] if dev else ["--policies", "policies"]
        self._ports = [reserve_port(), reserve_port()]
        self.port, self._admin_port = (port.getsockname()[1] for port in self._ports)
        self.url = f"http://127.0.0.1:{self.port}"
        self.socket = self.directory / "pawl.sock"
        self.token_file = self.directory / "token"

        self._spec = {"backend": {"memory": {}}, **spec}
        (self.directory / "policies").mkdir()
        for name in policies:
            self.create_policy(name)

    def __exit__(self, *exception):
        super().__exit__(*exception)
        for port in self._ports:
            port.close()

    def start(self):
        command = [
            sidecar_program(),
            *self._source,
            *("--socket", self.socket, "--token-file", self.token_file),
            *("--listen", f"127.0.0.1:{self.port}", "--admin", f"127.0.0.1:{self._admin_port}"),
        ]
        self._spawn(command, lambda: _request(self._admin_port, "GET", "/readyz")[0] == 200)
        return self

    def create_policy(self, name: str = POLICY) -> None:
        policy = {
            "apiVersion": "pawl.dev/v1alpha1",
            "kind": "LockPolicy",
            "metadata": {"name": name},
            "spec": self._spec,
        }
        (self.directory / f"policies/{name}.json").write_text(json.dumps(policy))

    def delete_policy(self) -> None:
        (self.directory / f"policies/{POLICY}.json").unlink()

    def request(self, method, path, body=None, timeout=TIMEOUT):
        """Calls the API, and returns the status and the parsed body."""
        token = self.token_file.read_text().strip()
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        status, text = _request(self.port, method, path, json.dumps(body or {}), headers, timeout)
        return status, json.loads(text or "null")

    def acquire(self, key, wait=0.0):
        """Acquires a plain lease as a rival. Returns its grant, or `None` if the key stays busy."""
        body = {"wait": f"{round(wait * 1000)}ms", "owner": "rival"}
        path = f"/v1/locks/{POLICY}/{quote(key, safe='')}"
        status, response = self.request("POST", path, body, wait + TIMEOUT)
        require(status in (200, 423), f"the rival's acquire failed: {response}")
        return response if status == 200 else None

    def release(self, grant):
        status, _ = self.request("DELETE", f"/v1/leases/{grant['leaseId']}")
        require_equal(status, 204, "the status of the rival's release")

    def overview(self, policy=POLICY):
        return self.request("GET", f"/v1/locks/{policy}")[1]

    def losses(self):
        """Returns how many leases the sidecar has counted as lost, by reason."""
        metrics = _request(self._admin_port, "GET", "/metrics")[1].decode()
        samples = re.findall(r'^pawl_leases_lost_total{.*reason="(\w+)".*} (\d+)$', metrics, re.M)
        return {reason: int(count) for reason, count in samples if count != "0"}

    def wait_for_waiters(self, count):
        wait_until(lambda: self.overview()["waiters"] == count, f"{count} callers wait")


def _request(port, method, path, body=None, headers=None, timeout=TIMEOUT):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout)
    try:
        connection.request(method, path, body if method == "POST" else None, headers or {})
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()
