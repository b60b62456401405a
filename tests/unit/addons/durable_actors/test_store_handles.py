"""A state that moves to another store takes its handles along."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.process import advice
from raft_actors.addons.durable_actors.state.changes.diffs.census import take_census
from raft_actors.addons.durable_actors.state.changes.fingerprints import differ, fingerprint
from raft_actors.addons.durable_actors.state.objects import reductions
from raft_actors.addons.durable_actors.store import unreserved
from raft_actors.addons.durable_actors.store_handles import OwnStore
from raft_actors.kv.testing import ManualClock, memory_store
from tests.support.kv.waiters import LONG_S

Entities = kv.types.Entities

ANN = ".entities/bank/ann"
WARNING = "in the store 'staging' has a saved handle of another store, 'prod'"
HANDLES: dict[str, Callable[[kv.Client], object]] = {
    "client": lambda store: store,
    "async client": lambda store: store.aio,
    "method of a client": lambda store: store.put,
    "queue": lambda store: store.queue("q"),
    "async queue": lambda store: store.aio.queue("q"),
    "lock": lambda store: store.lock("l"),
    "semaphore": lambda store: store.semaphore("s", permits=2),
    "barrier": lambda store: store.barrier("b", parties=2),
    "election": lambda store: store.election("e"),
    "counter": lambda store: store.counter("c"),
    "rate limiter": lambda store: store.rate_limiter("r", per_s=1),
    "collection": lambda store: Entities(store.group, "bank"),
    "entity": lambda store: Entities(store.group, "bank")["bob"],
    "method of an entity": lambda store: Entities(store.group, "bank")["bob"].credit,
}
PLACES: dict[str, Callable[[Any], object]] = {
    "attribute": lambda it: it.handle,
    "table": lambda it: it.table["a"],
    "list": lambda it: it.items[0],
    "large list": lambda it: it.large[0],
    "closure": lambda it: it.closure(),
}
both_roots = pytest.mark.parametrize("kind", ["queue", "entity"])


@pytest.fixture(autouse=True)
def staging_clock() -> Iterator[ManualClock]:
    clock = ManualClock()
    with memory_store("prod", clock=ManualClock()), memory_store("staging", clock=clock):
        yield clock


def restore() -> kv.Client:
    staging = kv.connect("staging")
    unreserved(staging).put_many(dict(kv.connect("prod").scan_iter()))
    return staging


def store_of(handle: object) -> str:
    [name] = [name for name in ("prod", "staging") if name.encode() in pickle.dumps(handle)]
    return name


def get(answer: Any) -> Any:
    return answer.result(LONG_S)


def bank_in(store: str, **options: Any) -> Entities:
    @kv.durable(store=store, **options)
    class Account:
        def __init__(self, user: str) -> None:
            self.balance = 0
            self.bank = Entities(store, "bank")
            self.receipts = kv.connect(store).queue("receipts")

        def credit(self, amount: int) -> int:
            self.balance += amount
            return self.balance

        def pay(self, user: str) -> None:
            get(self.bank[user].credit.remote(10))
            self.receipts.put(user)

        @kv.once(by="kind")
        def keep(self, kind: str, of_store: str) -> object:
            def new() -> object:
                return HANDLES[kind](kv.connect(of_store))

            enclosed = new()
            self.handle = new()
            self.table = kv.Table({"a": new()})
            self.items = kv.List([new()])
            self.large = [new(), *(f"{number:100}" for number in range(2000))]
            self.closure = lambda: enclosed
            kv.send(self.receive, new(), delay_s=60)
            return new()

        def receive(self, handle: object) -> None:
            self.received = store_of(handle)

        def renew(self, of_store: str) -> None:
            self.bank = Entities(of_store, "bank")
            self.receipts = kv.connect(of_store).queue("receipts")

        def stores(self) -> dict[str, str]:
            return {place: store_of(find(self)) for place, find in PLACES.items()}

    return kv.entities(Account, "bank", hosts=1, replace=True)


def pay_bob(staging: Entities) -> dict[str, tuple[int, int]]:
    """Lets Ann pay in "staging". Returns Bob's balance and the number of receipts, by store."""
    get(staging["ann"].pay.remote("bob"))
    return {
        name: (get(Entities(name, "bank")["bob"].credit.remote(0)), kv.connect(name).queue("receipts").qsize())
        for name in ("prod", "staging")
    }


def call_as_release_2_1(method: str, *arguments: object, transient: tuple[str, ...] = ()) -> None:
    """That release has saved each handle by its own pickle."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(reductions, "_reduce_store_handle", lambda *_: NotImplemented)
        bank = bank_in("prod", transient=transient)
        get(getattr(bank["ann"], method).remote(*arguments))
        bank.stop()


def test_a_payment_in_a_restored_store_stays_there(caplog: pytest.LogCaptureFixture) -> None:
    get(bank_in("prod")["ann"].credit.remote(100))
    restore()
    assert pay_bob(bank_in("staging")) == {"prod": (0, 0), "staging": (10, 1)}
    assert caplog.messages == []


@pytest.mark.slow(except_cases=4)
@pytest.mark.parametrize("kind", HANDLES)
def test_each_kind_of_handle_moves_from_each_place(kind: str, staging_clock: ManualClock) -> None:
    get(bank_in("prod")["ann"].keep.remote(kind, "prod"))
    staging = kv.connect("staging")
    kv.admin.copy_durable(staging, ANN, ANN, from_store=kv.connect("prod"))
    bank = bank_in("staging")
    [message] = kv.admin.list_messages(staging, with_arguments=True)
    found = get(bank["ann"].stores.remote())
    found["recorded result"] = store_of(get(bank["ann"].keep.remote(kind, "prod")))
    found["listed message"] = store_of(message.arguments)
    found["read_durable"] = store_of(kv.read_durable(staging, ANN)["table"])
    staging_clock.advance(120)
    found["delivered message"] = kv.read_durable(staging, ANN)["received"]
    found["frame"] = store_of(bank.to_frame("table").table["ann"])
    assert found == dict.fromkeys(found, "staging")


@both_roots
def test_a_handle_of_another_store_keeps_that_store_in_silence(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    get(bank_in("staging")["ann"].keep.remote(kind, "prod"))
    assert get(bank_in("staging")["ann"].stores.remote()) == dict.fromkeys(PLACES, "prod")
    assert "another store" not in caplog.text


def test_a_plain_objects_client_moves_with_its_own_options() -> None:
    def create(store: str) -> Any:
        @kv.durable(store=store, key="it")
        class Holder:
            def keep(self, client: kv.Client) -> None:
                self.client = client

        return Holder()

    create("prod").keep(kv.connect("prod", timeout_s=7, label="mine"))
    restore()
    assert repr(create("staging").client) == "<kv.Client of store 'staging', timeout_s=7, label='mine'>"


@pytest.mark.parametrize("cure", ["transient", "migrate", "staging", "prod"])
def test_an_old_handle_of_another_store_warns_at_each_start_until_it_is_replaced(
    cure: str, caplog: pytest.LogCaptureFixture
) -> None:
    def warns_in_a_new_process() -> bool:
        advice.WARNED.clear()
        caplog.clear()
        get(bank_in("staging", **options)["ann"].credit.remote(1))
        return WARNING in caplog.text

    options: dict[str, Any] = {}
    call_as_release_2_1("credit", 100)
    restore()
    assert warns_in_a_new_process()
    assert warns_in_a_new_process()
    if cure == "transient":
        options = {"transient": ["bank", "receipts"]}
    elif cure == "migrate":
        options = {"version": 2, "migrate": lambda old, _: old | {"bank": kv.MISSING, "receipts": kv.MISSING}}
    else:
        get(Entities("staging", "bank")["ann"].renew.remote(cure))
    get(bank_in("staging", **options)["ann"].credit.remote(1))
    assert not warns_in_a_new_process()
    bank_in("prod")
    assert pay_bob(Entities("staging", "bank"))["prod"] == ((10, 1) if cure == "prod" else (0, 0))


@both_roots
def test_readers_warn_of_an_old_handle_too(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    call_as_release_2_1("keep", kind, "prod", transient=("bank", "receipts"))
    staging = restore()
    kv.read_durable(staging, ANN)
    kv.admin.list_messages(staging, with_arguments=True)
    assert f"Account {WARNING}" in caplog.text
    assert f"a message {WARNING}" in caplog.text


@both_roots
def test_an_old_handle_that_was_used_in_its_own_store_moves(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    call_as_release_2_1("keep", kind, "prod")
    get(bank_in("prod")["ann"].stores.remote())
    restore()
    assert get(bank_in("staging")["ann"].stores.remote()) == dict.fromkeys(PLACES, "staging")
    assert "another store" not in caplog.text


def test_a_list_of_entities_can_be_saved_as_diffs() -> None:
    assert take_census([[Entities("prod", "bank")["ann"]]]).object_count == 2


def test_a_fingerprint_leaves_out_only_the_own_stores_name() -> None:
    own_store = OwnStore(kv.connect("prod"), "It")
    bank = fingerprint(Entities("prod", "bank"), own_store)
    assert differ(bank, fingerprint(Entities("prod", "shop"), own_store))
    assert not differ(bank, fingerprint(Entities("prod", "bank"))), "as release 2.1 has stored it"
