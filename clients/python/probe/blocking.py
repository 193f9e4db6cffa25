"""The conformance probe of `pawl.Client`. Each command runs on its own thread."""

import contextlib
import contextvars
import json
import queue
import sys
import threading
import time
from dataclasses import dataclass, field

import forks
import protocol

import pawl


@dataclass
class Call:
    command: dict
    lease: pawl.Lease | None = None
    context: contextvars.Context | None = None
    cancel: threading.Event = field(default_factory=threading.Event)
    finishes: queue.SimpleQueue = field(default_factory=queue.SimpleQueue)

    def adopt(self, lease):
        self.lease, self.context = lease, contextvars.copy_context()
        lease.on_lost(self.report_loss)
        return protocol.describe_lease(lease)

    def report_loss(self, lost):
        protocol.write_loss(self.command, lost)
        time.sleep(self.command.get("callbackMs", 0) / 1000)

    def report_release(self, lease):
        lease.wait_lost()
        protocol.write_if_released(self.command, lease)

    def work(self, lease):
        threading.Thread(target=self.report_release, args=[lease], daemon=True).start()
        protocol.write(self.command, event="started", **self.adopt(lease))
        if error := self.finishes.get():
            raise protocol.WorkError(error)


class Probe:
    def __init__(self):
        self.client = None
        self.calls = {}

    def serve(self):
        for line in sys.stdin.buffer:
            command = json.loads(line)
            call = self.calls[command["id"]] = Call(command)
            context = protocol.context(command, self.calls)
            threading.Thread(target=self.reply, args=[call], daemon=True, context=context).start()

    def reply(self, call):
        try:
            protocol.write(call.command, ok=self.run(call) or {})
        except Exception as error:
            protocol.write(call.command, error=protocol.describe_error(error))

    def run(self, call):
        command, client = call.command, self.client
        target = self.calls.get(command.get("call"))
        options = {**protocol.options(command), "cancel": call.cancel}
        options |= protocol.outer_lease(command, self.calls)

        match command["op"]:
            case "client":
                self.client = pawl.Client(**protocol.options(command))
            case "lock":
                return call.adopt(client.lock(protocol.key(command), **options))
            case "tryLock":
                lease = client.try_lock(protocol.key(command), **options)
                return lease and call.adopt(lease)
            case "once":
                return {"ran": client.once(command["key"], call.work, **options).ran}
            case "lead":
                client.lead(command["key"], call.work, **options)
            case "holder":
                holder = client.holder(command["key"], **protocol.options(command))
                return protocol.describe_holder(holder)
            case "release":
                target.lease.release()
            case "finish":
                target.finishes.put(command.get("error"))
            case "cancel":
                target.cancel.set()
            case "resources":
                return {"count": len(sys._current_frames())}
            case "fork":
                return forks.fork(command, lambda: self.run_child(command, target))
            case _:
                return protocol.run_common(command, client, target and target.lease)

    def run_child(self, command, target):
        if target:
            lost = protocol.loss_of(target.lease)
            protocol.write(command, event="inherited", reason=lost and lost.reason)
            with contextlib.suppress(pawl.Lost):
                target.lease.release()
            self.client.lock(command["key"])
        protocol.write(command, event="ready")


Probe().serve()
