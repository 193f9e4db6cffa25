"""Forks a probe. Import this before `pawl`, which registers its hook when it is imported."""

import os
import time

_runs_hooks = True


def _register_at_fork(register=os.register_at_fork, **hooks):
    """Lets `fork` skip the client's hook, as a server does that forks in C."""
    hook = hooks.get("after_in_child")
    if getattr(hook, "__module__", None) and hook.__module__.startswith("pawl"):
        hooks["after_in_child"] = lambda: _runs_hooks and hook()
    register(**hooks)


os.register_at_fork = _register_at_fork


def fork(command, run_child):
    """Returns the parent's reply. The child calls `run_child`, and sleeps until it is killed."""
    global _runs_hooks
    _runs_hooks = command["hooks"]
    if pid := os.fork():
        return {"pid": pid}

    try:
        run_child()
        time.sleep(60)
    finally:
        os._exit(0)
