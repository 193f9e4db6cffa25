"""What the conformance suite cannot show of nested locks: blocks, threads and signals."""

import asyncio
import contextvars
import gc
import threading
import time
import weakref

import pytest

import pawl
from pawl.testing import MemorySidecar


def test_gathered_calls_run_one_after_the_other(double: MemorySidecar) -> None:
    locks = pawl.AsyncClient(double)
    steps = []

    @locks.locked("k", reentrant=True)
    async def inner(name: str, depth: int) -> None:
        steps.append(name)
        await (inner(name, depth - 1) if depth else asyncio.sleep(0.01))
        steps.append(name)

    async def main() -> None:
        async with locks.lock("k"):
            await asyncio.wait_for(asyncio.gather(inner("a", 1), inner("b", 1)), 10)

    asyncio.run(main())
    assert "".join(steps) == "aaaabbbb"


def test_a_loss_cancels_both_blocks_and_is_raised_once(double: MemorySidecar) -> None:
    locks = pawl.AsyncClient(double)

    async def main() -> None:
        with pytest.raises(pawl.Lost, match="not_owner"):
            async with locks.lock("k"), locks.lock("k", reentrant=True):
                double.lose("k")
                await asyncio.sleep(10)
        assert not asyncio.current_task().cancelling()

    asyncio.run(main())


def test_a_lost_inner_block_keeps_the_key_until_the_deadline(double: MemorySidecar) -> None:
    locks = pawl.AsyncClient(double)

    async def main() -> None:
        outer = await locks.lock("k", ttl=60, margin=30, max_hold=31)
        with pytest.raises(pawl.Lost):
            async with locks.lock("k", reentrant=True):
                await asyncio.sleep(10)
        with pytest.raises(pawl.Lost):
            await outer.release()
        assert not await locks.try_lock("k")

    asyncio.run(main())


def test_a_cancelled_thread_ends_only_its_own_lease(double: MemorySidecar) -> None:
    locks = pawl.AsyncClient(double)

    def work(lease: pawl.AsyncLease) -> None:
        while not lease.lost:
            time.sleep(0.005)

    async def main() -> None:
        async with locks.lock("k") as outer:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05), locks.lock("k", reentrant=True) as inner:
                    await inner.to_thread(work, inner)
            outer.check()

    asyncio.run(main())


def test_a_block_encloses_a_lease_that_another_task_has_acquired(double: MemorySidecar) -> None:
    locks = pawl.AsyncClient(double)

    async def main() -> None:
        outer = await asyncio.create_task(locks.try_lock("k"))
        async with outer, locks.lock("k", reentrant=True, wait=0) as inner:
            assert inner.token == outer.token

    asyncio.run(main())


def test_a_block_encloses_a_lease_that_another_thread_has_acquired(double: MemorySidecar) -> None:
    locks = pawl.Client(double)
    outer = contextvars.Context().run(locks.lock, "k")

    with outer, locks.lock("k", reentrant=True, wait=0) as inner:
        assert inner.token == outer.token


def test_the_two_kinds_of_clients_do_not_wait_for_each_other(double: MemorySidecar) -> None:
    async def inner() -> None:
        await pawl.AsyncClient(double).lock("k", reentrant=True, wait=1)

    async def outer() -> None:
        async with pawl.AsyncClient(double).lock("k") as lease:
            await lease.to_thread(pawl.Client(double).lock, "k", reentrant=True, wait=1)

    with pawl.Client(double).lock("k"), pytest.raises(pawl.Invalid, match="kind of client"):
        asyncio.run(inner())
    with pytest.raises(pawl.Invalid, match="kind of client"):
        asyncio.run(outer())


def test_threads_exclude_each_other_while_their_outer_lease_ends(double: MemorySidecar) -> None:
    locks = pawl.Client(double)
    counts = [0]

    @locks.locked("k", reentrant=True, wait=30)
    def increment() -> None:
        count = counts[0]
        time.sleep(0)
        counts[0] = count + 1

    for _ in range(50):
        with locks.lock("k", wait=0):
            contexts = [contextvars.copy_context() for _ in range(4)]
            threads = [threading.Thread(target=increment, context=each) for each in contexts]
            for thread in threads:
                thread.start()
        for thread in threads:
            thread.join()

    assert counts == [200]


def test_an_outer_lease_that_is_collected_leaves_the_key_to_the_inner_one(
    double: MemorySidecar, caplog: pytest.LogCaptureFixture
) -> None:
    locks = pawl.Client(double)
    inner = locks.locked("k")(lambda: locks.lock("k", reentrant=True))()
    gc.collect()

    assert not inner.wait_lost(0.2)
    inner.release()
    assert "unreachable" not in caplog.text
    locks.lock("k", wait=0).release()


def test_ended_leases_are_not_kept(double: MemorySidecar) -> None:
    locks = pawl.Client(double)
    references = []

    with locks.lock("leader"):
        for number in range(100):
            with locks.lock("leader", reentrant=True) as inner, locks.lock(f"k{number}") as plain:
                references += map(weakref.ref, [inner._has_ended, inner._share, plain._share])

        gc.collect()
        assert sum(reference() is not None for reference in references) < 10
