"""Runs scenarios in parallel, and reports them as unittest does."""

import importlib
import pkgutil
import time
import traceback
from concurrent.futures import ThreadPoolExecutor, as_completed

from . import scenarios
from .scene import SCENARIOS, Scene

# The short pass of `make test`: one scenario for each part of the contract, without the doubles.
SHORT_PASS = {
    "acquire.tokens_increase_under_eight_callers",
    "acquire.a_try_and_a_bounded_wait",
    "acquire.a_cancelled_waiter_leaves_the_queue[lock]",
    "release.the_stream_ends_after_the_response_to_the_delete[undisturbed]",
    "release.a_killed_holder_frees_its_key_within_a_second",
    "deadline.the_signal_comes_a_margin_before_the_deadline[tenth_of_ttl]",
    "deadline.a_lease_outlives_its_ttl",
    "errors.the_status_selects_the_error[response]",
    "loss.the_signal_comes_before_the_next_grant[lock,kill]",
    "loss.the_signal_comes_before_the_next_grant[lock,freeze]",
    "loss.a_backend_that_forgets_the_lock_ends_the_lease",
    "lead.the_next_term_begins_after_the_work_has_ended[returns]",
    "nesting.the_key_is_free_when_the_last_lease_has_ended[outer_first]",
    "once.each_occurrence_runs_once",
    "once.a_lost_run_is_not_done_and_keeps_the_error_of_its_work[returns]",
    "permits.eight_callers_share_three_permits",
    "renewal.a_frozen_leader_is_replaced",
}


def select(probes, patterns, is_short_pass):
    """Returns the name, probe and scenario of each run whose name contains one of the patterns."""
    for module in pkgutil.iter_modules(scenarios.__path__):
        importlib.import_module(f"{scenarios.__name__}.{module.name}")

    if unknown := SHORT_PASS - {each.name for each in SCENARIOS}:
        raise SystemExit(f"SHORT_PASS names scenarios that do not exist: {sorted(unknown)}")

    chosen = [each for each in SCENARIOS if not is_short_pass or each.name in SHORT_PASS]
    runs = [
        (f"{probe.name}:{each.name}", probe, each)
        for probe in probes
        for each in chosen
        if each.name.startswith(probe.only)
    ]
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
