"""Declares scenarios, and gives each run of one its own servers and probes."""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass

from .probe import START_TIMEOUT, Probe
from .scripted import ScriptedSidecar
from .servers import Redis, Sidecar

SCENARIOS = []


@dataclass(frozen=True)
class Scenario:
    name: str
    run: Callable
    uses_double: bool
    needs: str | None
    seconds: float


def scenario(*, double=False, sidecar=True, needs=None, seconds=1, cases=(None,)):
    """Registers a function that takes a `Scene`.

    double   whether it also runs with the test double as the probe's default server
    sidecar  whether it runs with a real sidecar as the default server
    needs    a feature without which it is skipped
    seconds  about how long it takes, so that the longest ones start first
    cases    the values of its second argument, each of which is a scenario of its own
    """

    def register(function):
        module = function.__module__.rpartition(".")[2]
        for case in cases:
            for uses_double in [False] * sidecar + [True] * double:
                labels = ",".join(filter(None, [case, uses_double and "double"]))
                name = f"{module}.{function.__name__}" + (f"[{labels}]" if labels else "")

                def run(scene, case=case):
                    return function(scene, case) if case else function(scene)

                SCENARIOS.append(Scenario(name, run, uses_double, needs, seconds))
        return function

    return register


class Scene(contextlib.ExitStack):
    """Owns everything that one run of a scenario starts."""

    def __init__(self, spec, uses_double):
        super().__init__()
        self.features = spec.features
        self.uses_double = uses_double
        self._spec = spec
        self._parts = []

    def sidecar(self, start=True, **spec):
        sidecar = self._own(Sidecar(**spec))
        return sidecar.start() if start else sidecar

    def redis(self):
        return self._own(Redis()).start()

    def scripted(self):
        return self._own(ScriptedSidecar())

    def bare_probe(self, **variables):
        """Starts a probe that has no client yet."""
        probe = self._own(Probe(self._spec, variables))
        probe.send("resources").result(START_TIMEOUT)
        return probe

    def probe(self, server=None, **options):
        """Starts a probe with a client for `server`, or else for a new sidecar or the double."""
        url = "memory:" if self.uses_double else (server or self.sidecar()).url
        probe = self.bare_probe(PAWL_URL=url)
        probe.call("client", options=options)
        return probe

    def require_no_lease_id(self):
        for part in self._parts:
            if isinstance(part, Probe):
                part.require_no_lease_id()

    def logs(self):
        return "".join(f"\n--- {type(part).__name__}\n{part.log()}\n" for part in self._parts)

    def _own(self, part):
        self._parts.append(self.enter_context(part))
        return part
