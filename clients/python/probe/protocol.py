"""The probe protocol of clients/conformance/README.md, as far as both probes share it."""

import asyncio
import concurrent.futures
import contextvars
import json
import logging
import os
import time
from datetime import timedelta
from typing import Any

import pawl
from pawl.testing import MemorySidecar

OPTIONS = {
    "policy": "policy",
    "owner": "owner",
    "shared": "shared",
    "reentrant": "reentrant",
    "permits": "permits",
    "occurrence": "occurrence",
    "skipIfHeld": "skip_if_held",
    "renewByClient": "renew_by_client",
    "url": "url",
    "tokenFile": "token_file",
    "waitMs": "wait",
    "ttlMs": "ttl",
    "maxHoldMs": "max_hold",
    "minHoldMs": "min_hold",
    "marginMs": "margin",
    "timeoutMs": "timeout",
    "keepMs": "keep",
    "retryForMs": "retry_for",
}
DOUBLE_COMMANDS = ("hold", "free", "lose", "fail", "recover")

logging.basicConfig(level=logging.DEBUG)


class WorkError(Exception):
    """The work's own error."""


def options(command):
    return {
        OPTIONS[name]: timedelta(milliseconds=value) if name.endswith("Ms") else value
        for name, value in command.get("options", {}).items()
    }


def outer_lease(command: dict[str, Any], calls: dict[int, Any]) -> dict[str, Any]:
    """Returns the option that passes the outer lease, whose caller does not await this command."""
    outer = calls.get(command.get("inside", 0))
    return {"reentrant": outer.lease} if outer and options(command).get("reentrant") else {}


def key(command):
    return command["keys"] if "keys" in command else command["key"]


def context(command: dict[str, Any], calls: dict[int, Any]) -> contextvars.Context:
    """Returns the context in which a command runs."""
    outer = calls.get(command.get("inside", 0))
    return outer.context.copy() if outer else contextvars.Context()


def write(command, **message):
    # A single write to a pipe is atomic, and needs no mutex that a fork could leave locked.
    os.write(1, json.dumps({"id": command["id"], **message}).encode() + b"\n")


def write_loss(command, lost):
    write(command, event="lost", reason=lost.reason, atMs=time.time() * 1000)


def write_if_released(command, lease):
    if loss_of(lease).reason == "released":
        write(command, event="released")


def describe_lease(lease):
    return {
        "token": lease.token,
        "tokens": lease.tokens,
        "permit": lease.permit,
        "text": repr(lease),
    }


def describe_holder(holder: pawl.Holder | None) -> dict[str, object]:
    return {"owner": holder.owner, "token": holder.token} if holder else {}


def describe_error(error):
    if isinstance(error, asyncio.CancelledError | concurrent.futures.CancelledError):
        return {"kind": "Cancelled"}

    holder = getattr(error, "holder", None)
    retry_after = getattr(error, "retry_after", None)
    cause = error if isinstance(error, WorkError) else error.__cause__
    return {
        "kind": "Work" if isinstance(error, WorkError) else type(error).__name__,
        "message": str(error),
        "code": getattr(error, "code", None),
        "reason": getattr(error, "reason", None),
        "retryAfterMs": retry_after and round(retry_after * 1000),
        "holder": holder and holder.owner,
        "workError": str(cause) if isinstance(cause, WorkError) else None,
    }


def loss_of(lease):
    try:
        lease.check()
    except pawl.Lost as lost:
        return lost


def run_common(command, client, lease):
    """Runs the commands that are the same for both clients."""
    match command["op"]:
        case "check":
            time.sleep(command.get("busyMs", 0) / 1000)
            lease.check()
        case "remaining":
            return {"ms": lease.remaining() * 1000}
        case "close":
            client.close()
        case "setenv":
            os.environ[command["name"]] = command["value"]
        case name if name in DOUBLE_COMMANDS:
            getattr(MemorySidecar.shared(), name)(*([command["key"]] if "key" in command else []))
        case name:
            raise NotImplementedError(name)
