"""A durable actor with a state, a change or a result above the store's size limits, and with a full store.

The tests run without Ray, and a second object of a class plays a restart. `call(id, method)` and `begin(id, method)`
make a call under a Ray task id. A fault in `rig.writes` strikes the next commit (tests/support/addons/durable.py).
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.commit import large_calls, remembered_calls, staging
from raft_actors.addons.durable_actors.layout import FALLBACK, MANIFESTS, ActorKeys
from raft_actors.addons.durable_actors.store import unreserved
from raft_actors.kv.server import keyspace
from tests.support.addons import diffs
from tests.support.addons.durable import DurableRig, Exited, Fault, after, answer_lost, call, die, down, live, passes

pytestmark = pytest.mark.usefixtures("rig")

MIB = 2**20


@kv.durable(key="it", keep_bytes=3 * MIB)
class Depot:
    def __init__(self) -> None:
        self.count = 0
        self.blobs = deque[Any]()
        self.entries = kv.Table[int, Any]()

    def do(self, body: Callable[[Depot], Any]) -> Any:
        return body(self)

    def fill(self, count: int, value: Any = 0, queue: str = "") -> int:
        self.entries.pop(0, None)
        self.entries.update(dict.fromkeys(range(1, count), value))
        self.count += 1
        if queue:
            kv.enqueue(self, queue, self.count)
        return self.count

    def answer(self, size_bytes: int) -> bytes:
        self.count += 1
        return bytes([self.count]) * size_bytes

    @kv.once(by="task")
    def publish(self, task: str) -> bytes:
        return self.answer(1000)

    def take(self) -> Any:
        return self.blobs.popleft()


def used_bytes(store: kv.Client) -> int:
    return sum(store.encode(value).size_bytes for value in store.scan(".durable/data/").values())


@pytest.mark.slow
def test_a_state_and_a_change_may_be_larger_than_a_commit_and_a_small_change_stays_small(
    rig: DurableRig, store: kv.Client
) -> None:
    blobs = [os.urandom(MIB) for _ in range(9)]
    Depot().do(lambda self: (self.blobs.extend(blobs), self.entries.update({0: b"".join(blobs[:2])})))
    depot = Depot()
    rig.sent.clear()
    depot.do(lambda self: (setattr(self, "count", "a new string"), self.blobs.append(b"small")))
    assert depot.take() == blobs[0]
    assert sum(len(request.data) for request in rig.sent) < 20_000
    assert kv.read_durable(store, "it")["blobs"] == deque([*blobs[1:], b"small"])
    assert Depot().do(lambda self: self.entries.pop(0) == b"".join(blobs[:2]) and self.blobs.clear()) is None
    assert used_bytes(store) < 10_000


@pytest.mark.slow
@pytest.mark.parametrize(
    ("item_count", "item_bytes", "entry_count", "entry_bytes"),
    [(9000, 1, 1500, 300), (15, MIB // 2, 5, 300_000)],
    ids=["keys", "bytes"],
)
def test_items_that_fit_into_a_commit_also_fit_beside_a_change(
    item_count: int, item_bytes: int, entry_count: int, entry_bytes: int, store: kv.Client
) -> None:
    entries = {number: os.urandom(entry_bytes) for number in range(entry_count)}

    def change_and_enqueue(self: Depot) -> None:
        self.entries.update(entries)
        for _ in range(item_count):
            kv.enqueue(self, "q", bytes(item_bytes))

    call("a", Depot().do, change_and_enqueue)
    assert summary(store) == (0, entries, item_count)
    assert not [key for key in store.scan(".durable/") if "/staged/" in key]


@pytest.mark.usefixtures("small_commits")
def test_more_items_than_a_commit_holds_leave_no_change_and_no_staged_key(store: kv.Client) -> None:
    def change_and_enqueue(self: Depot) -> None:
        self.fill(7)
        for _ in range(17):
            kv.enqueue(self, "q", bytes(MIB // 2))

    with pytest.raises(kv.errors.SizeLimitExceeded):
        call("a", Depot().do, change_and_enqueue)
    assert summary(store) == (0, {}, 0)
    assert not [key for key in store.scan(".durable/") if "/staged/" in key]


@pytest.fixture
def small_commits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(staging, "KEYS_AT_ONCE", 3)
    monkeypatch.setattr(staging, "COMMIT_KEYS_MAX", 4)


def summary(store: kv.Client) -> Any:
    state = kv.read_durable(store, "it")
    return state["count"], state["entries"], store.queue("q").qsize()


BEFORE, AFTER = (0, {0: 0, 1: 0}, 0), (1, dict.fromkeys(range(1, 7), 1), 1)


@pytest.mark.usefixtures("small_commits")
@pytest.mark.parametrize("writes", range(8))
def test_a_large_change_is_all_or_nothing_wherever_its_process_dies(
    writes: int, rig: DurableRig, store: kv.Client
) -> None:
    depot = Depot()
    depot.do(lambda self: self.entries.update(BEFORE[1]))
    rig.writes.extend([*[passes] * writes, die])
    with pytest.raises(Exited):
        call("a", depot.fill, 7, 1, "q")
    assert summary(store) == (BEFORE if writes < 3 else AFTER)
    successor = Depot()
    assert not [key for key in store.scan() if "/staged/" in key]
    assert (call("a", successor.fill, 7, 1, "q"), summary(store)) == (1, AFTER)


@pytest.mark.usefixtures("small_commits")
@pytest.mark.parametrize("fault", [down, answer_lost])
@pytest.mark.parametrize("writes", range(8))
def test_a_large_change_that_has_taken_effect_does_not_fail(
    writes: int, fault: Fault, rig: DurableRig, store: kv.Client
) -> None:
    depot = Depot()
    depot.do(lambda self: self.entries.update(BEFORE[1]))
    rig.writes.extend([*[passes] * writes, fault])
    if fault is down and writes < 3:
        with pytest.raises(kv.NoQuorum):
            depot.fill(7, 1, "q")
        assert summary(store) == BEFORE
    assert (call("a", depot.fill, 7, 1, "q") if fault is answer_lost or writes >= 3 else depot.fill(7, 1, "q")) == 1
    assert summary(store) == AFTER


@pytest.mark.usefixtures("small_commits")
def test_a_change_that_a_full_store_has_rejected_leaves_no_staged_key(rig: DurableRig, store: kv.Client) -> None:
    depot = Depot()
    rig.writes.extend([passes, after(lambda: store.set_quota(1))])
    with pytest.raises(kv.StoreFull):
        depot.fill(20)
    assert not [key for key in store.scan() if "/staged/" in key]


@pytest.mark.slow
def test_a_full_store_rejects_growth_but_lets_the_actor_restart_read_and_drain(store: kv.Client) -> None:
    Depot().do(lambda self: (self.blobs.extend(range(5)), self.fill(12_000, bytes(300))))  # too large for pages
    store.set_quota(1)
    depot = Depot()
    with pytest.raises(kv.StoreFull):
        call("grow", depot.do, lambda self: self.blobs.append("more"))
    assert [call(name, depot.take) for name in "abc"] == [0, 1, 2]
    call("clear", depot.do, lambda self: self.entries.clear())
    depot = Depot()
    with pytest.raises(kv.Interrupted, match="its result is not stored"):
        call("b", depot.take)
    assert (call("d", depot.take), kv.read_durable(store, "it")) == (
        3,
        {"count": 1, "blobs": deque([4]), "entries": {}},
    )


class TestTheOverdraft:
    @pytest.mark.parametrize("is_staged", [False, True])
    @pytest.mark.parametrize("make", [set, dict.fromkeys, list, deque])
    def test_a_large_container_drains_in_every_form(
        self, make: Any, store: kv.Client, monkeypatch: pytest.MonkeyPatch, *, is_staged: bool
    ) -> None:
        saved = diffs.lower_limits(monkeypatch, items_min=20, shifts_max=4)
        Depot().do(lambda self: setattr(self, "blobs", make(f"{number:500}" for number in range(24))))
        monkeypatch.setattr(staging, "COMMIT_KEYS_MAX", 1 if is_staged else 100)
        store.set_quota(1)
        depot, pop = Depot(), dict.popitem if make == dict.fromkeys else make.pop
        for number in range(16):
            call(str(number), depot.do, lambda self: pop(self.blobs))
        assert (len(kv.read_durable(store, "it")["blobs"]), saved["diff"] > 0, saved["compaction"] > 1) == (8, 1, 1)

    @pytest.mark.parametrize(
        "grow",
        [
            lambda self: setattr(self, "count", 2**20),
            lambda self: setattr(self, "new", None),
            lambda self: self.blobs.append(0),
            lambda self: self.entries.update({2: 0}),
            lambda self: self.entries.update({1: "longer"}),
            lambda self: kv.enqueue(self, "q", 0),
        ],
    )
    def test_growth_has_to_wait_for_a_higher_quota(self, grow: Any, store: kv.Client) -> None:
        (depot := Depot()).fill(2)
        store.set_quota(store.quota().state_bytes)
        with pytest.raises(kv.StoreFull, match="raise the quota"):
            call("a", depot.do, grow)
        store.set_quota(MIB)
        call("a", depot.do, grow)

    def test_an_item_may_move_into_a_queue(self, store: kv.Client) -> None:
        (depot := Depot()).fill(2, bytes(50))
        store.set_quota(1)
        call("a", depot.do, lambda self: kv.enqueue(self, "q", self.entries.pop(1)))
        assert summary(store) == (1, {}, 1)

    def test_a_stream_drains_a_full_store_and_does_not_run_twice(self, store: kv.Client) -> None:
        class Draining(Depot):
            def drain(self) -> Any:
                while self.blobs:
                    yield self.blobs.pop()

        Draining().do(lambda self: self.blobs.extend(range(3)))
        store.set_quota(1)
        assert call("a", lambda: list(Draining().drain())) == [2, 1, 0]
        with pytest.raises(kv.Interrupted):
            call("a", lambda: list(Draining().drain()))

    def test_more_calls_than_the_fallback_key_takes_get_records(
        self, store: kv.Client, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(remembered_calls, "FALLBACK_HASHES_MAX", 1)
        depot = Depot()
        store.set_quota(1)
        call("a", depot.answer, MIB)
        assert used_bytes(store) < 1000
        with pytest.raises(kv.Interrupted):
            call("a", Depot().answer, 1)

    def test_a_new_actor_takes_the_state_over_but_creates_none(self, rig: DurableRig, store: kv.Client) -> None:
        Depot().fill(1)
        store.set_quota(1)
        rig.actor += 1
        assert Depot().do(lambda self: self.count) == 1
        with pytest.raises(kv.StoreFull):
            kv.durable(key="new")(type("New", (Depot,), {}))().fill(1)

    def test_the_overdraft_ends(self, store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(keyspace, "OVERDRAFT_BYTES_MIN", 0)
        depot = Depot()
        store.set_quota(1)
        with pytest.raises(kv.StoreFull):
            call("a", depot.answer, 1)

    def test_beyond_it_an_actor_restarts_but_a_new_one_needs_a_higher_quota(
        self, rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(keyspace, "OVERDRAFT_BYTES_MIN", 0)
        Depot().fill(1)
        store.set_quota(1)
        assert Depot().do(lambda self: self.count) == 1
        rig.actor += 1
        with pytest.raises(kv.StoreFull, match="raise the quota"):
            (new := Depot()).do(lambda self: self.count)
        store.set_quota(MIB)
        assert new.do(lambda self: self.count) == 1


def test_a_small_state_takes_little_of_the_quota(store: kv.Client) -> None:
    call("a" * 48, Depot().answer, 1)
    assert store.quota().state_bytes < 2300


@pytest.mark.parametrize("ids", [[], ["a"]])
def test_a_start_reads_the_fallback_key_of_release_1_1_and_drops_the_padding(ids: list[str], store: kv.Client) -> None:
    Depot()
    manifest, hashes = store.get(MANIFESTS + "it"), b"".join(map(large_calls.hash_of, ids))
    fallback = ActorKeys("it").prefix(manifest["records_generation"]) + FALLBACK
    old_manifest = manifest | {"format": 3, "replaced": ("-" * 32,) * 32}
    unreserved(store).put_many({fallback: hashes.ljust(8192, b"\0"), MANIFESTS + "it": old_manifest})
    store.set_quota(1)
    for depot in (Depot() for _ in range(2)):
        assert (store.get(fallback, b""), store.get(MANIFESTS + "it")) == (hashes, manifest)
        for name in ids:
            with pytest.raises(kv.Interrupted):
                call(name, depot.answer, 1)


def test_the_fallback_key_forgets_its_oldest_ids(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remembered_calls, "FALLBACK_HASHES_MAX", 2)
    depot = Depot()
    store.set_quota(1)
    assert [call(name, depot.answer, 1)[0] for name in "abca"] == [1, 2, 3, 4]
    with pytest.raises(kv.Interrupted):
        call("c", Depot().answer, 1)


def test_results_are_bounded_by_bytes_and_a_call_whose_result_is_gone_does_not_run_again(store: kv.Client) -> None:
    depot = Depot()
    for name, size_bytes in (("a", MIB), ("small", 200), ("b", MIB), ("huge", 4 * MIB), ("c", 3 * MIB // 2)):
        assert len(call(name, depot.answer, size_bytes)) == size_bytes
    assert used_bytes(store) < 3 * MIB
    for actor in (lambda: depot, Depot):
        answer = actor().answer
        assert [call(name, answer, 0)[::MIB] for name in ("small", "b", "c")] == [b"\2", b"\3", b"\5\5"]
        for name in ("a", "huge"):
            with pytest.raises(kv.Interrupted, match="its result is not stored"):
                call(name, answer, 0)
    assert kv.read_durable(store, "it")["count"] == 5


@pytest.mark.parametrize("restarts", [False, True])
def test_calls_with_large_results_are_remembered_apart_from_the_others(
    store: kv.Client, monkeypatch: pytest.MonkeyPatch, *, restarts: bool
) -> None:
    @kv.durable(key="it", keep_calls=1, keep_after_start_s=0, keep_large_calls=4)
    class Forgetful(Depot):
        def stream(self) -> Any:
            yield self.answer(1)
            raise Exited

    monkeypatch.setattr(large_calls, "PAGE_CALLS", 2)
    depot = Forgetful()
    for name in "abc":
        call(name, depot.answer, 52_000)
    with pytest.raises(Exited):
        call("half a stream", lambda: list(depot.stream()))
    call("not measurable", depot.do, lambda self: (self.answer(1), (each for each in "")))
    call("a read", depot.do, lambda _: bytes(MIB))
    store.set_quota(1)
    call("while full", depot.answer, 52_000)
    store.set_quota(2**30)
    depot = Forgetful() if restarts else depot
    for name in ("small", "x", "y", "z"):
        call(name, depot.answer, 50_000)
    depot = Forgetful() if restarts else depot
    assert large_calls.hash_of("while full") in live(depot).committer._remembered._large_calls._hashes
    for name in ("c", "half a stream", "not measurable", "while full"):
        with pytest.raises(kv.Interrupted, match=r"reconstruction.*keep_bytes"):
            call(name, depot.answer, 1)
    assert [call(name, depot.answer, 1)[0] for name in ("a", "b", "a read", "small")] == [11, 12, 13, 14]
    assert sum("/r/large/" in key for key, _ in store.scan_iter(".durable/")) == 2
