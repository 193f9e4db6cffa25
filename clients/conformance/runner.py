"""Runs scenarios in parallel, and reports them as unittest does."""

import importlib
import pkgutil
import time
import traceback
from concurrent.futures import ThreadPoolExecutor, as_completed

from . import scenarios
from .scene import SCENARIOS, Scene


def select(probes, patterns):
    """Returns the name, probe and scenario of each run whose name contains one of the patterns."""
    for module in pkgutil.iter_modules(scenarios.__path__):
        importlib.import_module(f"{scenarios.__name__}.{module.name}")

    runs = [(f"{probe.name}:{each.name}", probe, each) for probe in probes for each in SCENARIOS]
    return [run for run in runs if not patterns or any(part in run[0] for part in patterns)]


def run_all(runs, jobs):
    """Runs the result of `select`. Returns the names of the runs that failed."""
    started_at = time.monotonic()
    failures = {}
    skipped = 0

    pool = ThreadPoolExecutor(jobs)
    try:
        names = {}
        for name, probe, scenario in sorted(runs, key=lambda run: -run[2].seconds):
            if scenario.needs and scenario.needs not in probe.features:
                print(f"{name} ... skipped 'needs the feature {scenario.needs}'", flush=True)
                skipped += 1
            else:
                names[pool.submit(_run, probe, scenario)] = name

        for future in as_completed(names):
            seconds, report = future.result()
            print(f"{names[future]} ... {'FAIL' if report else 'ok'} ({seconds:.1f}s)", flush=True)
            if report:
                failures[names[future]] = report
    finally:
        pool.shutdown(cancel_futures=True)

    for name, report in sorted(failures.items()):
        print(f"\n{'=' * 70}\nFAIL: {name}\n{'-' * 70}\n{report}")

    counts = {"failures": len(failures), "skipped": skipped}
    details = ", ".join(f"{what}={count}" for what, count in counts.items() if count)
    print(f"{'-' * 70}\nRan {len(runs)} tests in {time.monotonic() - started_at:.3f}s\n")
    print(("FAILED" if failures else "OK") + (f" ({details})" if details else ""), flush=True)
    return sorted(failures)


def _run(probe, scenario):
    """Returns how long a scenario took, and its report if it failed."""
    started_at = time.monotonic()
    report = None

    with Scene(probe, scenario.uses_double) as scene:
        try:
            scenario.run(scene)
            scene.require_no_lease_id()
        except Exception:
            report = traceback.format_exc() + scene.logs()

    return time.monotonic() - started_at, report
