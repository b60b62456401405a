"""Reads under the actor's own lease, and everyone who has to wait for its end. The clock is fake (`leases`).

A living predecessor answers from its old state for as long as its lease lasts. So each test of a wait makes the
predecessor's lease as fresh as possible, and reads from that predecessor directly after the change.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextvars import Context
from typing import Any
from unittest import mock

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.admin import removal
from raft_actors.addons.durable_actors.commit import lease, outside
from raft_actors.addons.durable_actors.head import is_marked
from raft_actors.addons.durable_actors.layout import ENTITIES, UNNAMED, ActorKeys
from raft_actors.addons.durable_actors.start import cleanup
from raft_actors.addons.durable_actors.store import unreserved
from tests.support.addons.durable import (
    DurableRig,
    Exited,
    Gate,
    LeaseClock,
    PlayedProcess,
    after,
    begin,
    call,
    die,
    down,
    live,
    on_a_loop,
    settle,
)
from tests.support.kv.waiters import LONG_S

pytestmark = pytest.mark.usefixtures("rig", "leases")

KEYS = ActorKeys("it")


class Counter:
    def __init__(self) -> None:
        self.count = 0

    def add(self) -> int:
        self.count += 1
        return self.count

    def add_with_job(self) -> None:
        self.count += 1
        kv.enqueue(self, "jobs", self.count)

    def get(self) -> int:
        return self.count


def counter(count: int = 0, **settings: Any) -> Any:
    actor = kv.durable(**settings)(type("Counter", (Counter,), {}))()
    for _ in range(count):
        actor.add()
    return actor


def requests_of(rig: DurableRig, method: Callable[[], object]) -> int:
    rig.sent.clear()
    method()
    return len(rig.sent)


def interrupted_deletion(store: kv.Client, leases: LeaseClock) -> None:
    """Leaves the mark of a deletion that has died in its wait."""
    leases.sleeps.append(lambda: die(bool))
    with pytest.raises(Exited):
        kv.delete_durable(store, "it")


# -- the holder -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("renewal", ["add", "add_with_job", "get"])
def test_a_lease_counts_from_the_beginning_of_a_request(renewal: str, rig: DurableRig, leases: LeaseClock) -> None:
    actor = counter()
    leases.now_s = 2000
    (rig.reads if renewal == "get" else rig.writes).append(after(lambda: setattr(leases, "now_s", 2000.08)))
    getattr(actor, renewal)()
    leases.now_s = 2000.099
    assert requests_of(rig, actor.get) == 0
    leases.now_s = 2000.101
    assert requests_of(rig, actor.get) == 1


def test_a_failed_comparison_gives_no_lease(rig: DurableRig, leases: LeaseClock) -> None:
    actor = counter(1)
    leases.now_s += 1
    for _ in range(2):
        rig.reads.append(down)
        with pytest.raises(kv.NoQuorum):
            actor.get()


def test_a_linearizable_actor_always_asks(rig: DurableRig) -> None:
    actor = counter(1, consistency="linearizable")
    assert (requests_of(rig, actor.get), rig.sent[0].read) == (1, "linearizable")


def test_the_end_of_a_committed_block_always_asks(rig: DurableRig) -> None:
    with kv.committed(counter(write_behind_s=60)):
        rig.sent.clear()
    assert len(rig.sent) == 1


class Reader(Counter):
    def get_in(self, holder: list[int]) -> list[int]:
        return [*holder, self.count]

    @kv.resumable
    def stream(self) -> Iterator[int]:
        yield self.count

    @kv.stale
    def peek(self) -> int:
        return self.count


class AsyncReader(Reader):
    async def get_later(self) -> int:
        await asyncio.sleep(0)
        return self.count


READS: dict[str, Callable[[Any], int]] = {
    "sync": lambda actor: call("read", actor.get_in, [])[0],
    "stream": lambda actor: call("read", list, actor.stream())[0],
    "async": lambda actor: call("read", asyncio.run, actor.get_later()),
}


@pytest.mark.slow(except_cases=6)
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("polls", [0, 3])
@pytest.mark.parametrize("is_copied", [False, True])
@pytest.mark.parametrize("consistency", ["lease", "linearizable"])
def test_with_write_behind_a_read_shows_a_copy_or_a_deletion(
    store: kv.Client, monkeypatch: pytest.MonkeyPatch, read: str, polls: int, is_copied: bool, consistency: Any
) -> None:
    monkeypatch.setattr(PlayedProcess, "takes_one_call_at_a_time", lambda _: True)
    cls = type("Reader", (AsyncReader if read == "async" else Reader,), {})
    with kv.committed(actor := kv.durable(write_behind_s=3600, consistency=consistency)(cls)()):
        actor.add()
    kv.admin.copy_durable(store, "it", "backup")
    with kv.committed(actor):
        actor.add()
    assert [call(str(number), actor.get) for number in range(polls)] == [2] * polls
    if is_copied:
        kv.admin.copy_durable(store, "backup", "it")
    else:
        kv.delete_durable(store, "it")
    assert READS[read](actor) == (1 if is_copied else 0)


def test_with_write_behind_only_a_read_without_lease_and_unsaved_change_asks(
    rig: DurableRig, leases: LeaseClock
) -> None:
    actor = kv.durable(write_behind_s=3600)(type("Reader", (Reader,), {}))()
    rig.sent.clear()
    leases.now_s += 1
    assert (actor.peek(), len(rig.sent)) == (0, 0)
    assert (actor.get(), actor.get(), len(rig.sent)) == (0, 0, 1)
    leases.now_s += 1
    assert (actor.add(), actor.get(), len(rig.sent)) == (1, 1, 1)


def test_with_write_behind_a_change_under_the_lease_is_still_reported_as_lost(store: kv.Client) -> None:
    (actor := counter(write_behind_s=3600)).add()
    kv.delete_durable(store, "it")
    with pytest.raises(kv.ChangesLost, match="deleted"), kv.committed(actor):
        actor.get()
    assert actor.get() == 0


@on_a_loop
async def test_a_read_waits_for_the_commit_that_it_has_seen_and_for_nothing_else(rig: DurableRig) -> None:
    @kv.durable
    class AsyncCounter:
        count = 0

        async def add(self, amount: int) -> int:
            self.count += amount
            return self.count

    await (actor := AsyncCounter()).add(1)
    rig.sent.clear()
    rig.writes.append(gate := Gate())
    write = begin("write", actor.add, 1)
    await gate.reached()
    read = begin("read", actor.add, 0)
    await settle()
    assert not read.done()
    gate.open()
    assert (await asyncio.gather(write, read), len(rig.sent)) == ([2, 2], 1)


def test_a_key_of_an_entity_has_no_lease_and_no_wait(
    rig: DurableRig, store: kv.Client, leases: LeaseClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An ordinary actor gets such a key from its name."""
    monkeypatch.setattr(PlayedProcess, "default_key", lambda _: ENTITIES + "users/ann")
    began_s, _, actor = leases.now_s, counter(1), counter(1)
    assert requests_of(rig, actor.get) == 1
    kv.delete_durable(store, ENTITIES + "users/ann")
    assert (actor.get(), leases.now_s) == (0, began_s)


def test_a_store_in_memory_has_no_lease_and_no_wait(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    assert lease.timing_of(store, "it") is lease.NO_LEASE


# -- successors -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("settings", [{}, {"consistency": "linearizable"}, {"write_behind_s": 60}], ids=str)
def test_a_successor_changes_nothing_within_the_lease(settings: dict[str, Any], rig: DurableRig) -> None:
    old = counter(1)
    rig.actor = 2
    with kv.committed(new := counter(**settings)):
        assert new.add() == 2
        with pytest.raises(kv.errors.ActorReplaced):
            old.get()


def test_the_wait_counts_from_the_answer_and_overlaps_the_load(rig: DurableRig, leases: LeaseClock) -> None:
    def begin_the_load() -> None:
        leases.now_s = 2000
        rig.reads.append(after(lambda: setattr(leases, "now_s", 2000.1)))

    counter(1)
    assert leases.now_s == 1000  # the first start has found no head
    rig.writes.append(lambda send: (send(), begin_the_load())[0])
    counter()
    assert leases.now_s == pytest.approx(2000.15)


def test_a_successor_removes_leftovers_only_after_its_wait(store: kv.Client, leases: LeaseClock) -> None:
    counter(1)
    unreserved(store).put(leftover := KEYS.prefix("unused") + "x", 0)
    found = []
    leases.sleeps.append(lambda: found.append(leftover in store))
    counter()
    assert (found, leftover in store) == ([True], False)


def test_a_successor_waits_although_the_last_holder_has_died_in_its_wait(rig: DurableRig, leases: LeaseClock) -> None:
    old = counter(1)
    rig.actor = 2
    leases.sleeps.append(lambda: die(bool))
    with pytest.raises(Exited):
        counter()
    counter(1)
    with pytest.raises(kv.errors.ActorReplaced):
        old.get()


# -- deletions, copies and clean-ups ----------------------------------------------------------------------------------


@pytest.mark.parametrize("change", ["deletion", "copy", "clean-up"])
def test_a_change_from_outside_waits_after_its_mark(
    change: str, rig: DurableRig, store: kv.Client, leases: LeaseClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def in_the_wait() -> None:
        assert is_marked(store.get_versioned(ActorKeys(key).head))
        assert kv.read_durable(store, key)["count"] == actor.get() == 1

    counter(5, key="source")
    monkeypatch.setattr(PlayedProcess, "default_key", lambda _: key)
    key = UNNAMED + "a" * 32
    actor = counter(1)
    leases.sleeps.append(in_the_wait)
    if change == "deletion":
        assert kv.delete_durable(store, key)
    elif change == "copy":
        kv.admin.copy_durable(store, "source", key)
    else:
        cleanup.delete_abandoned(store, mock.Mock(actor_id="0", is_dead=lambda _: True))
    ended_s = leases.now_s
    assert actor.get() == (5 if change == "copy" else 0)
    assert (list(leases.sleeps), rig.processes[-1].has_ended) == ([], False)
    assert leases.now_s < ended_s + 1  # no mark is left


def test_a_busy_actor_cannot_starve_a_deletion(rig: DurableRig, store: kv.Client) -> None:
    actor = counter(1)
    rig.writes.append(after(lambda: Context().run(actor.add)))  # in another process, outside the mark's transaction
    with mock.patch.object(removal, "DELETION_ATTEMPTS", 1):
        assert kv.delete_durable(store, "it")


def test_a_copy_does_not_mark_for_an_actor_that_was_replaced_meanwhile(
    rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def replace_then_mark(writer: outside.OutsideWriter) -> None:
        if rig.actor == 1:
            rig.actor = 2
            counter()
        mark(writer)

    counter(5, key="source")
    old, mark = counter(1), outside.OutsideWriter.mark
    monkeypatch.setattr(outside.OutsideWriter, "mark", replace_then_mark)
    kv.admin.copy_durable(store, "source", "it")
    with pytest.raises(kv.errors.ActorReplaced):
        old.get()


def test_clean_ups_wait_together_and_stop_at_a_living_actor(
    store: kv.Client, leases: LeaseClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = [UNNAMED + letter * 32 for letter in "abc"]
    monkeypatch.setattr(PlayedProcess, "default_key", mock.Mock(side_effect=keys))
    actors, began_s = [counter(1) for _ in keys], leases.now_s
    outside.OutsideWriter(store, keys[0]).mark()  # by a clean-up that has died
    assert cleanup._delete_all(dict.fromkeys(keys[:2], store))
    assert leases.now_s - began_s == pytest.approx(0.15)
    leases.sleeps.append(actors[2].add)
    assert not cleanup._delete_all({keys[2]: store})
    assert kv.read_durable(store, keys[2]) == {"count": 2}


def test_a_clean_up_that_removes_a_key_of_an_unfinished_copy_makes_that_copy_fail(
    store: kv.Client, leases: LeaseClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def commit_and_die(writer: outside.OutsideWriter, changes: Any) -> None:
        commit(writer, changes)
        raise SystemExit

    counter(1)
    keys, commit = ActorKeys("it"), outside.OutsideWriter.commit
    unreserved(store).put_many({keys.guard: "of the copier", keys.prefix("0") + "index": "copied"})
    monkeypatch.setattr(cleanup, "KEYS_AT_ONCE", 1)
    monkeypatch.setattr(outside.OutsideWriter, "commit", commit_and_die)
    with pytest.raises(SystemExit):
        cleanup._delete_all({"it": store})
    assert store.get_many([keys.guard, keys.prefix("0") + "index"]) == {}


def test_the_exit_leaves_no_state_of_an_object_that_has_just_become_garbage(
    store: kv.Client, leases: LeaseClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last object of `main()`: its deletion in the background waits for the lease when the program ends."""

    def wait_for_the_exit() -> None:
        has_marked.set()
        assert may_continue.wait(LONG_S)

    def join(thread: threading.Thread) -> None:
        may_continue.set()
        real_join(thread)

    has_marked, may_continue, real_join = threading.Event(), threading.Event(), threading.Thread.join
    monkeypatch.setattr(cleanup, "_to_delete_at_exit", {})
    live(counter(1)).discard()
    leases.sleeps.append(wait_for_the_exit)
    cleanup.delete_with(Counter(), store, "it")
    assert has_marked.wait(LONG_S)
    # A second deletion could lose the race for the mark, so the exit has to wait for the first.
    with mock.patch.object(threading.Thread, "join", join), mock.patch.object(cleanup, "OutsideWriter") as second:
        second.side_effect = kv.Conflict("another writer")
        cleanup._delete_at_exit()
    left = store.scan(".durable/")
    may_continue.set()
    assert left == {}


@pytest.mark.parametrize("finder", ["the running actor", "a new actor"])
def test_an_actor_that_finds_a_mark_waits_for_the_change(
    finder: str, rig: DurableRig, store: kv.Client, leases: LeaseClock
) -> None:
    actor = counter(1)
    (writer := outside.OutsideWriter(store, "it")).mark()
    leases.sleeps.extend([bool, bool, lambda: writer.commit({KEYS.head: kv.MISSING, KEYS.manifest: kv.MISSING})])
    if finder == "a new actor":
        rig.actor = 2
        actor = counter()
    assert actor.add() == 1


def test_a_start_that_has_not_seen_the_mark_does_not_overwrite_it(
    rig: DurableRig, store: kv.Client, leases: LeaseClock
) -> None:
    counter(1)
    writer = outside.OutsideWriter(store, "it")
    rig.writes.append(after(writer.mark))
    leases.sleeps.append(lambda: writer.commit({KEYS.head: kv.MISSING, KEYS.manifest: kv.MISSING}))
    assert counter().get() == 0


def test_an_abandoned_mark_is_taken_over_after_five_seconds(store: kv.Client, leases: LeaseClock) -> None:
    actor = counter(1)
    interrupted_deletion(store, leases)
    began_s = leases.now_s
    assert actor.add() == 2
    assert 5.15 <= leases.now_s - began_s < 5.2


@pytest.mark.parametrize("is_abandoned", [True, False])
def test_a_deletion_waits_for_a_mark_no_longer_than_its_timeout(
    is_abandoned: bool, store: kv.Client, leases: LeaseClock
) -> None:
    counter(1)
    interrupted_deletion(store, leases)
    began_s, hasty = leases.now_s, kv.connect(timeout_s=2)
    if is_abandoned:
        assert kv.delete_durable(hasty, "it")
    else:
        leases.sleeps.extend([lambda: unreserved(store).put(KEYS.head, store.get(KEYS.head))] * 200)
        with pytest.raises(kv.Timeout, match="call again"):
            kv.delete_durable(hasty, "it")
    assert 1 <= leases.now_s - began_s < 2.1


def test_a_call_waits_for_a_mark_no_longer_than_its_timeout(store: kv.Client, leases: LeaseClock) -> None:
    actor = counter(1, timeout_s=3)
    interrupted_deletion(store, leases)
    with pytest.raises(kv.Timeout, match="call again") as raised:
        actor.add()
    assert (raised.value.outcome, actor.add()) == ("not_done", 2)


def test_a_stalled_deletion_waits_again_for_the_actor_that_has_taken_its_mark(
    store: kv.Client, leases: LeaseClock
) -> None:
    actor = counter(1)
    leases.sleeps.append(actor.add)
    assert kv.delete_durable(store, "it")
    assert actor.get() == 0


def test_a_deletion_gives_up_if_its_marks_are_taken(store: kv.Client, leases: LeaseClock) -> None:
    def take_the_mark() -> None:
        unreserved(store).put(KEYS.head, head)

    counter(1)
    head = store.get(KEYS.head)
    leases.sleeps.extend([take_the_mark] * removal.DELETION_ATTEMPTS)
    with pytest.raises(kv.Conflict, match="nothing was deleted"):
        kv.delete_durable(store, "it")
    assert kv.delete_durable(store, "it")


def test_a_rejected_switch_releases_its_mark(store: kv.Client, leases: LeaseClock) -> None:
    counter(5, key="source")
    actor = counter(1)
    leases.sleeps.append(lambda: (unreserved(store).put(KEYS.others_messages + "1", 0), store.set_quota(1)))
    with pytest.raises(kv.errors.DurableActorError, match="another sender"):
        kv.admin.copy_durable(store, "source", "it")
    assert (is_marked(store.get_versioned(KEYS.head)), actor.get()) == (False, 1)


@pytest.mark.parametrize("damaged", [None, KEYS.head, KEYS.manifest])
def test_a_full_store_or_a_damaged_key_stops_no_deletion(damaged: str | None, store: kv.Client) -> None:
    live(counter(1)).discard()
    if damaged is None:
        store.set_quota(1)
    else:
        unreserved(store).put(damaged, Counter())
    assert kv.delete_durable(store, "it")
    assert store.scan(".durable/") == {}
