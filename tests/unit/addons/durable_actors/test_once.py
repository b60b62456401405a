"""A durable actor's call takes effect once, despite repeats, lost replies, outages, rival instances and restores.

The tests run without Ray, and a second object of a class plays a restart. `call(id, method)` and `begin(id, method)`
make a call under a Ray task id. A fault in `rig.writes` strikes the next commit (tests/support/addons/durable.py).
"""

from __future__ import annotations

import threading
import time
import uuid
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from raft_actors import UnknownStore, kv
from raft_actors.addons.durable_actors.commit import committer, connection
from raft_actors.addons.durable_actors.layout import REPLACED_MAX, UNNAMED
from raft_actors.addons.durable_actors.start import starting
from raft_actors.addons.durable_actors.state.changes.fingerprints import differ, fingerprint
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec
from raft_actors.kv.protocol.requests import Requests
from tests.support import error_cases
from tests.support.addons.durable import (
    Delayed,
    DurableRig,
    Exited,
    Fault,
    PlayedProcess,
    after,
    answer_lost,
    call,
    die,
    down,
    passes,
    queued,
    request_lost,
)
from tests.support.kv.waiters import restore, until

pytestmark = pytest.mark.usefixtures("rig")


@kv.durable(transient=("runs",), keep_calls=3, keep_after_start_s=100)
class Counter:
    def __init__(self) -> None:
        self.count = 0
        self.entries = kv.Table[str, int]()
        self.runs = 0

    def add(self, queue: str = "") -> int:
        self.runs += 1
        self.count += 1
        if queue:
            kv.enqueue(self, queue, self.count)
        return self.count

    def add_all(self, amounts: Any, *_: Any) -> int:
        while amounts:
            self.count += amounts.pop()
        return self.count

    @kv.once(by="task")
    def finish(self, amount: int, task: Any = "only") -> int:
        self.count += amount
        return self.count

    def get(self) -> int:
        return self.count

    def fail(self) -> None:
        raise ValueError(self.count)

    @kv.stale
    def peek(self) -> int:
        return self.count

    def fill(self, count: int) -> None:
        self.entries.update(dict.fromkeys(map(str, range(count)), 0))

    def touch(self) -> None:
        self.entries["1"] += len(self.entries) + ("2" in self.entries) + len(next(iter(self.entries)))


def count_in(store: kv.Client) -> Any:
    return kv.read_durable(store, "it")["count"]


def test_repeats_in_any_order_get_their_results_also_from_the_next_process() -> None:
    first = Counter()
    assert [call(name, first.add) for name in "baba"] == [1, 2, 1, 2]
    second = Counter()
    assert ([call(name, second.add) for name in "cab"], second.runs) == ([3, 2, 1], 1)


def test_a_repeat_of_a_sync_call_that_waits_for_its_commit_does_not_run_again(rig: DurableRig) -> None:
    counter = Counter()
    rig.writes.append(after(lambda: until(lambda: queued(counter) == 2)))
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(call, "aa", [counter.add] * 2)) == [1, 1]


def test_a_once_id_holds_across_task_ids_even_if_the_call_changed_nothing() -> None:
    counter = Counter()
    assert [call("a", counter.finish, 0, 7), call("b", counter.finish, 5), call("c", counter.finish, 5)] == [0, 5, 5]
    assert Counter().finish(task=7, amount=0) == 0
    counter = Counter()
    assert counter.finish(1, "7") == 6
    with pytest.raises(kv.InvalidArgument, match="task is the id"):
        counter.finish(1, None)


def test_a_once_id_with_other_arguments_is_rejected() -> None:
    class Amount(int):
        parts: Any

    def amount(parts: Any) -> int:
        (made := Amount(1)).parts = parts
        return made

    assert Counter().finish(amount({"a": {1, 9}, "b": np.ones(2)})) == 1
    assert Counter().finish(amount({"b": np.ones(2), "a": {9, 1}})) == 1
    with pytest.raises(kv.InvalidArgument, match="other arguments"):
        Counter().finish(amount({"a": {1, 9}, "b": np.zeros(2)}))


@pytest.mark.parametrize("handle", [lambda client: client, lambda client: client.queue("work")])
def test_a_handle_is_the_same_argument_under_another_leader(handle: Any) -> None:
    @kv.durable(key="forwarder")
    class Forwarder:
        def __init__(self) -> None:
            self.count = 0

        @kv.once(by="order")
        def forward(self, order: str, target: Any) -> int:
            self.count += 1
            return self.count

    def argument(leader: int, **options: Any) -> Any:
        return handle(kv.Client("default", likely_leader=leader, **options))

    assert [Forwarder().forward("a", argument(leader)) for leader in (0, 1)] == [1, 1]
    with pytest.raises(kv.InvalidArgument, match="other arguments"):
        Forwarder().forward("a", argument(0, timeout_s=7))


@dataclass
class Order:
    amount: int
    trace: str = field(compare=False)


GRID = np.arange(6.0).reshape(2, 3)
FRAME = pd.DataFrame(
    {"n": [1, 2], "m": [3, 4], "word": ["a", "b"], "list": [[], {1, 9}], "kind": pd.Categorical([1, 2])}
)
PADDED = np.dtype("i1,i4", align=True)
EQUAL_AND_OTHER = {
    "strides": (GRID, np.asfortranarray(GRID), GRID.reshape(3, 2)),
    "objects": (GRID.astype(object), np.asfortranarray(GRID).astype(object), (GRID + 1).astype(object)),
    "padding": (np.frombuffer(bytes(8), PADDED), np.frombuffer(b"\0\1" + bytes(6), PADDED), np.ones(1, PADDED)),
    "masked": (np.ma.array([1, 2], mask=[0, 1]), np.ma.array([1, 3], mask=[0, 1]), np.ma.array([1, 2])),
    "blocks": (FRAME, FRAME.assign(m=[3, 4]).set_axis([0, 1]), FRAME.assign(word=["a", "c"])),
    "labels": (FRAME, pd.concat([FRAME[:1], FRAME[1:]]), FRAME.set_axis([1, 0])),
    "missing": (pd.Series([1, None], dtype="Int64"), pd.Series([1, 2], dtype="Int64").mask([False, True]), FRAME["n"]),
    "objects in a series": (pd.Series([1, "a"]), pd.Series([1, "a", 2])[:2], pd.Series(["1", "a"], dtype=object)),
    "levels": (FRAME.set_index(["n", "m"])[:1], FRAME[:1].set_index(["n", "m"]), FRAME[:1].set_index(["m", "n"])),
    "chunks": (pa.table({"n": [1, 2]}), pa.table({"n": pa.chunked_array([[1], [2]])}), pa.table({"n": [2, 1]})),
    "memoryview": (memoryview(b"ac"), memoryview(b"abc")[::2], memoryview(b"ab")),
    "defaultdict": (defaultdict(int, a=1, b=2), defaultdict(int, b=2, a=1), defaultdict(int, a=2, b=1)),
    "decimal": (Decimal("1.0"), Decimal("1.00"), Decimal("1." + "0" * 40 + "1")),
    "time zone": (*map(datetime.fromisoformat, ("2026-01-01T01+01", "2026-01-01T00Z", "2026-01-01T01Z")),),
    "field": (Order(1, "first"), Order(1, "second"), Order(2, "first")),
}


class Taking(Counter):
    @kv.once(by="task")
    def take(self, task: str, _value: Any) -> int:
        self.count += 1
        return self.count


@pytest.mark.parametrize(("first", "equal", "other"), EQUAL_AND_OTHER.values(), ids=EQUAL_AND_OTHER)
def test_a_once_call_may_be_repeated_with_an_equal_value(first: Any, equal: Any, other: Any) -> None:
    assert Taking().take("a", first) == Taking().take("a", equal)
    for different in (other, 1):
        with pytest.raises(kv.InvalidArgument, match="other arguments"):
            Taking().take("a", different)


def test_the_fingerprints_of_release_1_1_0_reject_no_repeat() -> None:
    assert not differ("1e2b25e26c85d2917a86d3e71efe6bd6", fingerprint(np.ones(2)))
    assert not differ("973f218699aa73aa9f9e5471c1247a06", fingerprint([1]))
    assert differ("973f218699aa73aa9f9e5471c1247a06", fingerprint([2]))


def test_a_once_id_with_another_long_list_is_rejected() -> None:
    class Summing(Counter):
        @kv.once(by="task")
        def total(self, task: str, amounts: list[int]) -> int:
            return sum(amounts)

    summing, amounts = Summing(), [1] * 60_000
    assert summing.total("a", amounts) == summing.total("a", amounts.copy()) == 60_000
    with pytest.raises(kv.InvalidArgument, match="other arguments"):
        summing.total("a", [*amounts[1:], 2])


class Failing(Counter):
    def add_and_fail(self, amount: int = 1) -> None:
        self.runs += 1
        self.count += amount
        raise ValueError(self.count)

    @kv.once(by="task")
    def charge(self, task: str, amount: int) -> None:
        self.add_and_fail(amount)

    def run_all(self, *steps: tuple[Any, ...]) -> list[Any]:
        results = []
        for name, *args in steps:
            self.entries["steps"] = self.entries.get("steps", 0) + 1
            try:
                results.append(getattr(self, name)(*args))
            except ValueError as failure:
                results.append(f"raised {failure}")
        return results


def raised(method: Callable[..., Any], call_id: str, *args: Any) -> Any:
    with pytest.raises(ValueError, match=r"^\d+$") as failure:
        call(call_id, method, *args)
    return failure.value.args[0]


def test_only_the_process_that_has_raised_an_exception_runs_its_id_again() -> None:
    first = Failing()
    assert [raised(first.add_and_fail, "a"), raised(first.add_and_fail, "a")] == [1, 2]
    second = Failing()
    assert [raised(second.add_and_fail, "a"), raised(second.add_and_fail, "a")] == [2, 3]
    assert call("a", second.get) == call("a", Failing().add_and_fail) == 3  # a retry that succeeds is remembered


def test_a_once_call_that_raised_runs_again_only_if_it_changed_nothing() -> None:
    failing = Failing()
    assert [raised(failing.charge, name, task, n) for task, n in (("x", 0), ("y", 1)) for name in "ab"] == [0, 0, 1, 1]
    assert failing.runs == 3


def test_a_once_method_that_another_method_calls_runs_once() -> None:
    failing = Failing()
    steps = [("finish", 1, "x"), ("charge", "y", 0), ("charge", "z", 1)]
    assert failing.run_all(*steps, *steps) == [1, "raised 1", "raised 2", 1, "raised 2", "raised 2"]
    assert (failing.runs, failing.finish(1, "x"), failing.finish(1, "w")) == (3, 1, 3)
    assert Failing().run_all(("finish", 1, "x"), ("finish", 1, "w"), ("get",)) == [1, 3, 3]


def test_a_call_sends_one_request_whatever_the_size_of_the_state(rig: DurableRig, monkeypatch: Any) -> None:
    counter = Counter()
    counter.fill(2000)
    rig.sent.clear()
    encoded, encode = list[Any](), StateCodec.encode_pieces
    monkeypatch.setattr(
        StateCodec, "encode_pieces", lambda *args, **options: encoded.append(0) or encode(*args, **options)
    )
    assert (call("a", counter.touch), call("b", counter.get), call("c", counter.peek)) == (None, 0, 0)
    assert [(request.op, len(request.changed)) for request in rig.sent] == [("commit", 3), ("get", 0)]
    assert len(encoded) == 2  # the entry and the result


# -- unknown outcomes and outages -------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("queue", ["", "q"])
@pytest.mark.parametrize("fence", [(), (answer_lost,), (down, request_lost), (answer_lost, down, answer_lost)])
@pytest.mark.parametrize("commit", [answer_lost, request_lost])
def test_a_commit_with_an_unknown_outcome_is_resolved_and_takes_effect_once(
    commit: Fault, fence: tuple[Fault, ...], queue: str, rig: DurableRig, store: kv.Client
) -> None:
    counter = Counter()
    rig.writes.extend([commit, *fence])
    assert (counter.add(queue), counter.add(queue), counter.runs) == (1, 2, 2)  # these calls have no id to fall back on
    assert (count_in(store), store.queue("q").qsize()) == (2, 2 if queue else 0)


@pytest.mark.parametrize("moment", range(3))
def test_a_late_commit_takes_effect_once_whenever_it_arrives(moment: int, rig: DurableRig, store: kv.Client) -> None:
    counter, late = Counter(), Delayed()
    rig.writes.extend([late, *[passes] * moment, after(lambda: late.arrive())])  # noqa: PLW0108 - it is set later
    assert [counter.add("q"), counter.add("q"), counter.add("q")] == [1, 2, 3]
    assert (count_in(store), store.queue("q").get_nowait_batch(3), store.queue("q").qsize()) == (3, [1, 2, 3], 0)


def test_a_commit_that_was_given_up_cannot_apply_after_its_call_has_failed(rig: DurableRig, store: kv.Client) -> None:
    counter, late = Counter(), Delayed()
    rig.writes.extend([late, passes, down])
    with pytest.raises(kv.NoQuorum):
        counter.add()
    assert (late.arrive().held, count_in(store), counter.get()) == (False, 0, 0)


def test_a_call_that_has_sent_nothing_fails_in_an_outage_and_is_undone(rig: DurableRig) -> None:
    counter = Counter()
    rig.writes.append(down)
    rig.reads.append(request_lost)
    for method, error in ((counter.add, kv.NoQuorum), (counter.get, kv.Timeout)):
        with pytest.raises(error) as raised:
            call("a", method)
        assert raised.value.outcome == "not_done"
    assert (counter.peek(), call("a", counter.add)) == (0, 1)


def test_a_store_that_another_cluster_has_taken_over_ends_each_wait_by_name(rig: DurableRig) -> None:
    def superseded(_: object) -> None:
        raise kv.errors.Superseded("another cluster has the path")

    counter = Counter()
    for writes, outcome in (([superseded], "not_done"), ([request_lost, superseded], "unknown")):
        rig.writes.extend(writes)
        rig.reads.extend(writes[1:])
        with pytest.raises(kv.errors.Superseded) as raised:
            call("a", counter.add)
        assert (raised.value.outcome, counter.get()) == (outcome, 0)
    assert call("a", counter.add) == 1


def test_ctrl_c_in_a_commit_leaves_memory_and_store_alike(rig: DurableRig) -> None:
    def interrupted(send: Callable[[], Any]) -> None:
        send()
        raise KeyboardInterrupt

    counter = Counter()
    rig.writes.append(interrupted)
    with pytest.raises(KeyboardInterrupt):
        counter.add()
    assert (counter.peek(), counter.add()) == (1, 2)


def test_a_restart_waits_through_an_outage(rig: DurableRig) -> None:
    call("a", Counter().add)
    rig.reads.extend([down, passes, request_lost])
    rig.writes.append(answer_lost)
    counter = Counter()
    assert (counter.runs, call("a", counter.add), rig.reads, rig.writes) == (0, 1, type(rig.reads)(), type(rig.reads)())


def test_without_a_store_each_call_says_so_and_the_constructor_is_put_off(monkeypatch: pytest.MonkeyPatch) -> None:
    def connect(name: str, **_: Any) -> None:
        raise UnknownStore.of(name)

    with monkeypatch.context() as patch:
        patch.setattr(connection, "connect", connect)
        first, restarted = Counter(), Counter()
        for counter, outcome in ((first, "not_done"), (restarted, "unknown")):
            with pytest.raises(UnknownStore) as raised:
                call("a", counter.add)
            assert raised.value.outcome == outcome  # a repeat may have been committed before
            assert not hasattr(counter, "runs")
    assert (call("a", restarted.add), restarted.runs) == (1, 1)


def test_without_ray_and_without_a_fixture_a_call_says_so() -> None:
    elsewhere = kv.durable("elsewhere")(type("Elsewhere", (Counter,), {}))()
    with error_cases.RAY_NOT_INITIALISED.raises():
        elsewhere.add()


def test_an_outage_in_the_constructors_own_code_puts_it_off() -> None:
    failures = [kv.NoQuorum("down")]

    class Connecting(Counter):
        def __init__(self) -> None:
            if failures:
                raise failures.pop()
            super().__init__()

    assert Connecting().add() == 1


def test_a_constructor_that_the_library_rejects_at_a_restart_leaves_the_actor_alive() -> None:
    class Opening(Counter):
        def __init__(self) -> None:
            self.lines = (line for line in ())

    with pytest.raises(kv.errors.TypeMismatch, match=r"Opening\.lines"):
        Opening()
    restarted = Opening()
    with pytest.raises(kv.errors.TypeMismatch, match=r"Opening\.lines"):
        restarted.get()


# -- two instances ----------------------------------------------------------------------------------------------------


def use_block(counter: Counter) -> None:
    with kv.atomic(counter):
        counter.count += 1


USES = [Counter.add, Counter.get, Counter.fail, use_block, lambda counter: counter.add("q")]


@pytest.mark.parametrize("use", USES)
def test_an_instance_replaced_by_another_actor_neither_writes_nor_answers_and_ends(
    use: Callable[[Counter], Any], rig: DurableRig, store: kv.Client
) -> None:
    old = Counter()
    old.add()
    rig.actor = 2
    new = Counter()
    assert old.peek() == 1
    for each in (use, Counter.peek):
        with pytest.raises(kv.errors.ActorReplaced) as raised:
            each(old)
        assert raised.value.outcome == "not_done"
    assert ([host.has_ended for host in rig.processes], new.add(), count_in(store)) == ([True, False], 2, 2)


@pytest.mark.parametrize("use", USES)
def test_an_instance_replaced_by_its_own_restart_exits_without_an_answer(
    use: Callable[[Counter], Any], rig: DurableRig
) -> None:
    old, new = Counter(), Counter()
    with pytest.raises(Exited):
        use(old)
    assert (rig.processes[0].has_ended, new.add()) == (False, 1)


def test_resolving_an_unknown_commit_does_not_supersede_a_successor(rig: DurableRig) -> None:
    old, started = Counter(), list[Counter]()
    rig.actor = 2
    rig.writes.extend([answer_lost, after(lambda: started.append(Counter()))])
    with pytest.raises(kv.errors.ActorReplaced) as raised:
        call("a", old.add)
    assert (raised.value.outcome, call("a", started[0].add), call("b", started[0].add)) == ("unknown", 1, 2)


def test_a_busy_predecessor_cannot_keep_a_start_from_taking_over(rig: DurableRig) -> None:
    old = Counter()
    rig.writes.append(after(old.add))
    rig.sent.clear()
    assert (Counter().peek(), rig.write_count) == (1, 2)


@pytest.mark.parametrize(("has_state", "writes"), [(True, 1), (False, 1), (False, 2)])
def test_the_late_start_of_a_dead_actor_does_not_supersede_a_later_actor(
    has_state: bool, writes: int, rig: DurableRig
) -> None:
    if has_state:
        Counter()
    late = Delayed()
    rig.writes.extend([late, die])
    with pytest.raises(Exited):
        Counter()
    rig.actor = 2
    rig.writes.extend([*[passes] * writes, after(late.arrive)])
    assert (Counter().add(), rig.processes[-1].has_ended, len(rig.writes)) == (1, False, 0)


@pytest.mark.parametrize("has_state", [False, True])
@pytest.mark.parametrize("is_applied", [False, True])
def test_a_start_that_has_lost_its_answer_does_not_supersede_a_later_actor(
    is_applied: bool, has_state: bool, rig: DurableRig
) -> None:
    later = []

    def lose_the_answer(send: Callable[[], object]) -> None:
        if is_applied:
            send()
        rig.actor = 3
        later.append(Counter())
        raise kv.Timeout("lost", outcome="unknown")

    if has_state:
        Counter()
    rig.actor = 2
    rig.writes.append(lose_the_answer)
    with pytest.raises(kv.errors.ActorReplaced):
        Counter().add()
    assert later[0].add() == 1


def test_a_load_that_a_successor_has_overtaken_is_not_used(rig: DurableRig) -> None:
    Counter().add()
    rig.reads.extend([passes, passes, after(lambda: Counter().add())])  # before the scan
    with pytest.raises(Exited):
        Counter()


@pytest.mark.long
@pytest.mark.parametrize("successors", [1, REPLACED_MAX + 1])
def test_a_restart_of_a_replaced_actor_does_not_take_the_state_back(successors: int, rig: DurableRig) -> None:
    Counter().add()
    for rig.actor in range(2, 2 + successors):
        new = Counter()
    rig.actor = 1
    with pytest.raises(kv.errors.ActorReplaced):
        Counter().add()
    assert (rig.processes[-1].has_ended, new.add()) == (True, 2)


def test_a_new_actor_that_died_before_it_took_the_state_takes_it_at_its_restart(rig: DurableRig) -> None:
    Counter().add()
    rig.actor = 2
    rig.writes.append(die)
    with pytest.raises(Exited):
        Counter()
    assert Counter().add() == 2


def test_a_living_owner_in_another_namespace_keeps_its_state(rig: DurableRig, monkeypatch: pytest.MonkeyPatch) -> None:
    tenant = Counter()
    rig.actor = 2
    monkeypatch.setattr(PlayedProcess, "is_other_tenant", lambda *_: True)
    with pytest.raises(kv.errors.DurableActorError, match="key="):
        Counter().add()
    assert tenant.add() == 1


def test_only_the_states_of_unnamed_actors_that_are_dead_are_cleaned_up(
    rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def start(actor: int) -> None:
        rig.actor = actor
        Counter().add()
        until(lambda: all(thread.name != "kv-durable-clean-up" for thread in threading.enumerate()))

    start(1)
    monkeypatch.setattr(PlayedProcess, "default_key", lambda host: UNNAMED + host.actor_id)
    for actor in (2, 3, 5):
        start(actor)
    assert not caplog.text
    monkeypatch.setattr(PlayedProcess, "is_dead", lambda _, actor_id: int(actor_id, 16) in (1, 2, 5))
    monkeypatch.setattr(PlayedProcess, "will_restart", lambda _: False)
    start(4)
    assert [state.key[-2:] for state in kv.list_durable(store)] == ["03", "04", "it"]
    assert "Ray will not restart the durable actor Counter" in caplog.text


# -- a store that goes back -------------------------------------------------------------------------------------------


def test_a_living_actor_continues_from_a_restored_state(rig: DurableRig, store: kv.Client) -> None:
    Counter().add()
    before_its_start = rig.servers.group.save()
    counter = Counter()
    call("a", counter.add)
    during_its_life = rig.servers.group.save()
    call("b", counter.add)
    restore(rig.servers, during_its_life, pause_ms=0)
    assert [call(name, counter.add) for name in "cab"] == [3, 2, 4]
    restore(rig.servers, before_its_start, pause_ms=0)
    assert (counter.get(), counter.add(), count_in(store)) == (1, 2, 2)


@pytest.mark.parametrize("change", ["none", "restored", "deleted"])
def test_a_state_that_goes_back_during_an_outage_is_logged(
    rig: DurableRig, store: kv.Client, caplog: pytest.LogCaptureFixture, change: str
) -> None:
    counter = Counter()
    counter.add()
    earlier = rig.servers.group.save()
    counter.add()
    rig.writes.append(down)
    with pytest.raises(kv.NoQuorum):
        counter.add()
    if change == "restored":
        restore(rig.servers, earlier, pause_ms=0)
    elif change == "deleted":
        kv.delete_durable(store, "it")
    assert counter.get() == {"none": 2, "restored": 1, "deleted": 0}[change]
    assert caplog.text.count("was restored or deleted") == (change != "none")


def test_a_constructor_that_cannot_run_twice_in_one_process_restarts_the_process(store: kv.Client) -> None:
    ports = [80]

    class Listening(Counter):
        def __init__(self) -> None:
            super().__init__()
            ports.pop()

    listening = Listening()
    kv.delete_durable(store, "it")
    with pytest.raises(Exited):
        listening.add()


def test_a_restore_between_two_pages_of_a_load_begins_it_again(
    rig: DurableRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    counter = Counter()
    call("a", counter.add)
    saved = rig.servers.group.save()
    call("b", counter.add)
    page, restores = Requests.page, [partial(restore, rig.servers, saved, pause_ms=0)]

    def small_page(requests: Requests, prefix: str, start_after: str | None, _: int, *more: Any) -> Any:
        if start_after is not None and restores:
            restores.pop()()
        return page(requests, prefix, start_after, 1, *more)

    monkeypatch.setattr(Requests, "page", small_page)
    assert (Counter().get(), restores) == (1, [])


def test_a_remembered_call_compares_the_head_too_unless_the_store_is_down(rig: DurableRig, store: kv.Client) -> None:
    counter = Counter()
    assert counter.finish(2) == 2
    rig.reads.append(down)
    assert counter.finish(2) == 2
    kv.delete_durable(store, "it")
    assert (counter.finish(3), count_in(store)) == (3, 3)
    rig.actor = 2
    Counter()
    with pytest.raises(kv.errors.ActorReplaced) as raised:
        counter.finish(3)
    assert raised.value.outcome == "unknown"


@pytest.mark.long
def test_a_second_run_gets_the_arguments_as_they_were_or_does_not_happen(store: kv.Client) -> None:
    class Amounts(list[int]):
        pass

    class Tensor(Amounts):
        def __hash__(self) -> int:  # type: ignore[override]
            return id(self)

    class Unhashable:
        def __hash__(self) -> int:
            raise NotImplementedError

    counter = Counter()
    assert counter.add_all([], Unhashable()) == 0
    kv.delete_durable(store, "it")
    assert counter.add_all([], uuid.uuid4(), np.frombuffer(bytes(8))) == 0
    kv.delete_durable(store, "it")
    assert counter.add_all([1, 2]) == 3
    for use in (
        partial(counter.add_all, Amounts([1])),
        partial(counter.add_all, Tensor([1])),
        partial(use_block, counter),
    ):
        kv.delete_durable(store, "it")
        with pytest.raises(kv.Conflict) as raised:
            use()
        assert (raised.value.outcome, counter.peek()) == ("not_done", 0)


def test_a_call_without_an_id_whose_commit_is_in_doubt_does_not_run_again(rig: DurableRig, store: kv.Client) -> None:
    counter = Counter()
    rig.writes.extend([answer_lost, after(lambda: store.delete(".durable/heads/it"))])
    with pytest.raises(kv.Conflict) as raised:
        counter.add()
    assert (raised.value.outcome, counter.get()) == ("unknown", 1)
    rig.writes.extend([answer_lost, after(lambda: store.delete(".durable/heads/it"))])
    assert (call("a", counter.add), counter.get()) == (2, 2)


# -- how long a call is remembered ------------------------------------------------------------------------------------


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now_s=time.monotonic() // 1)
    for module in (committer, starting):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: clock.now_s, time=time.time))
    return clock


def remembered(store: kv.Client) -> str:
    records = [value for key, value in store.scan(".durable/data/").items() if "/00000" in key]
    return "".join(call_id for record in records for call_id in record[2])


def test_the_last_calls_are_remembered(store: kv.Client) -> None:
    counter = Counter()
    for name in "abcdefg":
        call(name, counter.add)
    assert (remembered(store), call("d", counter.add), call("c", counter.add)) == ("defg", 4, 8)


def test_records_outlast_a_start_but_not_all_later_ones(clock: SimpleNamespace, store: kv.Client) -> None:
    call("a", Counter().add)
    clock.now_s += 10_000  # the actor is down
    counter = Counter()
    clock.now_s += 60
    for name in "bcde":
        call(name, counter.add)
    counter = Counter()
    clock.now_s += 39
    call("f", counter.add)
    assert remembered(store) == "abcdef"
    clock.now_s += 2
    call("g", counter.add)
    assert remembered(store) == "bcdefg"
