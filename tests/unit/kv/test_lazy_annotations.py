"""A user's annotation may name what is not defined yet, or only for type checkers.

Each program is compiled from text, because this file's own `from __future__ import annotations` would hide the fault.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.process.class_pickle import pickled_class
from raft_actors.kv.pickling import classes

ACCOUNT = """
@kv.durable
class Account:
    def __init__(self, name: Undefined = "ann"):
        self.paid = []

    @kv.once(by="order")
    def pay(self, order: str, other: Account | Undefined = None):
        self.paid.append(order)
        return self.paid

    def remind(self):
        kv.send(self.pay, "reminder", delay_s=60)

    def keep(self, value: Undefined):
        self.kept = value
"""
PRICE = """
import dataclasses

@dataclasses.dataclass
class Price:
    amount: Undefined

    def apply(self, index: Undefined, command): ...
"""
NODE = """
import dataclasses, threading

UNRELATED = threading.Lock()

@dataclasses.dataclass
class Node:
    next: Node | None = None
    children: list[Node] = ()
"""
ADVICE = "define Undefined, which an annotation names, at run time too, or begin that annotation's file with `from __f"


def defined(source: str, name: str) -> Any:
    exec(compile(source, "script.py", "exec", dont_inherit=True), scope := {"__name__": "__main__", "kv": kv})
    return scope[name]


@pytest.fixture
def store() -> Iterator[kv.Client]:
    with kv.testing.memory_store() as store:
        yield store


def test_a_durable_object_runs_once_calls_and_sends_messages(store: kv.Client) -> None:
    account = defined(ACCOUNT, "Account")()
    assert account.pay("a") == account.pay("a") == ["a"]
    account.remind()


def test_an_entity_is_deployed_and_called(store: kv.Client) -> None:
    accounts = kv.entities(defined(ACCOUNT, "Account"), "bank")
    assert accounts.map("pay", ["ann"], ["a"]) == [["a"]]


def test_each_pickle_that_fails_names_the_annotation_and_a_cure_that_works(store: kv.Client) -> None:
    price, account = defined(PRICE, "Price"), defined(ACCOUNT, "Account")()
    calls = [
        lambda: store.put("price", price(1)),
        lambda: account.keep(price(1)),
        lambda: pickled_class(price),
        lambda: kv.testing.assert_deterministic(price, [b"a"]),
    ]
    for call in calls:
        with pytest.raises(kv.errors.RaftActorsError, match=ADVICE):
            call()
    for cure in ("from __future__ import annotations", "Undefined = int"):
        price = defined(cure + PRICE, "Price")
        store.put("price", price(1))
        assert store.get("price") == price(1)


def test_a_dataclass_that_names_itself_is_stored_without_the_globals(store: kv.Client, monkeypatch) -> None:
    node = defined(NODE, "Node")
    defined(ACCOUNT, "Account")().keep(node(node()))
    store.put("node", node(node()))
    assert store.get("node") == node(node())
    for name in ("_with_tracker_id", "_search"):  # as in a reader without the class
        monkeypatch.setattr(classes, name, lambda _: None)
    loaded = store.get("node")
    assert type(loaded) is not node
    assert dataclasses.asdict(loaded) == dataclasses.asdict(node(node()))


def test_a_class_that_ray_would_send_with_the_globals_gets_a_cure_that_works() -> None:
    with pytest.raises(kv.errors.RaftActorsError, match=r"the annotation Node.*from __future__ import annotations"):
        pickled_class(defined(NODE, "Node"))
    assert pickled_class(defined("from __future__ import annotations" + NODE, "Node"))
