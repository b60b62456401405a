"""A durable object belongs to one test's store, and never reaches that of the next test."""

from __future__ import annotations

import contextlib
import threading
from typing import Any

import pytest

from raft_actors import UnknownStore, kv
from raft_actors.kv import discovery
from raft_actors.kv.testing import memory_store
from tests.support.kv.waiters import until


@pytest.mark.parametrize("write_behind_s", [None, 3600])
def test_a_durable_object_ends_with_its_store(write_behind_s: float | None) -> None:
    @kv.durable(write_behind_s=write_behind_s)
    class Tickets:
        issued = 0

        def take(self) -> None:
            self.issued += 1

    threads = set(threading.enumerate())
    with memory_store():
        (tickets := Tickets()).take()
    until(lambda: set(threading.enumerate()) <= threads)
    with memory_store() as store:
        with pytest.raises(UnknownStore, match="create the object, again"):
            tickets.take()
        assert (tickets.issued, kv.list_durable(store), Tickets().issued) == (1, [], 0)


def test_what_connects_while_its_store_ends_never_reaches_the_next_store(monkeypatch: pytest.MonkeyPatch) -> None:
    @kv.durable
    class Tickets:
        def take(self) -> None:
            self.issued = 1

    def connect_after_the_end(*args: Any, **options: Any) -> kv.Client:
        first.close()
        return kv.Client(*args, **options)

    with monkeypatch.context() as patch, contextlib.ExitStack() as first:
        patch.setattr(discovery, "Client", connect_after_the_end)
        first.enter_context(memory_store())
        with pytest.raises(UnknownStore, match="has ended"):
            kv.connect()
        first.enter_context(memory_store())
        tickets = Tickets()
    with memory_store() as store:
        with pytest.raises(UnknownStore, match="has ended"):
            tickets.take()
        assert kv.list_durable(store) == []


def test_a_kept_client_deletes_no_state_in_the_next_store() -> None:
    with memory_store():
        kept = kv.connect()
        kept.put("a", 1)
    with memory_store(), pytest.raises(UnknownStore, match="clear that cache"):
        kv.delete_durable(kept, "a")
