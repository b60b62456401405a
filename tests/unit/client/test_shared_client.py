"""`SharedClient` lets all clients of a group in one process share one `GroupClient`, with its thread and session."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from raft_actors.client import shared_client
from raft_actors.client.sender import GroupClient
from raft_actors.client.shared_client import SharedClient
from raft_actors.errors import ClientClosed
from raft_actors.protocol.client_messages import decode_submit
from tests.support.client.interrupts import submit
from tests.support.client.world import FakeGroup, FakeServers

LONG_S = 30.0


def make() -> GroupClient:
    return GroupClient("test", FakeServers())


@pytest.fixture(autouse=True)
def close_clients_afterwards() -> Iterator[None]:
    yield
    shared_client.close_all()


class TestSharing:
    def test_only_clients_of_the_same_group_share_a_group_client(self) -> None:
        first, second, other = SharedClient("a", make), SharedClient("a", make), SharedClient("b", make)
        assert first.get() is second.get()
        assert first.get() is not other.get()

    def test_the_last_close_closes_the_group_client(self) -> None:
        first, second = SharedClient("a", make), SharedClient("a", make)
        group_client = first.get()
        second.get()
        first.close()
        first.close()
        assert not group_client.closed
        second.close()
        assert group_client.closed

    def test_end_clients_closes_a_groups_clients_and_later_use_makes_new_ones(self) -> None:
        shared, labelled, other = SharedClient("a", make), SharedClient("a", make, "c1"), SharedClient("b", make)
        before = [each.get() for each in (shared, labelled, other)]
        shared_client.end_clients("a")
        assert [group_client.closed for group_client in before] == [True, True, False]
        assert shared.get() is not before[0]
        assert not shared.get().closed

    def test_concurrent_first_uses_take_one_reference(self) -> None:
        """Otherwise `close` would leave the `GroupClient` open."""
        threads = 4
        begun = threading.Barrier(threads)

        def make_slowly() -> GroupClient:
            time.sleep(0.05)
            return make()

        shared = SharedClient("a", make_slowly)

        def first_use(_: int) -> GroupClient:
            begun.wait(LONG_S)
            return shared.get()

        with ThreadPoolExecutor(threads) as pool:
            (group_client,) = set(pool.map(first_use, range(threads)))
        shared.close()
        assert group_client.closed

    def test_get_after_close_raises(self) -> None:
        shared = SharedClient("a", make)
        shared.close()
        with pytest.raises(ClientClosed):
            shared.get()

    def test_a_failed_group_client_is_replaced(self) -> None:
        shared = SharedClient("a", make)
        failed = shared.get()
        failed.close()
        assert shared.get() is not failed

    def test_close_all_closes_the_group_clients(self) -> None:
        group_client = SharedClient("a", make).get()
        shared_client.close_all()
        assert group_client.closed


class TestFork:
    def test_a_child_has_its_own_group_client_and_session(self) -> None:
        class Watched(FakeGroup):
            client_ids: set[bytes]

            def submit(self, member_id: int, data: bytes) -> bytes:
                self.client_ids.add(decode_submit(data)[0].key[0])
                return super().submit(member_id, data)

        group = Watched()
        group.client_ids = set()
        shared = SharedClient("a", lambda: GroupClient("a", FakeServers(group)))
        parent = shared.get()
        submit(parent, b"x", LONG_S).result(LONG_S)
        reader, writer = os.pipe()
        child = os.fork()
        if child == 0:
            status = 1
            try:
                group.client_ids.clear()
                mine = shared.get()
                submit(mine, b"x", LONG_S).result(LONG_S)
                os.write(writer, b"".join(group.client_ids))
                status = 0 if mine is not parent else 2
            finally:
                os._exit(status)
        os.close(writer)
        ids = os.read(reader, 1_000)
        os.close(reader)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert len(ids) == 16
        assert {ids} != group.client_ids
        assert shared.get() is parent
        assert submit(parent, b"x", LONG_S).result(LONG_S) == b"2"
