"""`flush`, and what callers see when their store is *superseded*: another cluster has taken over its archive.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py).
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from raft_actors import kv
from raft_actors.core.types import MemberId
from raft_actors.kv.protocol.watch import encode_answer
from raft_actors.protocol.client_messages import ANSWER, QUERY_ANSWER
from raft_actors.protocol.rejections import Superseded
from tests.support.kv.apis import Api
from tests.support.kv.clocks import Clocks
from tests.support.kv.waiters import LONG_S, enter, until
from tests.support.kv.watched import WatchedServers

SUPERSEDED = Superseded(why="owner 8 has the path")
REJECTIONS = {
    "submit": ANSWER.encode(SUPERSEDED),
    "query": QUERY_ANSWER.encode(SUPERSEDED),
    "watch": encode_answer(SUPERSEDED),
}


class SupersedableServers(WatchedServers):
    is_superseded = False

    def supersede(self) -> None:
        with self.lock:
            self.is_superseded = True
            for watchers in self.watchers.values():
                watchers.end_all(SUPERSEDED)

    def begin(
        self, member_id: MemberId, method: str, data: bytes, done: Callable[[bytes | None], None], operations: int = 0
    ) -> bool:
        with self.lock:
            if not self.is_superseded:
                return super().begin(member_id, method, data, done, operations)
        done(REJECTIONS[method])
        return True


@pytest.fixture
def servers() -> SupersedableServers:
    return SupersedableServers()


def test_a_flush_returns_nothing_also_in_a_transaction(api: Api, store: kv.Client) -> None:
    assert api.run(api.store.flush) is None
    assert store.submit_flush().result(LONG_S) is None
    with store.transaction():
        store.flush()


WAITS: dict[str, Callable[[kv.Client], object]] = {
    "watch": lambda store: next(iter(store.watch("a/"))),
    "wait_for": lambda store: store.wait_for("a", timeout_s=3600),
    "lock": lambda store: store.lock("held").acquire(timeout_s=3600),
    "barrier": lambda store: store.barrier("b", parties=2).wait(timeout_s=3600),
    "queue": lambda store: store.queue("jobs").claim(timeout_s=3600),
    "observe": lambda store: list(store.election("e").observe()),
}


@pytest.mark.timeout(30)
@pytest.mark.parametrize("wait", WAITS.values(), ids=WAITS)
def test_a_waiting_call_raises_superseded_and_names_the_new_owner(
    wait: Callable[[kv.Client], object], store: kv.Client, servers: SupersedableServers
) -> None:
    enter(store, "held")
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(wait, store)
        try:
            until(lambda: waiting.done() or any(map(len, servers.watchers.values())))
            servers.supersede()
            with pytest.raises(kv.errors.Superseded, match="owner 8"):
                waiting.result(LONG_S)
        finally:
            store.close()


def test_a_holder_loses_its_lock_with_the_next_renewal(
    store: kv.Client, servers: SupersedableServers, clocks: Clocks
) -> None:
    held = store.lock("x", ttl_s=600).acquire()
    servers.supersede()
    clocks.pass_time(5)
    until(lambda: not held.alive)
