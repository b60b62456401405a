"""Entities through their public handles, with the fixtures that users have: `kv_store` and `kv_clock`."""

from __future__ import annotations

import asyncio
import itertools
import pickle
import re
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from ray import PlacementGroupID
from ray.exceptions import PendingCallsLimitExceeded
from ray.util.placement_group import PlacementGroup

from raft_actors import analysis, kv
from raft_actors.addons.durable_actors.admin.removal import StateRemoval
from raft_actors.addons.durable_actors.calls import watchdog
from raft_actors.addons.durable_actors.cli.findings import stored_findings
from raft_actors.addons.durable_actors.collection_keys import PLANS, CollectionPlan
from raft_actors.addons.durable_actors.commit import live as live_objects
from raft_actors.addons.durable_actors.commit import staging
from raft_actors.addons.durable_actors.entities import deletion, routes
from raft_actors.addons.durable_actors.entities.caller import deployment, in_memory
from raft_actors.addons.durable_actors.entities.host import host, reporting
from raft_actors.addons.durable_actors.entities.host.group_read import GroupReader
from raft_actors.addons.durable_actors.entities.task_ids import RECORD_TTL_S
from raft_actors.addons.durable_actors.layout import ActorKeys
from raft_actors.addons.durable_actors.messages import backlog
from raft_actors.addons.durable_actors.messages.stored import (
    StoredMessage,
    failed_message_key,
    new_message_key,
    timer_key,
)
from raft_actors.addons.durable_actors.process import advice
from raft_actors.addons.durable_actors.store import EncodedCommit, time_of_day_ms, unreserved
from raft_actors.analysis.frames import is_of_actors
from raft_actors.errors import HeadUnreachable
from raft_actors.kv.testing import ManualClock
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.addons.durable import on_a_loop
from tests.support.kv.recorded import recording_into
from tests.support.kv.waiters import LONG_S, until

STARTS = Counter[str]()
"""How often `__init__` has run, by id."""
GATE = threading.Event()
OPENED = set[str]()
"""The names of further gates that are open."""


@pytest.fixture
def clock(kv_clock: ManualClock) -> ManualClock:
    return kv_clock


@pytest.fixture(autouse=True)
def store(kv_store: kv.Client) -> Iterator[kv.Client]:
    STARTS.clear()
    GATE.clear()
    OPENED.clear()
    yield kv_store
    GATE.set()
    OPENED.update(["first", "stream", "end"])


@kv.durable
class Account:
    def __init__(self, user: str) -> None:
        if user == "broken":
            raise ValueError("no such user")
        STARTS[user] += 1
        self.balance = 0

    def add(self, amount: int = 1) -> int:
        self.balance += amount
        return self.balance

    def read(self) -> int:
        return self.balance

    def count_up(self, count: int) -> Iterator[int]:
        for _ in range(count):
            yield self.add()
        raise KeyError("the end")

    def keep(self, value: Any) -> None:
        self.kept = value

    def exit(self) -> None:
        sys.exit(1)

    def pay(self, receiver: str, amount: int) -> None:
        self.balance -= amount
        kv.send(kv.entities(type(self), "bank")[receiver].add, amount)

    def add_later(self, amount: int) -> None:
        kv.send(self.add, amount, delay_s=600, timer="interest")

    def relay(self, users: list[str]) -> None:
        if not GATE.is_set():
            raise ValueError("the gate is closed")
        self.add()
        if users:
            kv.send(kv.entities(type(self), "bank")[users[0]].relay, users[1:])

    def begin_relay(self, users: list[str]) -> None:
        kv.send(self.relay, users)

    def send_to(self, method: str) -> None:
        kv.send(getattr(kv.entities(type(self), "bank")["bob"], method))

    def add_after_gate(self) -> Any:
        GATE.wait(LONG_S)
        return self.add()

    def add_in_background(self) -> None:
        threading.Thread(target=lambda: GATE.wait(LONG_S) and self.add(), daemon=True).start()

    def ask(self, users: list[str]) -> Any:
        return self.add() + ((users and get(kv.entities(type(self), "bank")[users[0]].ask.remote(users[1:]))) or 0)


class AsyncAccount(Account):
    async def add_after_gate(self) -> Any:
        await asyncio.to_thread(GATE.wait, LONG_S)
        return self.add()

    async def ask(self, users: list[str]) -> Any:
        theirs = await kv.entities(type(self), "bank")[users[0]].ask.remote(users[1:]) if users else 0
        return self.add() + theirs

    async def count_slowly(self, count: int) -> AsyncIterator[int]:
        for _ in range(count):
            await asyncio.sleep(0)
            yield self.add()

    def add_in_background(self) -> None:
        self.task = asyncio.create_task(self.add_after_gate())


both_kinds = pytest.mark.parametrize("cls", [Account, AsyncAccount])


def get(answer: Any) -> Any:
    return answer.result(LONG_S)


@both_kinds
def test_an_answer_as_an_argument_stands_for_its_value_as_on_ray(cls: type) -> None:
    bank = kv.entities(cls, "bank")
    pending = bank["ann"].add_after_gate.remote()
    by_position = bank["bob"].add.remote(pending)
    by_name = bank["bob"].add.remote(amount=by_position)
    stream = bank["cy"].count_up.remote(by_name)
    GATE.set()
    assert (get(by_name), get(next(stream)), get(next(stream))) == (2, 1, 2)
    with pytest.raises(KeyError, match="the end"):
        get(bank["dee"].add.remote(next(stream)))
    assert "dee" not in bank


@pytest.mark.parametrize("transient", [[], ["groups"]])
def test_a_placement_group_that_each_waking_would_leak_is_logged(
    transient: list[str], clock: ManualClock, caplog: pytest.LogCaptureFixture
) -> None:
    reserved = set()

    @kv.durable(transient=transient)
    class Trainer:
        def __init__(self, _: str) -> None:
            self.groups = {"gpu": PlacementGroup(PlacementGroupID.from_random())}
            reserved.add(self.groups["gpu"].id)

        def train(self) -> None:
            pass

        def __ray_shutdown__(self) -> None:
            reserved.discard(self.groups["gpu"].id)

    trainers = kv.entities(Trainer, "trainers", idle_s=60)
    for _ in range(3):
        get(trainers["ann"].train.remote())
        clock.advance(120)
    if transient:
        until(lambda: not reserved)
        assert caplog.messages == []
    else:
        [warning] = caplog.messages
        assert re.match(r"Trainer.groups holds a placement group.*transient=.*__ray_shutdown__", warning)


@both_kinds
def test_a_job_in_a_table_and_a_list_is_one_object_after_a_sleep(cls: type, clock: ManualClock) -> None:
    def is_shared(self: Any) -> bool:
        return self.kept[0]["a"] is self.kept[1][0]

    def submit(self: Any) -> None:
        self.kept = kv.Table(jobs := {"a": {"status": "new"}}), kv.List(jobs.values())

    ann = kv.entities(type("Board", (cls,), {"submit": submit, "is_shared": is_shared}), "boards", idle_s=300)["ann"]
    get(ann.submit.remote())
    clock.advance(300)
    assert (get(ann.is_shared.remote()), STARTS["ann"]) == (True, 2)


@both_kinds
def test_an_entity_sleeps_when_idle_and_wakes_with_its_state(cls: type, clock: ManualClock, store: kv.Client) -> None:
    bank = kv.entities(cls, "bank", idle_s=300)
    assert [get(bank[user].add.remote(amount=5)) for user in ("ann", "bob", "ann")] == [5, 5, 10]
    clock.advance(299)
    assert get(bank["ann"].read.remote()) == 10
    clock.advance(2)
    assert [get(bank[user].read.remote()) for user in ("ann", "bob")] == [10, 5]
    assert dict(STARTS) == {"ann": 1, "bob": 2}
    assert kv.read_durable(store, ".entities/bank/ann") == {"balance": 10}


@kv.durable(transient=("loaded",))
class Loading:
    def __init__(self, user: str) -> None:
        STARTS[user] += 1
        self.loaded = set[str]()
        self.tasks = {name: asyncio.create_task(self._load(name)) for name in ("awaited", "stopped")}

    async def _load(self, name: str) -> None:
        self.loaded.add(name)
        if name == "stopped":
            await asyncio.Event().wait()

    async def finish(self) -> None:
        await self.tasks["awaited"]
        self.tasks["stopped"].cancel()
        await asyncio.wait(self.tasks.values())
        self.tasks = {}

    async def read(self) -> set[str]:
        return self.loaded


def test_an_activated_entity_runs_the_tasks_of_init_that_it_has_not_cancelled(clock: ManualClock) -> None:
    entity = kv.entities(Loading, "loading", idle_s=300)["ann"]
    get(entity.finish.remote())
    until(lambda: (clock.advance(301), get(entity.read.remote()), STARTS["ann"] > 1)[-1])
    until(lambda: get(entity.read.remote()) == {"awaited"})


@both_kinds
def test_the_least_recently_used_entity_is_dropped_unless_it_is_busy(cls: type) -> None:
    bank = kv.entities(cls, "bank", hosts=1, live_max=3)
    busy = bank["busy"].add_after_gate.remote()
    for user in ("ann", "bob", "ann", "eve", "ann", "bob"):
        get(bank[user].add.remote())
    GATE.set()
    assert get(busy) == 1
    assert dict(STARTS) == {"busy": 1, "ann": 1, "bob": 2, "eve": 1}


@both_kinds
def test_an_entity_with_a_thread_or_task_stays_in_memory(cls: type, clock: ManualClock) -> None:
    bank = kv.entities(cls, "bank", idle_s=1)
    get(bank["ann"].add_in_background.remote())
    clock.advance(2)
    assert get(bank["ann"].read.remote()) == 0
    GATE.set()
    until(lambda: get(bank["ann"].read.remote()) == 1)
    assert STARTS["ann"] == 1


def test_a_sync_entity_takes_its_calls_and_streams_in_order() -> None:
    ann = kv.entities(Account, "bank")["ann"]
    first, stream, last = ann.add_after_gate.remote(), ann.count_up.remote(2), ann.add.remote()
    GATE.set()
    *items, error = stream
    assert list(map(get, [first, *items, last])) == [1, 2, 3, 4]
    with pytest.raises(KeyError, match="the end"):
        get(error)


def test_answers_and_streams_can_be_awaited() -> None:
    async def use() -> list[int]:
        ann = kv.entities(AsyncAccount, "bank")["ann"]  # on an event loop, as in a Serve replica
        return [await ann.add.remote(), *[await item async for item in ann.count_slowly.remote(2)]]

    assert asyncio.run(use()) == [1, 2, 3]


@both_kinds
def test_entities_wait_for_their_neighbours(cls: type) -> None:
    assert get(kv.entities(cls, "bank")["ann"].ask.remote(["bob", "eve"])) == 3


@both_kinds
def test_a_message_and_a_timer_wake_their_entities(cls: type, clock: ManualClock) -> None:
    bank = kv.entities(cls, "bank", idle_s=0)
    get(bank["ann"].pay.remote("bob", 10))
    get(bank["ann"].add_later.remote(1))
    get(bank["ann"].add_later.remote(2))
    clock.advance(599)
    assert [get(bank[user].read.remote()) for user in ("ann", "bob")] == [-10, 10]
    bank.stop()
    clock.advance(1)
    kv.entities(cls, "bank")
    clock.advance(0)
    assert get(bank["ann"].read.remote()) == -8


@both_kinds
def test_a_herd_of_timers_activates_few_entities_at_a_time_and_delays_no_call(
    cls: Any, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_slowly(reader: GroupReader, keys: ActorKeys) -> Any:
        if not keys.head.endswith(called):
            activating.append(keys.head.rpartition("/")[2])
            may_activate.wait(LONG_S)
        return read(reader, keys)

    def add_later(self: Any) -> None:
        kv.send(self.add_after_gate, delay_s=600)

    monkeypatch.setattr(host, "SLOT_S", LONG_S)
    bank, ids = kv.entities(type("Herd", (cls,), {"add_later": add_later}), "bank", hosts=1), list("abcdefghijkl")
    for each in ids:
        get(bank[each].add_later.remote())
    read, activating, may_activate, called = GroupReader.read, list[str](), threading.Event(), "none"
    monkeypatch.setattr(GroupReader, "read", read_slowly)
    (advancing := threading.Thread(target=clock.advance, args=(600,), daemon=True)).start()
    until(lambda: len(activating) == host.ACTIVATIONS_BY_MESSAGES)
    called = min(set(ids) - set(activating))
    assert (get(bank[called].read.remote()), len(activating)) == (0, host.ACTIVATIONS_BY_MESSAGES)
    may_activate.set()
    until(lambda: len(activating) == len(ids) - 1)  # although no method has ended
    GATE.set()
    advancing.join()
    assert [get(bank[each].read.remote()) for each in ids] == [1] * len(ids)


@both_kinds
def test_timers_run_under_steady_calls(cls: type, clock: ManualClock, store: kv.Client) -> None:
    """One timer belongs to the called entity. The other has to activate its entity, as every second call does."""
    bank = kv.entities(cls, "bank", hosts=1)
    for each in ("called", "inactive"):
        get(bank[each].add_later.remote(1))
    clock.advance(599)
    ids = itertools.chain.from_iterable(("called", f"new {number}") for number in itertools.count())
    calls, until_s = deque(bank[next(ids)].read.remote() for _ in range(32)), time.monotonic() + LONG_S
    (advancing := threading.Thread(target=clock.advance, args=(1,), daemon=True)).start()
    while any(kv.read_durable(store, f".entities/bank/{each}")["balance"] == 0 for each in ("called", "inactive")):
        assert time.monotonic() < until_s
        for _ in range(8):
            calls.append(bank[next(ids)].read.remote())
            get(calls.popleft())
    advancing.join()


@pytest.mark.long
def test_a_recorded_run_has_the_hosts_starts_and_stops_and_only_the_programs_own_operations(tmp_path: Path) -> None:
    with RunWriter(tmp_path / "run", RunFacts(cluster_size=1, began="created")) as writer, recording_into(writer):
        bank, store = kv.entities(Account, "bank", hosts=1), kv.connect()
        get(bank["ann"].add_later.remote(1))
        kv.entities(Account, "bank", hosts=1, replace=True)
        get(bank["ann"].pay.remote("bob", 1))
        bank.wait_until_delivered()
        store.put("mine", 1)
        assert ("mine" in store, store.count("m"), len(kv.list_durable(store))) == (True, 1, 1)
        kv.admin.copy_durable(store, ".entities/bank/ann", ".entities/bank/eve")
        assert bank.prune(unchanged_s=0) == 3
        bank.stop()
    run = analysis.load_run(writer.directory)
    assert sorted(run.ops.loc[~is_of_actors(run.ops), "op"]) == ["compare", "count", "put"]
    kinds = [kind for kind in run.events["kind"] if kind.startswith("host")]
    assert sorted(kinds) == ["host_start"] * 2 + ["host_stop"] * 2


@pytest.mark.long
def test_a_recorded_run_has_messages_and_the_activations_that_they_cause(clock: ManualClock, tmp_path: Path) -> None:
    with RunWriter(tmp_path / "run", RunFacts(cluster_size=1, began="created")) as writer, recording_into(writer):
        get(kv.entities(Account, "bank")["ann"].pay.remote("bob", 10))
        clock.advance(0)
    calls = analysis.load_run(writer.directory).calls
    assert set(calls.loc[calls["key"] == ".entities/bank/bob", "method"]) == {"(wake)", "add (message)"}


@pytest.mark.parametrize(("method", "message"), [("count_up", "is a generator"), ("nothing", "has no method")])
def test_a_message_needs_an_ordinary_method(method: str, message: str) -> None:
    with pytest.raises(kv.InvalidArgument, match=message):
        get(kv.entities(Account, "bank")["ann"].send_to.remote(method))


@both_kinds
def test_a_broken_entity_stops_no_neighbour_and_leaves_nothing(cls: type) -> None:
    bank = kv.entities(cls, "bank")
    with pytest.raises(ValueError, match="no such user"):
        get(bank["broken"].add.remote())
    with pytest.raises(kv.errors.DurableActorError, match="has raised SystemExit"):
        get(bank["ann"].exit.remote())
    assert get(bank["ann"].add.remote()) == 1
    assert bank.ids() == ["ann"]


def test_ids_are_listed_by_pages_and_deleted(clock: ManualClock, store: kv.Client) -> None:
    bank, other = kv.entities(Account, "bank"), kv.entities(Account, "bank2")
    for entity in (bank["a/b"], bank["a"], bank["ü"], other["x"]):
        get(entity.add.remote())
    get(bank["a"].add_later.remote(1))
    assert [bank.ids(limit=2), bank.ids(start_after="a/b")] == [["a", "a/b"], ["ü"]]
    assert [bank.delete("a", unchanged_s=60), bank.delete("a"), bank.delete("a")] == [False, True, False]
    clock.advance(600)
    assert bank.ids() == ["a/b", "ü"]
    assert get(bank["a"].add.remote()) == 1


def kill_a_deletion(bank: kv.types.Entities, entity_id: str) -> None:
    """The caller dies right after the deletion's first commit."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StateRemoval, "finish", lambda *_: sys.exit())
        with pytest.raises(SystemExit):
            bank.delete(entity_id)


@pytest.mark.parametrize("live_max", [1, 2], ids=["inactive", "live"])
def test_a_killed_deletion_of_a_small_entity_leaves_no_key(live_max: int, clock: ManualClock, store: kv.Client) -> None:
    bank = kv.entities(Account, "bank", hosts=1, live_max=live_max)
    get(bank["bob"].read.remote())
    keys = list(store.scan())
    get(bank["ann"].add_later.remote(1))
    get(bank["bob"].read.remote())
    kill_a_deletion(bank, "ann")
    clock.advance(600)
    assert bank.ids() == ["bob"], "the old timer has created the entity again"
    assert list(store.scan()) == keys


@pytest.mark.parametrize("is_repeated", [True, False])
def test_a_killed_deletion_of_a_large_entity_leaves_keys_until_its_repeat_or_the_next_call(
    is_repeated: bool, clock: ManualClock, store: kv.Client
) -> None:
    bank, keys = kv.entities(Account, "bank"), ActorKeys(".entities/bank/ann")
    get(bank["ann"].add.remote())
    get(bank["ann"].add_later.remote(1))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(staging, "KEYS_AT_ONCE", 1)
        kill_a_deletion(bank, "ann")
    clock.advance(600)
    assert bank.ids() == []
    assert (left := set(store.scan(keys.data)))
    assert not (bank.delete("ann") if is_repeated else get(bank["ann"].read.remote()))
    assert left.isdisjoint(store.scan())


def test_prune_deletes_the_old_entities_of_every_page_but_none_that_changes_meanwhile(
    clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def time_of_next_check(store: kv.Client) -> int:
        if next(checked) == "c":
            get(bank["c"].add.remote())  # after the read of its head
        return time_of_day_ms(store)

    bank, other, checked = kv.entities(Account, "bank"), kv.entities(Account, "bank2"), iter("abcde")
    for entity in (*(bank[user] for user in "abcde"), other["x"]):
        get(entity.add.remote())
    clock.advance(59)
    assert bank.prune(unchanged_s=60) == 0
    get(bank["b"].add.remote())
    clock.advance(2)
    monkeypatch.setattr(deletion, "time_of_day_ms", time_of_next_check)
    monkeypatch.setitem(kv.types.Entities.ids.__kwdefaults__ or {}, "limit", 2)
    assert bank.prune(unchanged_s=60) == 3
    assert (bank.ids(), other.ids(), get(bank["c"].read.remote())) == (["b", "c"], ["x"], 2)


@pytest.mark.parametrize("replaces_a_state", [False, True])
def test_prune_keeps_a_new_copy(replaces_a_state: bool, clock: ManualClock, store: kv.Client) -> None:
    bank = kv.entities(Account, "bank")
    get(bank["ann"].add.remote())
    if replaces_a_state:
        get(bank["bob"].read.remote())
    clock.advance(3600)
    kv.admin.copy_durable(store, ".entities/bank/ann", ".entities/bank/bob")
    assert (bank.prune(unchanged_s=60), bank.ids(), get(bank["bob"].read.remote())) == (1, ["bob"], 1)


@pytest.mark.parametrize("unchanged_s", [0, 60])
@pytest.mark.parametrize("message", ["waiting", "failed", "sent during the deletion"])
def test_a_message_of_another_sender_keeps_its_target_from_prune_but_a_timer_does_not(
    message: str, unchanged_s: float, clock: ManualClock, store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def send() -> None:
        credit = StoredMessage(2**45, "add", b"", ".entities/bank/eve")
        key = failed_message_key(bob, credit) if message == "failed" else new_message_key(bob, is_own=False)
        unreserved(store).put(key, credit.encode())

    def commit_after_a_message(*args: Any, **kwargs: Any) -> Any:
        if ActorKeys(bob).head in args[0].changes:
            send()
        return commit(*args, **kwargs)

    bank, bob, commit = kv.entities(Account, "bank"), ".entities/bank/bob", EncodedCommit.send
    for user in ("bo", "bob"):
        get(bank[user].add_later.remote(1))
    clock.advance(61)
    with monkeypatch.context() as patch:
        if message == "sent during the deletion":
            patch.setattr(EncodedCommit, "send", commit_after_a_message)
        else:
            send()
        assert bank.prune(unchanged_s=unchanged_s) == 1
    assert not bank.delete("bob", unchanged_s=unchanged_s)
    assert (bank.ids(), len(kv.admin.list_messages(store))) == (["bob"], 2)
    assert (bank.delete("bob"), kv.admin.list_messages(store)) == (True, [])


def test_prune_checks_its_arguments_and_stops_at_its_deadline() -> None:
    bank = kv.entities(Account, "bank")
    invalid: Any
    for invalid in (-1, None):
        with pytest.raises(kv.InvalidArgument, match=f"unchanged_s={invalid}"):
            bank.prune(unchanged_s=invalid)
    get(bank["ann"].add.remote())
    with pytest.raises(kv.Timeout, match="after deleting 0 entities: pass a larger timeout_s"):
        bank.prune(unchanged_s=0, timeout_s=1e-9)
    assert bank.prune(unchanged_s=0, timeout_s=LONG_S) == 1


@both_kinds
@pytest.mark.parametrize("page_keys", [1, 2000])
def test_the_wait_covers_a_chain_of_messages_but_no_later_timer(
    cls: type, page_keys: int, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backlog, "KEYS_AT_ONCE", page_keys)
    bank = kv.entities(cls, "bank")
    GATE.set()
    for user in "abc":
        get(bank[user].add_later.remote(100))
    get(bank["c"].begin_relay.remote(list("bac" * 5)))
    bank.wait_until_delivered(timeout_s=LONG_S)
    assert [get(bank[user].read.remote()) for user in "abc"] == [5, 5, 6]
    bank.stop()
    clock.advance(600)
    with pytest.raises(kv.Timeout, match=r"that the store and the hosts run"):
        bank.wait_until_delivered(timeout_s=0.05)
    kv.entities(cls, "bank").wait_until_delivered(timeout_s=None)
    assert [get(bank[user].read.remote()) for user in "abc"] == [105, 105, 106]


def test_a_failing_message_times_out_the_wait_of_its_own_collection(clock: ManualClock) -> None:
    bank = kv.entities(Account, "bank2")
    get(bank["ann"].begin_relay.remote([]))
    kv.entities(Account, "bank").wait_until_delivered(timeout_s=LONG_S)
    began_s = time.monotonic()
    with pytest.raises(kv.Timeout, match=r"may still be due after 0\.1 s"):
        bank.wait_until_delivered(timeout_s=0.1)
    assert 0.1 <= time.monotonic() - began_s < LONG_S
    GATE.set()
    clock.advance(1)
    bank.wait_until_delivered(timeout_s=LONG_S)
    assert get(bank["ann"].read.remote()) == 1


def test_the_wait_ignores_a_failed_message_of_which_a_copy_and_a_deletion_tell(
    store: kv.Client, caplog: pytest.LogCaptureFixture
) -> None:
    class Closed(Account):
        def keep(self, value: Any = None) -> None:
            self.add()
            raise ValueError("closed")

    bank = kv.entities(Closed, "bank")
    for _ in range(2):
        get(bank["ann"].send_to.remote("keep"))
    bank.wait_until_delivered(timeout_s=LONG_S)
    [failed] = kv.admin.list_messages(store, ".entities/bank")
    assert (failed.sender, failed.count, get(bank["bob"].read.remote())) == (".entities/bank/ann", 2, 2)
    with pytest.raises(kv.errors.DurableActorError, match="repeat or remove it with `raft-kv --name default messages "):
        kv.admin.copy_durable(store, failed.target, "copy")
    bank.delete("bob")
    assert "has removed 2 equal messages from '.entities/bank/ann' to keep" in caplog.text


@both_kinds
def test_a_message_that_keeps_calls_waiting_is_named_and_asking_by_a_message_cures_it(
    cls: type, clock: ManualClock, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    class Asking(cls):  # type: ignore[misc]
        def ask_by_message(self) -> None:
            kv.send(kv.entities(Asking, "bank")["ann"].pay, "bob", 5)

    def warnings() -> list[str]:
        return [text for _, text, _ in advice.FOR_DOCTOR.copy().values() if "runs alone" in text]

    monkeypatch.setattr(watchdog, "LONG_S", 0)
    monkeypatch.setattr(watchdog, "CHECK_EVERY_S", 0.01)
    bank = kv.entities(Asking, "bank")
    get(bank["ann"].send_to.remote("add_after_gate"))
    until(lambda: STARTS["bob"])
    until(lambda: any(live.running for live in list(live_objects._BY_ID.values()) if live.current.key.endswith("bob")))
    watchdog.check_now()
    assert not warnings(), "no call waits yet"
    reading = bank["bob"].read.remote()
    until(warnings)
    assert warnings()[0].startswith("Asking.add_after_gate (message) of '.entities/bank/bob' has run for over")
    assert ("ask that entity by kv.send" in caplog.text, "without @kv.exclusive" in caplog.text) == (True, False)
    advice.FOR_DOCTOR.clear()  # as if another entity's event had replaced this one
    until(warnings)
    assert caplog.text.count("runs alone") == 1
    GATE.set()
    assert get(reading) == 1
    get(bank["ann"].send_to.remote("ask_by_message"))
    clock.advance(0)
    assert get(bank["bob"].read.remote()) == 6


def test_a_message_goes_unchecked_only_while_the_store_is_silent(
    store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def silent(*_: object, **__: object) -> None:
        reads.append(1)
        raise kv.Timeout("the store is silent")

    bank, reads = kv.entities(Account, "bank"), list[int]()
    ann = bank["ann"].send_to
    with monkeypatch.context() as patch:
        patch.setattr(routes, "UNCHECKED_S", 3600)
        patch.setattr(bank._route, "_begin_read", silent)
        patch.setattr(bank._route, "_unchecked_until_s", 0)
        get([ann.remote("newer"), ann.remote("newer")][1])
    assert (len(reads), len(kv.admin.list_messages(store))) == (1, 2)
    with pytest.raises(kv.InvalidArgument, match="no method 'newer'"):
        get(ann.remote("newer"))


def test_the_wait_outlasts_an_outage_and_needs_no_pause_of_the_messages(
    store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def scan_after_a_change(*arguments: Any) -> Iterator[Any]:
        if next(scan_numbers) == 0:
            raise kv.errors.NoQuorum("no leader")
        get(bank["ann"].add_later.remote(1))
        yield from pages(*arguments)
        unreserved(store).put(delivered, StoredMessage(0, "add", b"", None).encode())
        store.delete(delivered)

    bank, pages, scan_numbers = kv.entities(Account, "bank"), backlog._pages, itertools.count()
    delivered = timer_key(".entities/bank/eve", "t")
    get(bank["bob"].add_later.remote(1))
    monkeypatch.setattr(backlog, "KEYS_AT_ONCE", 1)
    monkeypatch.setattr(backlog, "_pages", scan_after_a_change)
    bank.wait_until_delivered(timeout_s=LONG_S)
    assert next(scan_numbers) == 2


def test_the_wait_misses_no_chain_that_moves_to_a_page_already_read(
    store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There are no hosts. The test moves the chain's one message, which is always due."""

    def key_of(user: str) -> str:
        return timer_key(f".entities/bank/{user}", "t")

    def scan_while_the_chain_moves(*arguments: Any) -> Iterator[Any]:
        yield next(scan := pages(*arguments))
        unreserved(store).commit(then={key_of("z"): kv.MISSING, key_of("a"): due})
        yield from scan

    due, timer = (StoredMessage(due_ms, "add", b"", None).encode() for due_ms in (0, 2**60))
    unreserved(store).put_many({key_of("m"): timer, key_of("n"): timer, key_of("z"): due})
    pages = backlog._pages
    monkeypatch.setattr(backlog, "KEYS_AT_ONCE", 1)
    monkeypatch.setattr(backlog, "_pages", scan_while_the_chain_moves)
    with pytest.raises(kv.Timeout):
        kv.types.Entities("default", "bank").wait_until_delivered(timeout_s=0.2)


def test_an_inactive_entity_keeps_only_its_state(clock: ManualClock, store: kv.Client) -> None:
    ann = kv.entities(Account, "bank")["ann"]
    get(ann.read.remote())
    assert kv.read_durable(store, ".entities/bank/ann") == {"balance": 0}, "even a read creates the entity"
    keys = list(store.scan(".durable/"))
    for _ in range(3):
        get(ann.add.remote(10**700))  # a result with keys of its own
    assert len(store.scan(".durable/")) == len(keys) + 4, "three results, and their record"
    clock.advance(RECORD_TTL_S)
    assert list(store.scan(".durable/")) == keys


def test_a_copy_keeps_the_expiry_of_the_records(clock: ManualClock, store: kv.Client) -> None:
    def count_keys() -> int:
        return store.count(ActorKeys(".entities/bank/bob").data)

    bank = kv.entities(Account, "bank")
    get(bank["ann"].add.remote(large := 2**480_000))  # a record, and a result of 60 kB, which no host deletes
    clock.advance(RECORD_TTL_S - 10)
    kv.admin.copy_durable(store, ".entities/bank/ann", ".entities/bank/bob")
    copied_count = count_keys()
    clock.advance(9)
    assert count_keys() == copied_count
    clock.advance(1)
    assert (count_keys(), get(bank["bob"].read.remote())) == (copied_count - 2, large)


def test_handles_can_be_pickled_and_saved(store: kv.Client) -> None:
    bank = kv.entities(Account, "bank")
    handles = bank, bank["bob"], bank["bob"].add
    assert pickle.loads(pickle.dumps(handles)) == handles
    get(bank["ann"].keep.remote(handles))
    assert get(kv.read_durable(store, ".entities/bank/ann")["kept"][2].remote()) == 1


def test_only_replace_deploys_and_never_a_lower_version_than_a_state_has(caplog: pytest.LogCaptureFixture) -> None:
    @kv.durable(version=2, migrate=lambda attributes, _: {"balance": attributes["balance"] * 100})
    class InCents(Account):
        def currency(self) -> str:
            return "cent"

    ann = kv.entities(Account, "bank")["ann"]
    get(ann.add.remote())
    kv.entities(Account, "bank")
    assert not caplog.records
    kv.entities(InCents, "bank")
    assert "pass replace=True" in caplog.text
    with pytest.raises(kv.InvalidArgument, match="replace=True"):
        ann.currency.remote()
    bank = kv.entities(InCents, "bank", replace=True)
    assert [get(ann.read.remote()), get(ann.currency.remote())] == [100, "cent"]
    with pytest.raises(kv.errors.DurableActorError, match="pass the newer class"):
        kv.entities(Account, "bank", replace=True)
    bank.stop()
    with pytest.raises(kv.errors.DurableActorError, match=r"start the hosts with kv\.entities"):
        ann.read.remote()
    kv.entities(InCents, "bank")
    assert get(ann.read.remote()) == 100


def failing_migration(attributes: dict[str, Any], _: int) -> dict[str, Any]:
    return {"balance": attributes["misspelt"]}


def doctor_of(bank: kv.types.Entities) -> list[str]:
    """Returns the risks that `doctor` finds after one report of each host."""
    route: Any = bank._route
    for each in [actor.host for actor in route.actors.values() if actor.host._dispatcher is not None]:
        each._reporter.report(each._dispatcher)
    return stored_findings("default", LONG_S)[1]


@both_kinds
@pytest.mark.parametrize("is_stopped", [False, True])
def test_the_doctor_names_a_broken_migration_and_the_old_class_cures_it(cls: type, is_stopped: bool) -> None:
    bank = kv.entities(cls, "bank")
    get(bank["ann"].add.remote())
    get(kv.entities(with_options(version=2), "bank2")["eve"].add.remote())
    kv.entities(kv.durable(version=2, migrate=failing_migration)(type("New", (cls,), {})), "bank", replace=True)
    assert not doctor_of(bank)
    with pytest.raises(kv.errors.DurableActorError, match="migration has failed"):
        get(bank["ann"].read.remote())
    [finding] = doctor_of(bank)
    assert re.search(r"'\.entities/bank' logged .* 'ann' cannot load.*replace=True.*misspelt", finding)
    if is_stopped:
        bank.stop()
    kv.entities(cls, "bank", replace=True)
    assert get(bank["ann"].read.remote()) == 1


@pytest.mark.parametrize("cure", ["delete", "deploy"])
@pytest.mark.parametrize("kind", ["sync", "async", "blocking the loop"])
def test_the_doctor_names_a_call_that_hangs_and_its_advice_ends_the_call(
    kind: str, cure: str, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    cls = type("Account", (Account if kind == "sync" else AsyncAccount,), {"block": lambda _: GATE.wait(LONG_S)})
    monkeypatch.setattr(in_memory, "SETTLE_S", 0.01)
    bank = kv.entities(cls, "bank", hosts=1)
    call = bank["ann"].add_after_gate.remote()
    until(lambda: bank.ids() == ["ann"])
    clock.advance(59)
    assert not doctor_of(bank)
    if kind == "blocking the loop":
        bank["bob"].block.remote()
        until(lambda: any(x.running for x in list(live_objects._BY_ID.values()) if x.current.key.endswith("bob")))
    clock.advance(61)
    named = re.findall(r"a call of (\w+) of the entity '(\w+)'.*? delete the entity, or deploy", str(doctor_of(bank)))
    assert named == [("block", "bob")] * (kind == "blocking the loop") + [("add_after_gate", "ann")]
    if kind == "blocking the loop":  # test_life_cycle.py follows the advice, which takes seconds
        return
    if cure == "delete":
        bank.delete("ann")
        assert isinstance(call.future().exception(LONG_S), kv.Interrupted)
    else:
        kv.entities(type("Account", (Account,), {"add_after_gate": lambda self: self.add()}), "bank", replace=True)
        clock.advance(60)
        get(bank["ann"].read.remote())
        assert get(call) == 1
    assert not doctor_of(bank)


class Overloaded(Account):
    def add_after(self, gate: str) -> Any:
        until(lambda: gate in OPENED)
        return self.add()

    def stream_after(self, gate: str) -> Iterator[int]:
        yield self.add_after(gate)

    def call_twice(self, user: str) -> None:
        for _ in range(2):
            kv.entities(type(self), "bank")[user].add_after.remote("end")


class AsyncOverloaded(Overloaded):
    async def add_after(self, gate: str) -> Any:
        await asyncio.to_thread(until, lambda: gate in OPENED)
        return self.add()

    async def stream_after(self, gate: str) -> AsyncIterator[int]:  # type: ignore[override]
        yield await self.add_after(gate)


def accepted_calls(entity: Any, gate: str = "end") -> list[Any]:
    """Calls until a call is rejected."""
    calls: list[Any] = []
    with pytest.raises(PendingCallsLimitExceeded, match=r"max_pending_calls=\d+ for the entity .* wait for an earlier"):
        calls.extend(entity.add_after.remote(gate) for _ in range(20))
    return calls


@pytest.mark.parametrize("cls", [Overloaded, AsyncOverloaded])
def test_each_ending_of_a_call_frees_one_place_below_max_pending_calls(cls: type) -> None:
    """The limit is large enough for folds. The calls in `accepted_calls` stay open until the end."""
    ann = kv.entities(cls, "bank", max_pending_calls=7)["ann"]
    first = ann.add_after.remote("first")
    stream, failing = ann.stream_after.remote("stream"), ann.add_after.remote("stream", "surplus")
    if cls is AsyncOverloaded:
        assert isinstance(failing.future().exception(LONG_S), TypeError)
    calls = accepted_calls(pickle.loads(pickle.dumps(ann)))
    assert len(calls) == (5 if cls is AsyncOverloaded else 4)
    with pytest.raises(PendingCallsLimitExceeded):
        ann.stream_after.remote("end")
    calls.pop(0).future().cancel()
    calls += [ann.add_after.remote("end")]
    assert not accepted_calls(ann)
    OPENED.add("first")
    assert get(first) == 1
    calls += [ann.add_after.remote("end")]
    assert not accepted_calls(ann)
    OPENED.add("stream")
    assert [get(each) for each in stream] == [2]
    assert isinstance(failing.future().exception(LONG_S), TypeError)
    calls += accepted_calls(ann)
    assert len(calls) == 7
    OPENED.add("end")
    assert sorted(map(get, calls)) == list(range(3, 10)), "no rejected call has run"


@pytest.mark.parametrize("cls", [Overloaded, AsyncOverloaded])
def test_the_limit_is_for_one_caller_and_entity_spares_messages_and_outlasts_a_deployment(cls: type) -> None:
    bank = kv.entities(cls, "bank", max_pending_calls=2)
    assert [len(accepted_calls(bank[user])) for user in ("ann", "bob")] == [2, 2]
    get(bank["eve"].call_twice.remote("ann"))
    with pytest.raises(PendingCallsLimitExceeded):
        get(bank["eve"].call_twice.remote("ann"))
    for _ in range(3):
        get(bank["eve"].pay.remote("ann", 10))
    kv.entities(cls, "bank", max_pending_calls=3, replace=True)
    [last] = accepted_calls(bank["ann"])
    OPENED.add("end")
    get(last)
    until(lambda: kv.read_durable(bank._route.store, ".entities/bank/ann")["balance"] == 35)


@pytest.mark.parametrize(("limit", "kept_max"), [(-1, 0), (1000, 1)])
def test_a_caller_of_an_async_entity_keeps_few_finished_results(limit: int, kept_max: int) -> None:
    bank = kv.entities(AsyncAccount, "bank", max_pending_calls=limit)
    for _ in range(10):
        get(bank["ann"].add.remote())
    assert sum(len(line.recent) for line in bank._route._open_calls._lines.values()) == kept_max


@pytest.mark.parametrize("cls", [Overloaded, AsyncOverloaded])
def test_the_doctor_names_an_entity_with_too_many_calls_and_its_advice_limits_them(
    cls: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For the sync class, Ann's calls wait for the earlier ones of this caller, and Eve's first call at the mutex."""
    monkeypatch.setattr(reporting, "OVERLOADED_ABOVE", 8)
    bank = kv.entities(cls, "bank", hosts=1)
    calls = [bank[user].add_after.remote("end") for user in ["bob"] * 8 + ["ann"] * 6]
    calls.append(bank["ann"].stream_after.remote("end").completed())
    get(bank["eve"].call_twice.remote("ann"))
    until(lambda: bool(doctor_of(bank)))
    [finding] = doctor_of(bank)
    assert re.search(r"'bank' .* has 9 open calls of the entity 'ann'.* max_pending_calls=, replace=True", finding)
    OPENED.add("end")
    for call in calls:
        get(call)
    until(lambda: not doctor_of(bank))
    kv.entities(cls, "bank", hosts=1, max_pending_calls=2, replace=True)
    assert len(accepted_calls(bank["ann"], "stream")) == 2


def test_a_lost_host_comes_back_only_with_the_running_code_or_a_deployment(caplog: pytest.LogCaptureFixture) -> None:
    changed = type("Account", (Account,), {"read": lambda _: 7})
    route: Any = kv.entities(Account, "bank")._route
    for cls, replace, count in (changed, False, 1), (Account, False, 2), (changed, True, 3):
        next(iter(route.actors.values())).kill() if len(route.actors) == 2 else None
        kv.entities(cls, "bank", replace=replace)
        assert len(route.actors) == count
    assert "pass replace=True" in caplog.text


def test_stop_on_the_event_loop_of_its_own_host_raises_and_its_advice_works() -> None:
    class Stopping(AsyncAccount):
        async def stop(self, *, blocks: bool) -> None:
            stop = kv.entities(Stopping, "bank").stop
            stop() if blocks else await asyncio.to_thread(stop)

    bank: Any = kv.entities(Stopping, "bank")
    with pytest.raises(kv.InvalidArgument, match=r"asyncio\.to_thread"):
        get(bank["ann"].stop.remote(blocks=True))
    bank["ann"].stop.remote(blocks=False)
    until(lambda: not bank._route.actors)


@pytest.mark.parametrize("replace", [False, True])
@pytest.mark.parametrize("release", ["2.0", "2.4"])
def test_hosts_of_an_earlier_release_have_to_be_stopped_first(release: str, replace: bool, store: kv.Client) -> None:
    get(kv.entities(Account, "bank")["ann"].add.remote())
    plan, newer = store.get(PLANS + "bank"), ("protocol", "earlier", "graceful_shutdown_timeout_s")
    plans = {"2.0": {name: value for name, value in plan.items() if name not in newer}, "2.4": plan | {"protocol": 3}}
    unreserved(store).put(PLANS + "bank", plans[release])
    with pytest.raises(kv.errors.IncompatibleVersion, match=r"kv\.types\.Entities\('default', 'bank'\)\.stop\(\)"):
        kv.entities(Account, "bank", replace=replace)
    with pytest.raises(kv.errors.IncompatibleVersion):
        kv.types.Entities("default", "bank")["ann"].add.remote()
    assert "hosts of another release" in stored_findings("default", LONG_S)[0][0]
    kv.types.Entities("default", "bank").stop()
    assert get(kv.entities(Account, "bank")["ann"].add.remote()) == 2


def test_a_restored_plan_of_an_earlier_release_only_lacks_its_hosts(store: kv.Client) -> None:
    bank = kv.entities(Account, "bank")
    plan = store.get(PLANS + "bank")
    bank.stop()
    unreserved(store).put(PLANS + "bank", plan | {"protocol": 3})
    with pytest.raises(kv.errors.DurableActorError, match="no running host"):
        bank["ann"].add.remote()
    assert get(kv.entities(Account, "bank")["ann"].add.remote()) == 1


def test_a_second_stop_completes_an_interrupted_one(monkeypatch: pytest.MonkeyPatch) -> None:
    route: Any = kv.entities(Account, "bank")._route
    with monkeypatch.context() as patch:
        patch.setattr(route, "notify", lambda *_: sys.exit())
        with pytest.raises(SystemExit):
            route.stop()
    assert len(route.actors) == 2
    route.stop()
    assert not route.actors


def test_the_plan_lists_only_the_earlier_generations_that_still_run(
    clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host, "TICK_S", 0.01)
    route: Any = kv.entities(Account, "bank", hosts=1)._route
    kv.entities(Account, "bank", hosts=2, replace=True)
    clock.advance(61)
    until(lambda: len(route.actors) == 2)
    kv.entities(Account, "bank", hosts=3, replace=True)
    assert [count for _, count in route.plan().generations] == [2, 3]


def test_a_call_that_cannot_be_forwarded_may_have_been_done(monkeypatch: pytest.MonkeyPatch) -> None:
    route: Any = kv.entities(Account, "bank")._route
    old_plan = route.plan()
    kv.entities(Account, "bank", replace=True)
    monkeypatch.setattr(in_memory.MemoryHost, "_find", AsyncMock(side_effect=HeadUnreachable("down")))
    assert route.submit(old_plan, "ann", "add", ((), {})).future().exception(LONG_S).outcome == "unknown"


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_any_error_of_a_stream_fails_the_whole_task_of_its_host(
    is_forwarded: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The task may be a retry, of which Ray drops the first results."""
    route: Any = kv.entities(Account, "bank", hosts=1)._route
    [actor], plan = route.actors.values(), route.plan()
    monkeypatch.setattr(actor.host._process, "failed_stream", lambda x: ExceptionGroup("task", [x]))
    if is_forwarded:
        kv.entities(Account, "bank", replace=True)
    [answer] = route.submit(plan, "ann", "count_up", ((0,), {}))
    assert [type(each) for each in answer.future().exception().exceptions] == [KeyError]


def test_a_failed_init_is_reported_without_its_text(caplog: pytest.LogCaptureFixture) -> None:
    bank = kv.entities(Account, "bank")
    for _ in range(2):
        with pytest.raises(ValueError, match="no such user"):
            get(bank["broken"].read.remote())
    assert caplog.text.count("cannot load") == 1
    [finding] = doctor_of(bank)
    assert ("'broken' cannot load" in finding, finding.endswith("ValueError")) == (True, True)


def test_one_newer_state_on_any_page_rejects_an_older_class_until_it_is_deleted(
    store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deployment, "KEYS_AT_ONCE", 1)
    bank = kv.entities(with_options(version=1), "bank")
    get(bank["ann"].add.remote())
    unreserved(store).put(ActorKeys(".entities/bank/damaged").manifest, "no manifest")
    get(kv.entities(with_options(version=2), "bank", replace=True)["zoe"].add.remote())
    with monkeypatch.context() as patch:
        patch.setattr(bank._route, "start_hosts", None)
        with pytest.raises(kv.errors.DurableActorError, match=r"'zoe' of 'bank' has version 2.*delete each such"):
            kv.entities(with_options(version=1), "bank", replace=True)
    bank.delete("zoe")
    kv.entities(with_options(version=1), "bank", replace=True)
    assert get(bank["ann"].read.remote()) == 1


@pytest.mark.parametrize("step", ["start_hosts", "write_plan"])
def test_a_migration_during_the_deployment_of_an_older_class_is_loud_and_loses_nothing(
    step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def migrate_first(*arguments: Any) -> Any:
        get(bank["ann"].add.remote())
        return original(*arguments)

    older, newer = with_options(version=1), with_options(version=2)
    get(kv.entities(older, "bank")["ann"].add.remote())
    bank = kv.entities(newer, "bank", replace=True)
    route: Any = bank._route
    original = getattr(route, step)
    with monkeypatch.context() as patch:
        patch.setattr(route, step, migrate_first)
        if step == "start_hosts":
            with pytest.raises(kv.errors.DurableActorError, match="pass the newer class"):
                kv.entities(older, "bank", replace=True)
            assert (len(route.actors), get(bank["ann"].read.remote())) == (4, 2)
            return
        kv.entities(older, "bank", replace=True)
    with pytest.raises(kv.errors.DurableActorError, match="has version 2"):
        get(bank["ann"].add.remote())
    assert "'ann' cannot load" in doctor_of(bank)[0]
    kv.entities(newer, "bank", replace=True)
    assert get(bank["ann"].read.remote()) == 2


@both_kinds
@pytest.mark.parametrize(
    "cure",
    [{"transient": ("prompt",)}, {"version": 2, "migrate": lambda saved, _: saved | {"prompt": kv.MISSING}}],
    ids=["transient", "migrate"],
)
def test_a_host_logs_once_each_value_of_init_that_an_entity_of_an_earlier_deployment_ignores(
    cls: type, cure: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    def deploy_and_read(prompt: str, **options: Any) -> set[str]:
        @kv.durable(**options)
        class Session(cls):  # type: ignore[misc]
            def __init__(self, user: str) -> None:
                self.user, self.prompt, self.created = user, prompt, next(times)

            def read(self) -> str:
                return self.prompt

        caplog.clear()
        sessions = kv.entities(Session, "chat", hosts=1, live_max=1, replace=True)
        return {get(sessions[user].read.remote()) for user in ("ann", "bob", "ann", "bob")}

    def logged() -> list[str]:
        return re.findall(r"ignores the new value that __init__ gave to Session\.(\w+)", caplog.text)

    times = itertools.count()
    assert (deploy_and_read("old"), logged()) == ({"old"}, []), "an activation alone is no reason"
    assert (deploy_and_read("new"), logged()) == ({"old"}, ["prompt", "created"])
    assert (deploy_and_read("new", **cure), logged()) == ({"new"}, ["created"])


def test_changed_code_alone_is_warned_of(caplog: pytest.LogCaptureFixture) -> None:
    changed = type("Account", (Account,), {"read": lambda _: 7})
    kv.entities(Account, "bank")
    kv.entities(changed, "bank")
    assert "other code or settings" in caplog.text


def test_the_warning_names_an_omitted_argument_and_ends_once_that_is_repeated(caplog: pytest.LogCaptureFixture) -> None:
    advice.WARNED.clear()
    kv.entities(Account, "bank", hosts=1)
    kv.entities(Account, "bank", hosts=1)
    assert not caplog.text
    kv.entities(Account, "bank")
    assert "(the difference is in hosts): repeat their arguments" in caplog.text


def with_options(**options: Any) -> type:
    return kv.durable(**options)(type("Optioned", (Account,), {}))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"durable_class": dict}, "with @kv.durable"),
        ({"durable_class": with_options(key="one")}, "remove key="),
        ({"durable_class": with_options(across_jobs=True)}, "remove across_jobs="),
        ({"durable_class": with_options(write_behind_s=1)}, "remove write_behind_s="),
        ({"durable_class": kv.durable(type("Bare", (), {}))}, r"Bare\(id\)"),
        ({"name": "a/b"}, "name="),
        ({"hosts": 0}, "hosts="),
        ({"live_max": 1.5}, "live_max="),
        ({"max_pending_calls": 0}, "max_pending_calls="),
        ({"max_pending_calls": -2}, "max_pending_calls="),
        ({"max_pending_calls": True}, "max_pending_calls="),
        ({"idle_s": -1}, "idle_s="),
        ({"graceful_shutdown_timeout_s": -1}, "graceful_shutdown_timeout_s="),
        ({"start_timeout_s": -1}, "start_timeout_s="),
        ({"ray_actor_options": {"max_restarts": 0, "name": "mine"}}, "remove max_restarts, name. The hosts take only"),
        ({"ray_actor_options": {"num_gpus": -1}}, "num_gpus"),
        ({"ray_actor_options": {"resources": {"CPU": 1}}}, "num_cpus"),
        ({"ray_actor_options": {"runtime_env": {"env_vars": {"A": 1}}}}, "env_vars"),
        ({"ray_actor_options": ["num_cpus"]}, "no dict"),
    ],
)
def test_a_bad_class_or_setting_creates_nothing(arguments: dict[str, Any], message: str, store: kv.Client) -> None:
    with pytest.raises(kv.ConfigError, match=message):
        kv.entities(**{"durable_class": Account, "name": "bank", **arguments})
    assert not store.scan()


@pytest.mark.parametrize("entity_id", ["", 7, None, "ü" * 101, "\ud800"], ids=ascii)
def test_a_bad_id_is_rejected(entity_id: Any) -> None:
    with pytest.raises(kv.InvalidArgument, match="1 to 200 bytes"):
        kv.types.Entities("default", "bank")[entity_id]


def test_an_actor_cannot_take_the_key_of_an_entity() -> None:
    with pytest.raises(kv.errors.DurableActorError, match="does not begin with"):
        with_options(key=".entities/bank/ann")("ann").read()


# -- what the campaign of the life cycle has found --------------------------------------------------------------------

SANDBOXES: list[str] = []
"""The beginnings and ends of `Sandboxed` objects."""


@kv.durable
class Sandboxed:
    def __init__(self, _: str) -> None:
        SANDBOXES.append("began")
        GATE.wait(LONG_S)

    def read(self) -> None:
        pass

    def __ray_shutdown__(self) -> None:
        SANDBOXES.append("ended")


@kv.durable
class AsyncSandboxed:
    def __init__(self, _: str) -> None:
        SANDBOXES.append("began")

    async def read(self) -> None:
        pass

    async def __ray_shutdown__(self) -> None:
        SANDBOXES.append("ended")


@pytest.mark.parametrize("way_out", ["stop", "deployment"])
def test_an_object_that_is_still_loading_gets_its_hook_before_a_stop_returns_or_a_successor_begins(
    way_out: str,
) -> None:
    SANDBOXES.clear()
    sessions = kv.entities(Sandboxed, "chat")
    sessions["ann"].read.remote()
    until(lambda: bool(SANDBOXES))
    opener = threading.Timer(0.1, GATE.set)
    opener.start()
    if way_out == "stop":
        sessions.stop()
        assert SANDBOXES == ["began", "ended"]
    else:
        kv.entities(Sandboxed, "chat", replace=True, graceful_shutdown_timeout_s=0)
        sessions["ann"].read.remote().result(LONG_S)
        assert SANDBOXES == ["began", "ended", "began"]
    opener.join()


def stop_during_a_start(cls: type, monkeypatch: pytest.MonkeyPatch) -> kv.types.Entities:
    """A `stop` begins when a start has its hosts, but has not written its plan. Before the `stop` turns to any host,
    the start returns, and Ann is called."""
    SANDBOXES.clear()
    GATE.set()
    sessions = kv.types.Entities("default", "chat")
    route = sessions._route
    write_plan, running, stopper = route.write_plan, route._running, threading.current_thread()
    has_hosts, may_write = threading.Event(), threading.Event()

    def write_plan_late(plan: CollectionPlan, key_version: int) -> bool:
        if threading.current_thread() is not stopper:
            has_hosts.set()
            assert may_write.wait(LONG_S)
        return write_plan(plan, key_version)

    def running_after_a_call(hosts: Any) -> Any:
        if threading.current_thread() is stopper and not may_write.is_set():
            may_write.set()
            get(start.result(LONG_S)["ann"].read.remote())
        return running(hosts)

    monkeypatch.setattr(route, "write_plan", write_plan_late)
    monkeypatch.setattr(route, "_running", running_after_a_call)
    with ThreadPoolExecutor() as threads:
        start = threads.submit(kv.entities, cls, "chat")
        assert has_hosts.wait(LONG_S)
        sessions.stop()
    return sessions


@pytest.mark.parametrize("cls", [Sandboxed, AsyncSandboxed])
def test_a_second_stop_spares_the_hosts_of_a_start_that_has_overtaken_it(
    cls: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    kv.entities(cls, "chat").stop()
    sessions = stop_during_a_start(cls, monkeypatch)
    get(sessions["ann"].read.remote())
    sessions.stop()
    assert SANDBOXES == ["began", "ended"]


@pytest.mark.parametrize("cls", [Sandboxed, AsyncSandboxed])
def test_a_stop_during_the_first_start_runs_the_hooks_of_the_hosts_that_it_ends(
    cls: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop_during_a_start(cls, monkeypatch)
    assert SANDBOXES == ["began", "ended"]
    get(kv.entities(cls, "chat")["ann"].read.remote())


@on_a_loop
async def test_a_timer_waits_for_a_transient_lock_that_a_helper_has_acquired(kv_clock: ManualClock) -> None:
    @kv.durable(transient=["lock", "answered"])
    class Room:
        def __init__(self, name: str) -> None:
            self.lock, self.answered = asyncio.Lock(), asyncio.Event()
            self.lines: list[str] = []
            kv.send(self.remind, delay_s=1)

        async def _enter(self) -> None:
            await self.lock.acquire()

        async def say(self) -> None:
            await self._enter()
            await self.answered.wait()
            self.lines.append("said")
            self.lock.release()

        async def remind(self) -> None:
            await self._enter()
            self.lines.append("reminded")
            self.lock.release()

        async def answer(self) -> None:
            self.answered.set()

        async def read(self) -> tuple[bool, list[str]]:
            return self.lock.locked(), self.lines

    room = kv.entities(Room, "rooms")["a"]
    saying = room.say.remote()
    assert await room.read.remote() == (True, [])
    await asyncio.to_thread(kv_clock.advance, 1)
    await room.answer.remote()
    await saying
    await asyncio.to_thread(kv_clock.advance, 1)
    assert await room.read.remote() == (False, ["said", "reminded"])


@kv.durable
class Talk:
    def __init__(self, user: str) -> None:
        self.turns: list[str] = []
        self.touch()

    def touch(self) -> None:
        kv.send(self.touch, delay_s=60, timer="idle")

    def say(self, text: str) -> Iterator[str]:
        yield "token"
        self.touch()
        self.turns.append(text)


class AsyncTalk(Talk):
    async def unused(self) -> None: ...


@pytest.mark.parametrize("cls", [Talk, AsyncTalk])
def test_a_full_store_lets_an_entity_replace_its_timer(store: kv.Client, cls: type) -> None:
    ann = kv.entities(cls, "talks", idle_s=0)["ann"]
    ann.touch.remote().result()
    before = store.get_versioned(key := timer_key(".entities/talks/ann", "idle"))
    store.set_quota(1)
    ann.touch.remote().result()
    assert store.get_versioned(key) != before


@pytest.mark.parametrize("cls", [Talk, AsyncTalk])
@pytest.mark.parametrize("user", ["ann", "new"])
def test_a_stream_in_a_full_store_raises_store_full_and_the_log_does_not_blame_the_class(
    store: kv.Client, caplog: pytest.LogCaptureFixture, cls: type, user: str
) -> None:
    talks = kv.entities(cls, "talks")
    talks["ann"].touch.remote().result()
    store.set_quota(1)
    with pytest.raises(kv.StoreFull):
        [item.result() for item in talks[user].say.remote("hello")]
    assert "at fault" not in caplog.text
    store.set_quota(2**30)
    assert [item.result() for item in talks[user].say.remote("hello")] == ["token"]
    assert talks.to_frame("turns").turns[user] == ["hello"]
