"""`raft-kv load` never mixes two moments of a durable state."""

from __future__ import annotations

import io
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.layout import ActorKeys
from raft_actors.addons.durable_actors.store import unreserved
from raft_actors.kv.cli.options import Common
from raft_actors.kv.testing import memory_store
from tests.support.kv.dumps import Pipe, dump, run
from tests.support.kv.waiters import LONG_S

ANN = ".entities/shops/ann"


@kv.durable
class Shop:
    def __init__(self, owner: str) -> None:
        self.total = 0
        self.sales = kv.Table[str, int]()

    def sell(self, day: str) -> int:
        self.total += 10
        self.sales[day] = 10
        return self.total


@pytest.fixture(autouse=True)
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[kv.Client]:
    monkeypatch.setattr(Common, "connected", lambda _: nullcontext())
    with memory_store() as store, memory_store("new"):
        yield store


def sell(owner: str, day: str) -> Any:
    return kv.entities(Shop, "shops", hosts=1)[owner].sell.remote(day).result(LONG_S)


def test_a_dump_with_a_state_needs_allow_pickle() -> None:
    sell("ann", "monday")
    assert "only with --allow-pickle" in run("--name new load -", dump()).stderr
    assert kv.connect("new").count() == 0


def test_mondays_dump_is_rejected_on_tuesday_and_the_advice_brings_monday_back(store: kv.Client) -> None:
    sell("ann", "monday")
    store.put("!first", "monday")
    monday = dump()
    sell("ann", "tuesday")
    store.put("!first", "tuesday")
    rejected = run("load - --allow-pickle", monday)
    assert kv.read_durable(store, ANN) == {"total": 20, "sales": {"monday": 10, "tuesday": 10}}
    assert (rejected.exit_code, store.get("!first")) == (1, "tuesday")
    assert f"copy_durable(store, {ANN!r}, {ANN!r}, from_store=new_store)" in rejected.stderr
    assert run("--name new load - --allow-pickle", monday).exit_code == 0
    kv.admin.copy_durable(store, ANN, ANN, from_store=kv.connect("new"))
    assert kv.read_durable(store, ANN) == {"total": 10, "sales": {"monday": 10}}


@pytest.mark.parametrize("part", ["manifest", "head", "notes", "others_messages"])
def test_one_changed_or_added_key_of_a_state_rejects_the_load(part: str, store: kv.Client) -> None:
    sell("ann", "monday")
    unreserved(kv.connect("new")).put(getattr(ActorKeys(ANN), part), "other")
    assert "nothing was written" in run("--name new load - --allow-pickle", dump()).stderr
    assert kv.connect("new").count() == 1


@pytest.mark.parametrize("stream", [Pipe, io.BytesIO])
def test_a_load_that_has_stopped_at_any_line_can_be_repeated(stream: type[io.BytesIO], store: kv.Client) -> None:
    sell("ann", "monday")
    kv.types.Entities("default", "shops").stop()
    lines = dump().splitlines(keepends=True)
    for count in range(1, len(lines)):
        assert run("--name new load - --allow-pickle", "".join([*lines[:count], lines[-1]]), stream).exit_code == 0
    assert run("--name new load - --allow-pickle", "".join(lines), stream).exit_code == 0
    assert kv.connect("new").scan() == store.scan()


@pytest.mark.parametrize("day", ["monday", "monday" * 1000], ids=["small", "compressed"])
def test_a_dump_brings_back_an_entity_that_has_just_been_deleted(day: str) -> None:
    sell("ann", day)
    monday = dump()
    sell("ann", "tuesday")
    kv.types.Entities("default", "shops").delete("ann")
    assert run("load - --allow-pickle", monday).exit_code == 0
    assert sell("ann", "wednesday") == 20
    assert list(kv.read_durable(kv.connect(), ANN)["sales"]) == [day, "wednesday"]


def test_other_states_and_the_running_hosts_stay(store: kv.Client) -> None:
    sell("ann", "monday")
    monday = dump()
    kv.types.Entities("default", "shops").stop()
    store.delete_prefix(".durable/")
    sell("ann/2", "tuesday")
    plans = store.scan(".durable/collections/")
    assert run("load - --allow-pickle", monday).exit_code == 0
    assert store.scan(".durable/collections/") == plans
    assert (sell("ann", "friday"), sell("ann/2", "friday")) == (20, 20)
