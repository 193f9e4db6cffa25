"""What the conformance suite cannot show of nested locks: blocks, threads and signals."""

import asyncio
import contextlib
import contextvars
import gc
import sys
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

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

    def use(outer: pawl.Lease, shared: bool) -> None:
        with locks.lock("k", reentrant=outer, shared=shared, wait=30):
            count = counts[0]
            time.sleep(0)
            assert counts[0] == count
            if not shared:
                counts[0] = count + 1

    with ThreadPoolExecutor(8) as pool:
        for _ in range(50):
            with locks.lock("k", wait=0) as outer:
                calls = [pool.submit(use, outer, shared) for shared in [False, True, True] * 4]
            for call in calls:
                call.result()

    assert counts == [200]


def test_a_worker_task_lends_no_lease_to_another_caller(
    double: MemorySidecar, caplog: pytest.LogCaptureFixture
) -> None:
    locks = pawl.AsyncClient(double)

    async def serve_stranger() -> int:
        async with locks.lock("k", reentrant=True, wait=30) as lease:
            return lease.token

    async def main() -> None:
        async with locks.lock("k") as outer:
            # A queue that starts its worker on demand does so in the context of that caller.
            worker = asyncio.create_task(serve_stranger())
            await asyncio.sleep(0.05)
        assert await worker > outer.token

    asyncio.run(main())
    assert "which it already holds" in caplog.text


def test_a_worker_thread_lends_no_lease_to_another_caller(double: MemorySidecar) -> None:
    locks = pawl.Client(double)

    with locks.lock("k"), ThreadPoolExecutor(1) as pool:
        job = pool.submit(contextvars.copy_context().run, locks.try_lock, "k", reentrant=True)
        assert job.result() is None


def test_a_lease_no_longer_counts_for_a_thread_that_has_handed_it_on(double: MemorySidecar) -> None:
    locks = pawl.Client(double)

    with ThreadPoolExecutor(1) as pool, pool.submit(locks.lock, "k").result():
        assert pool.submit(locks.try_lock, "k", reentrant=True).result() is None


@pytest.mark.parametrize("factory", [None, asyncio.eager_task_factory])
def test_tasks_that_the_holder_awaits_share_its_lease(double: MemorySidecar, factory: Any) -> None:
    locks = pawl.AsyncClient(double)

    async def inner() -> int:
        async with locks.lock("k", reentrant=True, wait=5) as lease:
            return lease.token

    async def work(lease: pawl.AsyncLease) -> None:
        tokens = [await inner(), await asyncio.create_task(inner()), await asyncio.shield(inner())]
        tokens += await asyncio.gather(inner(), inner())
        async with asyncio.TaskGroup() as group:
            task = group.create_task(inner())
            await asyncio.sleep(0.01)
        assert {*tokens, task.result()} == {lease.token}

    async def main() -> None:
        asyncio.get_running_loop().set_task_factory(factory)
        assert await locks.once("k", work, keep=60)

    asyncio.run(main())


def test_the_outer_lease_is_found_through_other_leases_and_clients(double: MemorySidecar) -> None:
    locks = pawl.Client(double)

    with locks.lock("k") as outer, locks.lock("other", reentrant=True):
        locks.lock("k", reentrant=True).release()
        with pawl.Client(double).lock("k", reentrant=True, wait=0) as inner:
            assert inner.token == outer.token


def test_a_route_is_passed_the_lease_of_its_dependency(double: MemorySidecar) -> None:
    locks = pawl.Client(double)

    @locks.locked("k", reentrant=True, wait=0)
    def deposit() -> None:
        pass

    def dependency() -> Iterator[pawl.Lease]:
        with locks.lock("k") as lease:
            yield lease

    def route(outer: pawl.Lease) -> int:
        with locks.lock("k", reentrant=outer, wait=0) as lease:
            deposit()
            return lease.token

    # FastAPI runs each step in a pool of threads, and in a context of its own.
    def run[T](step: Callable[[], T]) -> T:
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(contextvars.Context().run, step).result()

    steps = dependency()
    outer = run(steps.__next__)
    assert run(lambda: route(outer)) == outer.token
    run(steps.close)
    locks.lock("k", wait=0).release()


def test_only_a_lease_of_the_same_kind_of_client_can_be_passed(double: MemorySidecar) -> None:
    locks = pawl.AsyncClient(double)

    async def main() -> None:
        with pytest.raises(pawl.Invalid, match="PendingLease"):
            await locks.lock("k", reentrant=locks.lock("k"))
        with pawl.Client(double).lock("k") as blocking:
            with pytest.raises(pawl.Invalid, match="kind of client"):
                await locks.lock("k", reentrant=blocking)

    asyncio.run(main())


def test_a_cancelled_inner_lease_lends_nothing(double: MemorySidecar) -> None:
    locks = pawl.AsyncClient(double)

    async def main() -> None:
        async with locks.lock("k"):
            inner = await locks.lock("k", reentrant=True)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(inner.to_thread(time.sleep, 0.2), 0.01)
            with pytest.raises(pawl.Lost, match="cancelled"):
                await locks.lock("k", reentrant=inner)
            with pytest.raises(pawl.Lost):
                await inner.release()

    asyncio.run(main())


def test_a_block_that_passes_the_outer_lease_instead_of_its_own_is_warned(
    double: MemorySidecar, caplog: pytest.LogCaptureFixture
) -> None:
    locks = pawl.Client(double)

    with locks.lock("k") as outer:
        with locks.lock("k", reentrant=outer, shared=True):
            locks.lock("k", reentrant=outer, shared=True).release()
            assert not caplog.text
            with pytest.raises(pawl.Held):
                locks.lock("k", reentrant=outer, wait=0.01)

    assert "which it already holds" in caplog.text


@pytest.mark.parametrize("modes", ["r", "w", "rw", "rwr"])
def test_the_cost_of_an_inner_lease_does_not_grow_with_their_number(
    double: MemorySidecar, modes: str
) -> None:
    locks = pawl.AsyncClient(double)

    async def use(shared: bool) -> None:
        async with locks.lock("k", reentrant=True, shared=shared):
            await asyncio.sleep(0)

    async def main(count: int) -> None:
        async with locks.lock("k"):
            await asyncio.gather(*(use(mode == "r") for mode in modes for _ in range(count)))

    def count_lines(count: int) -> int:
        lines = 0

        def trace(*_: object) -> Callable[..., object]:
            nonlocal lines
            lines += 1
            return trace

        sys.settrace(trace)
        try:
            asyncio.run(main(count))
        finally:
            sys.settrace(None)
        return lines

    assert count_lines(400) < 4.2 * count_lines(100)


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
