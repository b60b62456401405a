"""One caller per process and group."""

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
from tests.support.client.world import FakeGroup, FakeServers

LONG_S = 30.0


def make() -> GroupClient:
    return GroupClient("test", FakeServers())


@pytest.fixture(autouse=True)
def nothing_left() -> Iterator[None]:
    yield
    shared_client.close_all()


class TestSharing:
    def test_clients_of_one_group_share_a_caller_and_those_of_others_do_not(self) -> None:
        first, second, other = SharedClient("a", make), SharedClient("a", make), SharedClient("b", make)
        assert first.get() is second.get()
        assert first.get() is not other.get()

    def test_the_last_to_close_ends_it(self) -> None:
        first, second = SharedClient("a", make), SharedClient("a", make)
        caller = first.get()
        second.get()
        first.close()
        first.close()
        assert not caller.closed
        second.close()
        assert caller.closed

    def test_a_group_that_is_over_ends_its_callers_and_the_next_of_its_name_has_new_ones(self) -> None:
        shared, labelled, other = SharedClient("a", make), SharedClient("a", make, "c1"), SharedClient("b", make)
        before = [each.get() for each in (shared, labelled, other)]
        shared_client.end_clients("a")
        assert [caller.closed for caller in before] == [True, True, False]
        assert shared.get() is not before[0]
        assert not shared.get().closed

    def test_threads_that_come_at_once_are_one_client(self) -> None:
        """Else its end would not end the caller."""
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
            (caller,) = set(pool.map(first_use, range(threads)))
        shared.close()
        assert caller.closed

    def test_a_closed_one_gives_no_caller(self) -> None:
        shared = SharedClient("a", make)
        shared.close()
        with pytest.raises(ClientClosed):
            shared.get()

    def test_a_caller_that_failed_is_replaced(self) -> None:
        shared = SharedClient("a", make)
        failed = shared.get()
        failed.close()
        assert shared.get() is not failed

    def test_at_exit_all_end(self) -> None:
        caller = SharedClient("a", make).get()
        shared_client.close_all()
        assert caller.closed


class TestFork:
    @pytest.mark.slow
    def test_a_child_has_a_caller_and_a_session_of_its_own(self) -> None:
        class Watched(FakeGroup):
            client_ids: set[bytes]

            def submit(self, member_id: int, data: bytes) -> bytes:
                self.client_ids.add(decode_submit(data)[0].key[0])
                return super().submit(member_id, data)

        group = Watched()
        group.client_ids = set()
        shared = SharedClient("a", lambda: GroupClient("a", FakeServers(group)))
        parent = shared.get()
        parent.submit(b"x", LONG_S).result(LONG_S)
        reader, writer = os.pipe()
        child = os.fork()
        if child == 0:
            status = 1
            try:
                group.client_ids.clear()
                mine = shared.get()
                mine.submit(b"x", LONG_S).result(LONG_S)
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
        assert parent.submit(b"x", LONG_S).result(LONG_S) == b"2"
