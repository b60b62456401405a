"""A durable actor's method raises the unread failure of a submitted write before its ending is recorded.

Otherwise Ray's retry would get the recorded result, and nobody would hear of the lost write.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.client.submitted import finish_task
from raft_actors.kv.errors import TypeMismatch
from tests.support.addons.durable import DurableRig, call


@pytest.mark.parametrize("options", [{}, {"write_behind_s": 60}], ids=["plain", "write-behind"])
def test_a_retry_repeats_the_write(rig: DurableRig, options: dict[str, Any]) -> None:
    @kv.durable(**options)
    class Saver:
        def save(self) -> None:
            self.has_saved = True
            kv.connect().submit_append("results", [1])

    def attempt() -> None:
        call("same", saver.save)
        finish_task(is_method=True)  # as Ray's hook does

    store, saver = kv.connect(), Saver()
    rig.processes[-1].has_own_process = True
    store.put("results", "no list")
    with pytest.raises(TypeMismatch, match="a submitted write whose future nobody has read"):
        attempt()
    store.delete("results")
    attempt()
    assert store.get("results") == [1]


def test_a_retry_of_a_resumable_generator_does_not_hide_the_failure(rig: DurableRig) -> None:
    @kv.durable
    class Saver:
        @kv.resumable
        def save(self) -> Iterator[int]:
            self.has_saved = True
            yield 1
            kv.connect().submit_append("results", [1])

    def attempt() -> None:
        call("same", lambda: list(saver.save()))
        finish_task(is_method=True)

    store, saver = kv.connect(), Saver()
    rig.processes[-1].has_own_process = True
    store.put("results", "no list")
    with pytest.raises(TypeMismatch, match="a submitted write whose future nobody has read"):
        attempt()
    store.delete("results")
    with pytest.raises(kv.Interrupted):
        attempt()
