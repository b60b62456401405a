"""The id of a `kv.once` call outlasts its record by a day, also in a full store."""

from __future__ import annotations

import contextlib
import threading
from types import SimpleNamespace
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.commit import once_hashes, remembered_calls, staging
from raft_actors.addons.durable_actors.commit.once_hashes import ONCE_TTL_S, OPEN_S, OnceHashes
from raft_actors.addons.durable_actors.layout import DATA
from raft_actors.addons.durable_actors.store import unreserved
from raft_actors.kv.testing import ManualClock
from tests.support.addons.durable import (
    DurableRig,
    Exited,
    Fault,
    after,
    answer_lost,
    call,
    die,
    down,
    full,
    passes,
    request_lost,
)
from tests.support.kv.waiters import LONG_S, until


class Till:
    def __init__(self, _: str = "") -> None:
        self.total = 1000  # no later total takes more bytes

    @kv.once(by="payment")
    def pay(self, payment: int) -> int:
        self.total += 1
        return self.total - 1000

    def pay_all(self, payments: range) -> None:
        for payment in payments:
            self.pay(payment)

    def pay_later(self, payment: int) -> None:
        kv.send(self.pay, payment)

    def count(self) -> int:
        return self.total - 1000


def till(**options: Any) -> Any:
    return kv.durable(**{"keep_calls": 2, "keep_after_start_s": 0, **options})(type("Till", (Till,), {}))


def pages(store: kv.Client) -> list[str]:
    return [key for key in store.scan(DATA) if "/once/" in key]


def assert_not_repeated(actor: Any, payments: range) -> None:
    count = actor.count()
    for payment in payments:
        with pytest.raises(kv.Interrupted, match="has taken effect"):
            actor.pay(payment)
    assert actor.count() == count


@pytest.mark.parametrize("options", [{}, {"write_behind_s": 1, "keep_calls": 1}], ids=["plain", "write-behind"])
def test_an_id_beyond_keep_calls_raises_also_after_a_restart(options: dict[str, Any], store: kv.Client) -> None:
    actor = till(**options)()
    for payment in range(150):
        actor.pay(payment)
    assert len(pages(store)) == 2
    for each in lambda: actor, till(**options):
        assert_not_repeated(actor := each(), range(130))
        assert actor.pay(149) == 150


@pytest.mark.usefixtures("rig")
def test_a_nested_call_is_not_repeated_either() -> None:
    actor = till()()
    for first in 0, 300, 600:
        actor.pay_all(range(first, first + 300))
    actor.pay(900)
    with pytest.raises(kv.Interrupted):
        actor.pay_all(range(300))
    assert actor.count() == 901


@pytest.mark.parametrize("is_staged", [False, True])
@pytest.mark.parametrize("fault", [answer_lost, request_lost, die, down, full])
def test_a_fault_in_the_commit_that_removes_a_record_loses_no_id(
    fault: Fault, is_staged: bool, rig: DurableRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_staged:
        monkeypatch.setattr(staging, "COMMIT_KEYS_MAX", 0)
    for step in range(1 + 2 * is_staged):
        actor = till(key=f"{step}")()
        actor.pay_all(range(3))
        for payment in range(3, 8):
            actor.pay(payment)
        rig.writes.extend([*[passes] * step, fault])
        try:
            actor.pay(8)
        except Exited, kv.NoQuorum, kv.Timeout:
            actor = till(key=f"{step}")()
            assert actor.pay(8) == 9
        rig.writes.clear()
        actor = till(key=f"{step}")()
        actor.pay(9)
        assert_not_repeated(actor, range(6))
        assert actor.count() == 10


def test_a_full_store_keeps_every_once_id(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remembered_calls, "FALLBACK_HASHES_MAX", 4)
    actor = till(keep_large_calls=1)()
    store.put("ballast", bytes(10_000))
    store.set_quota(store.quota().state_bytes - 5000)
    for payment in range(150):
        actor.pay(payment)
        call(f"task {payment}", actor.pay_all, range(1000 + payment, 1001 + payment))
    assert_not_repeated(actor := till()(), range(148))
    assert actor.count() == 300


def test_a_call_whose_id_does_not_fit_into_the_overdraft_has_no_effect(rig: DurableRig) -> None:
    actor = till()()
    rig.writes.extend([full, full])
    with pytest.raises(kv.StoreFull):
        actor.pay(1)
    assert (actor.count(), actor.pay(1), actor.pay(1)) == (0, 1, 1)


def test_the_hashes_of_an_idle_entity_and_of_its_copy_expire_but_not_the_last_ids(
    kv_store: kv.Client, kv_clock: ManualClock
) -> None:
    tills = kv.entities(till(), "tills", hosts=1)
    for payment in range(5):
        tills["ann"].pay.remote(payment).result(LONG_S)
    kv.admin.copy_durable(kv_store, ".entities/tills/ann", ".entities/tills/bob")
    tills.stop()
    kv_clock.advance(ONCE_TTL_S - 60)
    tills = kv.entities(till(), "tills", hosts=1)
    assert [*map(type, tills.map("pay", ["ann", "bob"], [0, 0], return_exceptions=True))] == [kv.Interrupted] * 2
    tills.stop()
    kv_clock.advance(120)
    assert pages(kv_store) == []
    assert kv.entities(till(), "tills", hosts=1).map("pay", ["ann"] * 2, [4, 0]) == [5, 6]


@pytest.mark.parametrize("migrate", [None, lambda old, _: old])
def test_the_hashes_outlast_a_deployment_but_not_a_deletion(migrate: Any, kv_store: kv.Client) -> None:
    tills = kv.entities(till(), "tills", hosts=1)
    for payment in range(5):
        tills["ann"].pay.remote(payment).result(LONG_S)
    kv.entities(till(version=2, migrate=migrate), "tills", replace=True)
    with pytest.raises(kv.Interrupted):
        tills["ann"].pay.remote(0).result(LONG_S)
    tills.delete("ann")
    assert (pages(kv_store), tills["ann"].pay.remote(0).result(LONG_S)) == ([], 1)


@pytest.mark.parametrize("is_deletion", [False, True], ids=["a deployment", "a deletion"])
def test_a_commit_of_hashes_that_is_overtaken_loses_and_leaks_none(
    is_deletion: bool, rig: DurableRig, store: kv.Client
) -> None:
    actor = till()()
    for payment in range(5):
        actor.pay(payment)
    rig.writes.append(after(lambda: kv.delete_durable(store, "it") if is_deletion else till(version=2)()))
    with contextlib.suppress(Exited, kv.errors.DurableActorError):
        actor.pay(5)
    actor = till(version=2)()
    if is_deletion:
        assert (pages(store), actor.pay(5), actor.count()) == ([], 1, 1)
    else:
        assert actor.pay(5) == 6
        assert_not_repeated(actor, range(3))


def test_a_message_that_repeats_an_old_id_is_not_retried_until_the_id_expires(kv_store: kv.Client) -> None:
    ann = kv.entities(till(), "tills", hosts=1)["ann"]
    for payment in range(5):
        ann.pay.remote(payment).result(LONG_S)
    ann.pay_later.remote(0).result(LONG_S)
    until(lambda: any(message.attempts for message in kv.admin.list_messages(kv_store)))
    assert [message.is_failed for message in kv.admin.list_messages(kv_store)] == [True]
    assert ann.count.remote().result(LONG_S) == 5


def test_memory_drops_each_page_a_day_after_it_was_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: now_s)
    monkeypatch.setattr(once_hashes, "time", clock)
    now_s = 0.0
    hashes = OnceHashes({})
    old, new = [f"old {number}" for number in range(100)], [f"new {number}" for number in range(9000)]
    for call_id in old:
        hashes.apply(hashes.prepare([call_id]))
    now_s = OPEN_S
    hashes.apply(hashes.prepare(new))
    now_s += ONCE_TTL_S
    hashes.apply({})
    now_s += 1
    assert all(call_id in hashes for call_id in old), "a lookup drops nothing"
    for _ in range(2):
        hashes.apply({})
    assert not any(call_id in hashes for call_id in old)
    assert all(call_id in hashes for call_id in new)


def test_a_damaged_page_is_reported(store: kv.Client) -> None:
    actor = till()()
    for payment in range(5):
        actor.pay(payment)
    unreserved(store).put(pages(store)[0], "text")
    with pytest.raises(kv.errors.ValueUnreadable, match="records"):
        till()().count()


def test_an_entity_that_is_deleted_during_a_call_leaves_no_hash(kv_store: kv.Client) -> None:
    def pay_and_wait(self: Till) -> None:
        self.pay(5)
        began.set()
        may_end.wait(LONG_S)

    began, may_end = threading.Event(), threading.Event()
    cls = kv.durable(keep_calls=2, keep_after_start_s=0)(type("Till", (Till,), {"pay_and_wait": pay_and_wait}))
    tills = kv.entities(cls, "tills", hosts=1)
    for payment in range(5):
        tills["ann"].pay.remote(payment).result(LONG_S)
    waiting = tills["ann"].pay_and_wait.remote()
    assert began.wait(LONG_S)
    assert pages(kv_store)
    tills.delete("ann")
    may_end.set()
    with pytest.raises(kv.Interrupted, match="was deleted"):
        waiting.result(LONG_S)
    assert (pages(kv_store), tills.map("pay", ["ann"] * 2, [0, 5])) == ([], [1, 2])
