"""`kv.admin.copy_durable`, with crashes, starts, deletions and calls before each of its requests.

The tests run without Ray (tests/support/addons/durable.py). `copy` takes a function that runs before each of its
requests.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator
from contextvars import Context
from typing import Any
from unittest import mock
from unittest.mock import Mock

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.admin import copying, inspection, removal
from raft_actors.addons.durable_actors.commit import staging
from raft_actors.addons.durable_actors.layout import UNNAMED, ActorKeys
from raft_actors.addons.durable_actors.process import ray_process
from raft_actors.client.sender import GroupClient
from raft_actors.kv.testing import ManualClock, memory_store
from tests.support import error_cases
from tests.support.addons import durable_errors
from tests.support.addons.durable import DurableRig, Exited, after, answer_lost, call, die, passes
from tests.support.kv.watched import WatchedServers

pytestmark = pytest.mark.usefixtures("rig")

TARGET = ActorKeys("it")


class Shop:
    def __init__(self, _: str = "") -> None:
        self.orders: list[Any] = []
        self.latest = self.orders
        self.count = 0

    def add(self, order: Any) -> int:
        self.orders.append(order)
        self.count += 1
        return len(self.latest)

    @kv.once(by="order")
    def order(self, order: str) -> str:
        return f"{self.add(order)} {order:1000}"

    def report(self) -> str:
        return f"{self.add('report'):<1000}"


def shop(key: str | None = None, **settings: Any) -> Any:
    """Without a key, the object is the target "it"."""
    return kv.durable(key=key, **settings)(type("Shop", (Shop,), {}))()


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """A state of a few keys is larger than one commit."""
    monkeypatch.setattr(staging, "KEYS_AT_ONCE", 3)
    monkeypatch.setattr(removal, "KEYS_AT_ONCE", 3)


def copy(source: str = "source", target: str = "it", before: Callable[[], object] = bool) -> None:
    with kv.connect() as store:
        wait = store._calls.wait
        # A new context, because `before` stands for another process, which is not inside the copy's transactions.
        with mock.patch.object(store._calls, "wait", lambda *args: (Context().run(before), wait(*args))[1]):
            kv.admin.copy_durable(store, source, target)


def at_each_request(action: Callable[[], object]) -> Iterator[Callable[[], None]]:
    """Yields a `before` that acts at the first request, then one for the second, until a copy has no such request."""

    def before() -> None:
        if next(requests) == position:
            action()

    for position in itertools.count():
        requests = itertools.count()
        yield before
        if next(requests) <= position:
            assert position > 10
            return


def orders(store: kv.Client, key: str = "it") -> list[Any] | None:
    """Also checks that the attributes belong together."""
    with contextlib.suppress(kv.errors.NotFound):
        state = kv.read_durable(store, key)
        assert state["count"] == len(state["orders"]) == len(state["latest"])
        return list(state["orders"])
    return None


def subtrees(store: kv.Client) -> int:
    return len({key.split("/")[3] for key in store.scan(TARGET.data)})


def test_a_running_actor_goes_back_with_its_aliases_and_its_calls(store: kv.Client) -> None:
    actor = shop()
    first = actor.order("a")
    call("b", actor.add, "b")
    copy("it", "saved")
    actor.order("c")
    copy("saved", "it")
    assert (actor.order("a"), call("b", actor.add, "b"), actor.order("c")[0]) == (first, 2, "3")
    assert (orders(store), orders(store, "saved"), subtrees(store)) == (["a", "b", "c"], ["a", "b"], 2)


def test_a_state_above_the_size_of_a_commit_comes_from_another_store(store: kv.Client) -> None:
    blobs = [bytes([number]) * 2**20 for number in range(9)]
    with memory_store("before") as before:
        shop("it", store="before").add(blobs)
        kv.admin.copy_durable(store, "it", "it", from_store=before)
    assert vars(shop())["orders"] == [blobs]


def test_stored_results_keep_their_expiry() -> None:
    with memory_store("timed", clock=(clock := ManualClock())) as store:
        source = shop("source", store="timed", keep_after_start_s=100)
        report, order = call("a", source.report), source.order("b")
        clock.advance(70)
        kv.admin.copy_durable(store, "source", "it")
        clock.advance(20)
        assert call("a", shop(store="timed").report) == report
        clock.advance(20)
        target = shop(store="timed")
        with pytest.raises(kv.Interrupted):
            call("a", target.report)
        assert target.order("b") == order


@pytest.mark.long
@pytest.mark.usefixtures("small_steps", "leases")
@pytest.mark.parametrize("old", [None, ["old"]])
def test_a_crash_before_any_request_leaves_all_or_nothing(old: Any, store: kv.Client) -> None:
    call("a", shop("source").add, "new")
    outcomes = []
    for before in at_each_request(lambda: die(bool)):
        kv.delete_durable(store, "it")
        if old:
            call("a", (running := shop()).add, "old")
        with contextlib.suppress(Exited):
            copy(before=before)
        outcomes.append(found := orders(store))
        if old:
            assert (call("a", running.add, "twice"), call("b", running.add, "b")) == (1, 2)
            assert orders(store) == [*(found or ()), "b"]
        copy()
        assert (orders(store), subtrees(store)) == (["new"], 2)
    assert [each for each, _ in itertools.groupby(outcomes)] == [old, ["new"]]


@pytest.mark.usefixtures("small_steps")
def test_busy_actors_neither_delay_nor_tear_a_copy(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copying, "KEYS_AT_ONCE", 3)  # the scans have several pages
    source, target, numbers = shop("source"), shop(), itertools.count()
    copy(before=lambda: (call(str(number := next(numbers)), source.add, number), target.add("target")))
    copied = [each for each in orders(store) or () if each != "target"]
    assert copied == list(range(len(copied))) == (orders(store) or [])[: len(copied)] != []
    assert call(str(copied[-1]), target.add, "repeat") == len(copied)
    assert call(str(len(copied)), target.add, "new") == len(orders(store) or ())


@pytest.mark.slow
@pytest.mark.usefixtures("small_steps", "leases")
@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("rival", ["start", "deletion", "copy"])
def test_a_rival_before_any_request_leaves_one_whole_state(rival: str, exists: bool, store: kv.Client) -> None:
    call("a", shop("source").add, "new")
    call("a", shop("other").add, "other")
    action, later = {
        "start": (shop, ["new"]),
        "deletion": (lambda: kv.delete_durable(store, "it"), None),
        "copy": (lambda: copy("other"), ["other"]),
    }[rival]
    for before in at_each_request(action):
        kv.delete_durable(store, "it")
        if exists:
            shop().add("old")
        copy(before=before)
        assert (found := orders(store)) in (["new"], later)
        assert subtrees(store) == (2 if found else 0)


@pytest.mark.long
@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("rival", ["start", "first start", "deletion"])
@pytest.mark.parametrize("dies", [False, True])
def test_a_copy_within_a_rival_loses_no_key(
    rival: str, dies: bool, rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`dies`: the copier dies before it writes the first key of the state, but after its removal of unused keys."""

    def copy_or_die() -> None:
        with contextlib.suppress(Exited):
            copy()

    if dies:
        monkeypatch.setattr(copying._Copy, "complete", mock.Mock(side_effect=Exited))
    monkeypatch.setattr(staging, "COMMIT_KEYS_MAX", 4)  # the first start is staged
    shop("source").add("new")
    for position in itertools.count():
        kv.delete_durable(store, "it")
        if rival != "first start":
            shop().add("old")
        faults = rig.reads if rival == "deletion" else rig.writes
        faults.extend([*[passes] * position, after(copy_or_die)])
        kv.delete_durable(store, "it") if rival == "deletion" else shop()
        if faults:
            return faults.clear()
        untouched = {"start": ["old"], "first start": [], "deletion": None}[rival]
        is_deleted = rival == "deletion" and position < 3  # three scans precede a deletion's first commit
        assert orders(store) == (untouched if dies or is_deleted else ["new"])


@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("rival", ["start", "deletion"])
def test_a_rival_that_began_first_and_removes_one_page_of_the_copy_ends_it(
    rival: str, rig: DurableRig, store: kv.Client
) -> None:
    def begin_a_copy() -> None:
        copies.append(copying._Copy(store, "it", manifest))
        copies[0].begin()
        copies[0].commit({TARGET.prefix("0" * 12) + name: b"" for name in "abcdefgh"})

    def complete_it() -> None:
        with pytest.raises(kv.errors.VersionMismatch):
            copies.pop().complete(stored, {})

    shop("source"), shop()
    copies, (manifest, stored, _) = list[Any](), inspection.read_state(store, "source", with_records=True)
    if rival == "start":
        rig.writes.extend([lambda send: (send(), begin_a_copy())[0], passes, after(complete_it)])
        shop()
    else:
        rig.reads.extend([*[passes] * 4, after(begin_a_copy), after(complete_it)])  # at the second scan of the data
        kv.delete_durable(store, "it")
    assert [*copies, *rig.reads, *rig.writes] == []


@pytest.mark.usefixtures("small_steps")
def test_a_first_start_cannot_commit_the_staged_keys_that_a_copy_has_removed(
    rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop("source")
    manifest = inspection.read_state(store, "source").manifest
    monkeypatch.setattr(staging, "COMMIT_KEYS_MAX", 4)
    rig.writes.extend([passes, passes, after(lambda: copying._Copy(store, "it", manifest).begin()), die])
    with pytest.raises(Exited):
        shop()
    assert TARGET.manifest not in store


def test_an_actor_does_not_take_the_copy_for_its_unanswered_commit(rig: DurableRig, store: kv.Client) -> None:
    shop("source").add("new")
    target = shop()
    # The test's clock stands still, so the head's time does not tell the two apart.
    rig.writes.append(lambda send: answer_lost(lambda: (send(), copy())))
    call("a", target.add, "a")
    assert (call("b", target.add, "b"), orders(store)) == (3, ["new", "a", "b"])


def test_a_source_in_the_middle_of_a_staged_change_is_copied_with_it(
    rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = shop("source")
    monkeypatch.setattr(staging, "COMMIT_KEYS_MAX", 1)
    rig.writes.extend([passes, after(copy)])
    call("a", source.add, "a")
    assert (call("a", shop().add, "twice"), orders(store)) == (1, ["a"])


def test_the_target_keeps_its_replaced_actors_and_its_job(rig: DurableRig) -> None:
    for rig.actor in (3, 4):
        shop("source")
    rig.job = 2
    for rig.actor in (1, 2):
        shop()
    copy()
    rig.actor = 1
    with pytest.raises(kv.errors.ActorReplaced):
        shop().add("restarted")
    rig.actor = 3
    assert shop().add("new") == 1


def test_a_lower_version_waits_for_the_end_of_the_actor_and_a_higher_one_ends_it(
    rig: DurableRig, store: kv.Client
) -> None:
    shop().add("a")
    copy("it", "saved")
    rig.actor = 2
    shop(version=2).add("b")
    copy("it", "migrated")
    rig.actor = 3
    with pytest.raises(kv.errors.DurableActorError, match=r"kv\.admin\.copy_durable"):
        shop()
    with mock.patch.object(ray_process, "is_running", lambda actor: int(actor, 16) == 2):
        with pytest.raises(kv.errors.DurableActorError, match="would migrate it to version 2 again"):
            copy("saved")
        assert orders(store) == ["a", "b"]
    copy("saved")
    rig.actor = 4
    older = shop()
    assert (older.add("c"), orders(store)) == (2, ["a", "c"])
    copy("migrated")
    with durable_errors.CLASS_OUTDATED.raises():
        older.add("d")
    assert rig.processes[-1].has_ended


@pytest.mark.usefixtures("small_steps", "leases")
def test_a_full_store_rejects_the_copy_and_keeps_none_of_it(store: kv.Client) -> None:
    call("a", shop("source").add, bytes(range(256)) * 100)
    shop().add("old")
    keys = list(store.scan())
    store.set_quota(store.quota().state_bytes + 20_000)
    with pytest.raises(kv.StoreFull):
        copy()
    assert (list(store.scan()), orders(store)) == (keys, ["old"])


def test_a_target_that_keeps_restarting_fails_the_copy(store: kv.Client) -> None:
    shop("source").add("new")
    with pytest.raises(kv.errors.Conflict, match="keeps restarting"):
        copy(before=shop)
    assert orders(store) == []
    copy()
    assert orders(store) == ["new"]


@pytest.mark.parametrize("rival", ["deletion", "copy"])
def test_a_source_that_goes_away_takes_no_result_out_of_the_copy(
    rival: str, store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The copier asks for the results' expiries after it has read the state, and would take them all for expired."""

    def begin_after_the_rival(self: copying._Copy) -> None:
        monkeypatch.setattr(copying._Copy, "begin", begin)
        kv.delete_durable(store, "source") if rival == "deletion" else copy("it", "source")
        self.begin()

    shop("source").order("new")
    shop().add("old")
    keys, begin = list(store.scan(TARGET.data)), copying._Copy.begin
    monkeypatch.setattr(copying._Copy, "begin", begin_after_the_rival)
    with pytest.raises(kv.errors.NotFound, match="deleted or replaced"):
        copy()
    assert (list(store.scan(TARGET.data)), orders(store)) == (keys, ["old"])


def test_a_source_must_be_another_whole_state(store: kv.Client) -> None:
    shop()
    with error_cases.UNKNOWN_ACTOR.raises():
        copy("missing")
    with pytest.raises(kv.InvalidArgument, match="cannot replace itself"):
        copy("it")
    copy("it", UNNAMED + "dead")  # like a state whose clean-up has begun, it has no head
    with pytest.raises(kv.errors.NotFound, match="deleted or replaced"):
        copy(UNNAMED + "dead")


@pytest.mark.parametrize("read", [kv.read_durable, lambda store, key: kv.admin.copy_durable(store, key, "copy")])
def test_a_read_of_a_durable_actor_raises_at_the_clients_timeout(read: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A watch would wait for a minute in this outage."""
    monkeypatch.setattr(inspection, "read_manifest", lambda *_: Mock(attributes_subtree="0" * 12))
    silent = WatchedServers()
    silent.silence(0, 1, 2)
    with (
        kv.Client("test", timeout_s=0.5, make_client=lambda: GroupClient("test", silent)) as client,
        pytest.raises(kv.Timeout, match=r"did not answer a read within 0\.5 s"),
    ):
        read(client, "actor")
