"""Times the calls of Pawl's asyncio client, with the commands `connect` and `time` of peer.py."""

import asyncio
import sys
import time

import pawl


async def perform(locks: pawl.AsyncClient, call: list[str]) -> bool:
    """Makes one call, and returns false if it was refused or skipped."""
    match call:
        case ["lock", *keys]:
            return await release(await locks.lock(keys if len(keys) > 1 else keys[0]))
        case ["try", key]:
            return await release(await locks.try_lock(key))
        case ["shared", key]:
            return await release(await locks.lock(key, shared=True))
        case ["permit", key, count]:
            return await release(await locks.lock(key, permits=int(count)))
        case ["once", key, occurrence]:
            result: pawl.OnceResult[None] = await locks.once(key, work, occurrence=occurrence)
            return result.ran
        case ["lead", key]:
            await locks.lead(key, work)
            return True
        case ["inspect", key]:
            return await locks.holder(key) is not None
        case _:
            sys.exit(f"no such call: {call}")


async def work(lease: pawl.AsyncLease) -> None:
    pass


async def release(lease: pawl.AsyncLease | None) -> bool:
    if lease:
        await lease.release()
    return lease is not None


async def main() -> None:
    # No lease is held between two commands, so reading them may block the event loop.
    for line in sys.stdin:
        match line.split():
            case ["connect", "pawl", address]:
                locks = pawl.AsyncClient(f"http://{address}")
                print("done", flush=True)
            case ["time", *call]:
                start = time.perf_counter()
                has_succeeded = await perform(locks, call)
                print("done", 1e6 * (time.perf_counter() - start), int(has_succeeded), flush=True)
            case _:
                sys.exit(f"no such command: {line}")


if __name__ == "__main__":
    asyncio.run(main())
