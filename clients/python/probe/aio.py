"""The conformance probe of `pawl.AsyncClient`. Each command runs in its own task."""

import asyncio
import contextlib
import contextvars
import json
import sys

import forks
import protocol

import pawl


class Call:
    def __init__(self, command):
        self.command = command
        self.lease = None
        self.context = None
        self.task = None
        self.watcher = None
        self.finishes = asyncio.Queue()

    def adopt(self, lease):
        self.lease, self.context = lease, contextvars.copy_context()
        self.watcher = asyncio.create_task(self.report_loss())
        return protocol.describe_lease(lease)

    async def report_loss(self):
        await self.lease.wait_lost()
        if (lost := protocol.loss_of(self.lease)).reason != "released":
            protocol.write_loss(self.command, lost)
            await asyncio.sleep(self.command.get("callbackMs", 0) / 1000)

    async def report_release(self, lease):
        await lease.wait_lost()
        protocol.write_if_released(self.command, lease)

    async def work(self, lease):
        self.lease, self.context = lease, contextvars.copy_context()
        self.watcher = asyncio.create_task(self.report_release(lease))
        protocol.write(self.command, event="started", **protocol.describe_lease(lease))

        try:
            error = await self.finishes.get()
        except asyncio.CancelledError:
            # A cancellation is also the loss signal. The work reports that, and then ignores it.
            if lost := protocol.loss_of(lease):
                protocol.write_loss(self.command, lost)
            error = await self.finishes.get()

        if error:
            raise protocol.WorkError(error)


class Probe:
    def __init__(self):
        self.client = None
        self.calls = {}

    async def serve(self):
        loop = asyncio.get_running_loop()
        lines = asyncio.StreamReader()
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)

        async for line in lines:
            command = json.loads(line)
            call = self.calls[command["id"]] = Call(command)
            context = protocol.context(command, self.calls)
            call.task = asyncio.create_task(self.reply(call), context=context)

    async def reply(self, call):
        try:
            protocol.write(call.command, ok=await self.run(call) or {})
        except (Exception, asyncio.CancelledError) as error:
            protocol.write(call.command, error=protocol.describe_error(error))

    async def run(self, call):
        command, client = call.command, self.client
        target = self.calls.get(command.get("call"))
        options = protocol.options(command) | protocol.outer_lease(command, self.calls)

        match command["op"]:
            case "client":
                self.client = pawl.AsyncClient(**options)
            case "lock":
                return call.adopt(await client.lock(protocol.key(command), **options))
            case "tryLock":
                lease = await client.try_lock(protocol.key(command), **options)
                return lease and call.adopt(lease)
            case "once":
                return {"ran": (await client.once(command["key"], call.work, **options)).ran}
            case "lead":
                await client.lead(command["key"], call.work, **options)
            case "holder":
                return protocol.describe_holder(await client.holder(command["key"], **options))
            case "release":
                await target.lease.release()
            case "finish":
                target.finishes.put_nowait(command.get("error"))
            case "cancel":
                target.task.cancel()
            case "resources":
                # asyncio has no public list of its timers.
                timers = [t for t in asyncio.get_running_loop()._scheduled if not t.cancelled()]
                return {"count": len(asyncio.all_tasks()) + len(timers)}
            case "fork":
                # The parent still uses this loop's selector, so the child needs a loop of its own.
                return forks.fork(command, lambda: asyncio.run(self.run_child(command, target)))
            case _:
                return protocol.run_common(command, client, target and target.lease)

    async def run_child(self, command, target):
        if target:
            lost = protocol.loss_of(target.lease)
            protocol.write(command, event="inherited", reason=lost and lost.reason)
            with contextlib.suppress(pawl.Lost):
                await target.lease.release()
            await self.client.lock(command["key"])
        protocol.write(command, event="ready")
        await asyncio.sleep(60)


asyncio.run(Probe().serve())
