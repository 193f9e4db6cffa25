"""The driver's side of the probe protocol, which README.md specifies."""

import collections
import contextlib
import itertools
import json
import os
import re
import resource
import signal
import subprocess
import tempfile
import threading
from pathlib import Path

from .checks import TIMEOUT, require, require_equal
from .servers import clean_environment

LEASE_ID = re.compile(r"\b[0-9a-f]{32}\b")
# A runtime such as the JVM can take this long to start on a busy machine.
START_TIMEOUT = 60.0
TRANSCRIPT_LINES = 40


class Call:
    """One command, with its reply and its events."""

    def __init__(self, probe, command):
        self.probe = probe
        self.command = command
        self._messages = collections.defaultdict(collections.deque)
        self._changed = threading.Condition()

    def result(self, timeout=TIMEOUT):
        """Waits for the reply, which must be a success."""
        reply = self.reply(timeout)
        require("ok" in reply, f"{self.command} failed: {reply.get('error')}")
        return reply["ok"]

    def error(self, kind, timeout=TIMEOUT):
        """Waits for the reply, which must be an error of this kind."""
        reply = self.reply(timeout)
        found = reply.get("error", {}).get("kind")
        require(found == kind, f"{self.command} should fail with {kind}, but its reply is {reply}")
        return reply["error"]

    def reply(self, timeout=TIMEOUT):
        return self._wait("reply", timeout)[0]

    def event(self, name, timeout=TIMEOUT):
        """Waits for the next event of this name, and consumes it."""
        return self._wait(name, timeout).popleft()

    def has(self, name):
        """Returns whether the reply, or an unconsumed event of this name, has arrived."""
        return bool(self._messages[name])

    @property
    def token(self):
        (token,) = self.result()["tokens"].values()
        return token

    def then(self, op, **fields):
        """Sends a command that refers to this call."""
        return self.probe.send(op, call=self.command["id"], **fields)

    def release(self):
        self.then("release").result()

    def deliver(self, message):
        with self._changed:
            self._messages[message.get("event", "reply")].append(message)
            self._changed.notify_all()

    def _wait(self, name, timeout):
        with self._changed:
            self._changed.wait_for(lambda: self.has(name) or self._find_problem(), timeout)

        problem = self._find_problem() or f"{timeout:g} s have passed"
        require(self.has(name), f"{self.command} has no `{name}`, and {problem}")
        return self._messages[name]

    def _find_problem(self):
        """Returns why no further message can arrive, or `None` if one can."""
        for reply in self._messages["reply"]:
            if "error" in reply:
                return f"it has failed with {reply['error']}"
        return "the probe has exited" if self.has("exit") else None


class Probe:
    """A running probe. It is a context manager that kills the process."""

    def __init__(self, spec, variables):
        self._stderr = tempfile.TemporaryFile("a+", encoding="utf-8", errors="replace")
        self.process = subprocess.Popen(
            ["sh", "-c", f"exec {spec.command}"],
            cwd=spec.language.directory,
            env={**clean_environment(), **spec.language.variables, **variables},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._stderr,
        )

        self._ids = itertools.count(1)
        self._calls = {}
        self._children = []
        self._transcript = []
        self._write_mutex = threading.Lock()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.process.kill()
        self.process.wait()
        for pid in list(self._children):
            self.kill_child(pid)

        self._reader.join(TIMEOUT)
        with contextlib.suppress(OSError):
            self.process.stdin.close()
        self._stderr.close()

    def send(self, op, **fields):
        with self._write_mutex:
            command = {"id": next(self._ids), "op": op, **fields}
            call = self._calls[command["id"]] = Call(self, command)

            line = json.dumps(command)
            self._transcript.append(f"> {line}")
            self.process.stdin.write(f"{line}\n".encode())
            self.process.stdin.flush()
        return call

    def call(self, op, **fields):
        return self.send(op, **fields).result()

    def start(self, op, key, *, inside=None, encloses=False, **options):
        """Starts an operation, or one `inside` a call. A list of keys is sent as `keys`."""
        if op == "once" and "keepMs" not in options:
            options.setdefault("occurrence", "today")

        fields = {"keys" if isinstance(key, list) else "key": key}
        if inside:
            fields["inside"] = inside.command["id"]
        if encloses:
            fields["encloses"] = True
        return self.send(op, **fields, options=options)

    def lock(self, key, **options):
        """Acquires a lease, and returns the call that names it."""
        lease = self.start("lock", key, **options)
        lease.result()
        return lease

    def work(self, op, key, **options):
        """Starts `once` or `lead`, and waits until the work has started."""
        call = self.start(op, key, **options)
        call.event("started")
        return call

    def freeze(self):
        self.process.send_signal(signal.SIGSTOP)

    def resume(self):
        self.process.send_signal(signal.SIGCONT)

    def kill_child(self, pid):
        self._children.remove(pid)
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)

    def exit(self):
        """Closes the probe's input, which must end it."""
        self.process.stdin.close()
        try:
            require_equal(self.process.wait(TIMEOUT), 0, "the probe's exit code")
        except subprocess.TimeoutExpired:
            raise AssertionError("something keeps the probe's process alive") from None

    def count_descriptors(self, kind=""):
        """Counts the open descriptors, or only those of a kind such as `socket`."""
        count = 0
        for path in Path(f"/proc/{self.process.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                count += os.readlink(path).startswith(kind)
        return count

    def exhaust_descriptors(self) -> None:
        """Lowers the probe's limit, so that it cannot open another descriptor."""
        _, hard = resource.prlimit(self.process.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(self.process.pid, resource.RLIMIT_NOFILE, (3, hard))

    def count_threads(self):
        return len(os.listdir(f"/proc/{self.process.pid}/task"))

    def count_warnings(self, text):
        """Counts the warnings in the client's log that contain `text`."""
        return sum(text in line and "warn" in line.lower() for line in self._stderr_lines())

    def require_no_lease_id(self):
        for line in [*self._transcript, *self._stderr_lines()]:
            require(not LEASE_ID.search(line), f"the client revealed a lease id: {line}")

    def log(self):
        lines = [*self._transcript[-TRANSCRIPT_LINES:], *self._stderr_lines()[-TRANSCRIPT_LINES:]]
        return "\n".join(lines)

    def _stderr_lines(self):
        self._stderr.seek(0)
        return self._stderr.read().splitlines()

    def _read(self):
        with self.process.stdout as lines:
            for line in (line.decode(errors="replace").rstrip() for line in lines):
                self._transcript.append(f"< {line}")
                # Anything but a message is only shown if the scenario fails.
                with contextlib.suppress(ValueError, LookupError, TypeError):
                    self._dispatch(json.loads(line))

        for call in list(self._calls.values()):
            call.deliver({"event": "exit"})

    def _dispatch(self, message):
        call = self._calls[message["id"]]
        if call.command["op"] == "fork" and "ok" in message:
            self._children.append(message["ok"]["pid"])
        call.deliver(message)
