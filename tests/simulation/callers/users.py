"""The workloads of the caller simulation, one for each primitive, with checks of each call's outcome.

Each function in `USERS` makes one round of calls, and compares their outcomes with the reference model's record. A call
that succeeded must have been granted, and a "not_done" call must have had no effect. A call may give up only after its
deadline, and may blame other callers only if the store did.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, Final

from raft_actors import kv
from raft_actors.kv.protocol.names import NameKind
from tests.simulation.callers.world import Call, User, World
from tests.support.model.keys import encoded

NAME: Final = "name"
DONE_IS_DONE: Final = "what is reported as done was done once"
NO_EFFECT: Final = "not done has no effect"


def _check_giving_up(world: World, call: Call, timeout_s: float, *verdicts: str) -> None:
    world.require(call.took_s >= timeout_s, "a caller waits as long as it was asked to", call, timeout_s)
    last = [event.case for event in world.events(call.tag) if event.case != "lease expired"][-1:]
    world.require(set(last) & set(verdicts), "a rejection has a cause", call, world.events(call.tag))


def _has_met_another_try(world: World, call: Call) -> bool:
    """Whether the call has sent nothing, and the lock was taken or found taken while it lasted."""
    events = (event for each in world.model.shared.events.values() for event in each)
    return not world.events(call.tag) and any(
        event.case in ("try rejected", "permit granted") and call.began_ms <= event.at_ms <= call.ended_ms
        for event in events
    )


def _is_verdict(call: Call) -> bool:
    """Whether the call blames other callers, not the store."""
    return call.outcome == "not_done" and " locks`" in str(call.failure)


# -- locks, semaphores and barriers -----------------------------------------------------------------------------------


async def use_a_permit(world: World, store: kv.AsyncClient) -> None:
    rng, timeout_s = world.rng, world.timeout_s()
    if rng.random() < 0.05:
        await world.call(partial(store.semaphore(NAME).configure, permits=rng.randint(1, 3)))
    handle = rng.choice((store.lock, store.semaphore, store.semaphore))(NAME, ttl_s=rng.choice((5, 15)))
    if rng.random() < 0.2:
        await world.call(partial(_hold, world, handle))
        return
    acquire = partial(handle.acquire, timeout_s=timeout_s) if timeout_s or rng.random() < 0.5 else handle.try_acquire
    call = await world.call(acquire, kv.Timeout, timeout_s=timeout_s)
    if (permit := call.result) is None:
        is_shared = isinstance(handle, kv.types.AsyncLock) and not timeout_s and _has_met_another_try(world, call)
        if (call.failure is None or _is_verdict(call)) and not is_shared:
            _check_giving_up(world, call, timeout_s, "try rejected", "withdrawn")
        return
    granted = world.events(call.tag, "permit granted")
    world.require(granted, DONE_IS_DONE, call)
    world.require_prompt(call, granted)
    await _work_under(world, call, permit)
    await world.call(permit.release)


async def _hold(world: World, block: Any) -> None:
    """Waits as long as it takes. A cancellation may come before, within or after the body."""
    began_ms = world.store.now_ms
    async with block as held:
        await world.pause()
        has_right = began_ms <= world.recovered_ms or world.model.holds(held.id)
        world.require(has_right, "a holder knows first", f"the block of lease {held.id} goes on")


async def _work_under(world: World, call: Call, held: Any) -> None:
    await world.pause()
    is_of_this_generation = call.began_ms > world.recovered_ms
    if held.alive and is_of_this_generation:
        world.require(world.model.holds(held.id), "a holder knows first", call, world.events(call.tag))
    world.require(held.alive or not world.is_calm, "an error has a cause", call)


async def meet(world: World, store: kv.AsyncClient) -> None:
    timeout_s, parties = world.timeout_s(), 2 + world.seed % 2
    call = await world.call(
        partial(store.barrier(NAME, parties=parties, ttl_s=5).wait, timeout_s=timeout_s),
        kv.Timeout,
        timeout_s=timeout_s,
    )
    if _is_verdict(call):
        _check_giving_up(world, call, timeout_s, "try rejected", "withdrawn")
    if call.failure is None:
        world.require_prompt(call, world.events(call.tag, "barrier passed"))

    def check() -> None:
        passed = world.events(call.tag, "barrier passed")
        if call.outcome == "done":
            world.require([event.detail for event in passed] == [call.result], DONE_IS_DONE, call, passed)
        world.require(len(passed) <= (call.outcome != "not_done"), NO_EFFECT, call, world.events(call.tag))

    world.at_end.append(check)


# -- rate limiters ----------------------------------------------------------------------------------------------------


async def take_tokens(world: World, store: kv.AsyncClient) -> None:
    count, timeout_s = world.rng.choice((1, 1, 1, 2)), world.timeout_s()
    limiter = store.rate_limiter(NAME, per_s=(2, 8)[world.seed % 2], burst=3)
    call = await world.call(partial(limiter.take, count, timeout_s=timeout_s), kv.RateExceeded, timeout_s=timeout_s)
    if isinstance(call.failure, kv.RateExceeded):
        has_cause = call.failure.wait_ms > 0 and call.took_s + call.failure.wait_ms / 1000 >= timeout_s
        world.require(has_cause, "a rejection has a cause", call, timeout_s)
    world.received["tokens", call.outcome] += count
    world.at_end[:] = [partial(_check_tokens, world)]


def _check_tokens(world: World) -> None:
    """A command does not name its call, so only the sums can be compared."""
    taken = sum(event.detail for event in world.events(b"", "tokens taken"))
    done, unknown = world.received["tokens", "done"], world.received["tokens", "unknown"]
    world.require(done <= taken, DONE_IS_DONE, f"{done} tokens were given, {taken} taken")
    world.require(taken <= done + unknown, NO_EFFECT, f"{taken} tokens were taken, {done} given, {unknown} in doubt")


# -- queues -----------------------------------------------------------------------------------------------------------


async def use_a_queue(world: World, store: kv.AsyncClient) -> None:
    jobs = store.queue(NAME, (0, 1, 3)[world.seed % 3], tries=2, backoff_s=(0.25, 1))
    await world.rng.choice((_put, _put, _put, _put, _get, _get, _work, _work, _maintain))(world, store, jobs)


def _new_item(world: World) -> int:
    world.counts["items made"] += 1
    return world.counts["items made"]


async def _put(world: World, store: kv.AsyncClient, jobs: kv.types.AsyncQueue) -> None:
    rng, item, timeout_s = world.rng, _new_item(world), world.timeout_s()
    key, delay_s = rng.choice((None, None, None, "key")), rng.choice((0, 0, 0, 0.3))
    call = await world.call(
        partial(jobs.put, item, timeout=timeout_s, key=key, delay_s=delay_s), kv.Full, timeout_s=timeout_s
    )
    world.at_end.append(partial(_check_put, world, call, item, is_added=call.result is True))


def _check_put(world: World, call: Call, item: int, *, is_added: bool) -> None:
    value = encoded(item).data
    added = len(world.events(value, "item added"))
    if call.outcome == "unknown":
        world.require(added <= 1, DONE_IS_DONE, call, world.events(value))
    else:
        world.require(added == is_added, DONE_IS_DONE if is_added else NO_EFFECT, call, world.events(value))
    unused = [event for event in world.events(value, "item acknowledged") if not world.received["claim", event.detail]]
    returned = world.events(value, "item put back", "duplicate key skipped")
    got = world.received["item", item]
    world.require(len(unused) <= got + len(returned), "no item is lost", item, world.events(value))
    if world.is_calm:
        world.require(got + len(returned) * bool(added) == len(unused), DONE_IS_DONE, item, world.events(value))
        unseen = [e for e in world.events(value, "try failed", "dead letter") if not world.received["claim", e.detail]]
        world.require(not unseen, "an item that no caller saw was not tried", item, world.events(value))


async def _get(world: World, store: kv.AsyncClient, jobs: kv.types.AsyncQueue) -> None:
    is_batch = world.rng.random() < 0.2
    timeout_s = 0 if is_batch else world.timeout_s()
    get = partial(jobs.get_nowait_batch, 2) if is_batch else partial(jobs.get, timeout=timeout_s)
    call = await world.call(get, kv.Empty, timeout_s=timeout_s)
    if isinstance(call.failure, kv.Empty):
        _check_giving_up(world, call, timeout_s, "no item", "items were reserved")
    if call.failure is None:
        world.received.update(("item", item) for item in (call.result if is_batch else [call.result]))


async def _work(world: World, store: kv.AsyncClient, jobs: kv.types.AsyncQueue) -> None:
    rng, job = world.rng, None
    while True:
        timeout_s, claim = world.timeout_s(), rng.choice((jobs.claim, partial(jobs.claim_many, 3)))
        call = await world.call(partial(claim, ack=job, ttl_s=5, timeout_s=timeout_s), timeout_s=timeout_s)
        if job is not None:
            await _after_acknowledging(world, call, job)
        if (job := call.result) is None:
            if call.failure is None:
                _check_giving_up(world, call, timeout_s, "no item", "items were reserved")
            return
        world.received["claim", job.id] += 1
        await _work_under(world, call, job)
        if rng.random() < 0.6:
            break
    if rng.random() < 0.4:
        await world.call(job.release)
    elif rng.random() < 0.5:
        await _finish_in_a_transaction(world, store, jobs, job)
    elif rng.random() < 0.5 and call.began_ms > world.recovered_ms:
        await _after_acknowledging(world, await world.call(partial(_hold, world, job)), job)
    else:
        await _after_acknowledging(world, await world.call(job.ack), job)


async def _finish_in_a_transaction(world: World, store: kv.AsyncClient, jobs: kv.types.AsyncQueue, job: Any) -> None:
    item = _new_item(world)

    async def finish(t: kv.AsyncTransaction) -> None:
        t.ack(job)
        t.enqueue(jobs, item)

    call = await world.call(partial(store.transact, finish), kv.Full)
    world.at_end.append(partial(_check_put, world, call, item, is_added=call.failure is None))
    await _after_acknowledging(world, call, job)


async def _after_acknowledging(world: World, call: Call, job: Any) -> None:
    value = job._held.items[0].value

    def check() -> None:
        is_done = any(event.detail == job.id for event in world.events(value, "item acknowledged"))
        if call.failure is None:
            world.require(is_done, DONE_IS_DONE, call, world.events(value))
        elif call.outcome == "not_done" and not isinstance(call.failure, asyncio.CancelledError):
            world.require(not is_done, NO_EFFECT, call, world.events(value))

    world.at_end.append(check)
    await world.call(job.end)


async def _maintain(world: World, store: kv.AsyncClient, jobs: kv.types.AsyncQueue) -> None:
    if world.rng.random() < 0.5:
        await world.call(jobs.retry_dead)
        return
    timeout_s, was_drained = world.timeout_s(), not world.model.named(NameKind.QUEUE, NAME.encode()).unfinished
    call = await world.call(partial(jobs.join, timeout_s=timeout_s), kv.Timeout, timeout_s=timeout_s)
    drained = [event.at_ms for event in world.events(b"", "queue drained") if event.at_ms >= call.began_ms]
    if call.failure is None:
        world.require(drained or was_drained, DONE_IS_DONE, call)


USERS: Final[dict[str, User]] = {"permits": use_a_permit, "barrier": meet, "limiter": take_tokens, "queue": use_a_queue}
