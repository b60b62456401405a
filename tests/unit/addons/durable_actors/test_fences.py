"""The block of a store's lock fences the user's own writes, and never those of durable actors."""

from __future__ import annotations

from contextlib import suppress

from raft_actors import kv


@kv.durable
class Tickets:
    def __init__(self, name: str = "") -> None:
        self.issued = 0

    def take(self) -> int:
        self.issued += 1
        return self.issued

    def take_and_announce(self) -> None:
        self.issued += 1
        kv.enqueue(self, "announced", self.issued)


def test_a_lost_lock_rejects_no_start_commit_or_deletion(kv_store: kv.Client) -> None:
    has_finished = False
    with suppress(kv.LeaseEnded), kv_store.lock("x") as held:
        kv_store.end_lease(held.id)
        tickets = Tickets()
        tickets.take()
        tickets.take_and_announce()
        assert kv_store.queue("announced").get_nowait(fence=None) == 2
        [saved] = kv.list_durable(kv_store)
        kv.admin.copy_durable(kv_store, saved.key, "copy")
        kv.delete_durable(kv_store, "copy")
        assert kv.entities(Tickets, "tickets")["a"].take.remote().result() == 1
        has_finished = True
    assert has_finished
