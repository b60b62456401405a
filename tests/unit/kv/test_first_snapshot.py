"""A watch on a new store that rejects all calls until its first snapshot is in the archive. The servers are fakes."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raft_actors import kv
from raft_actors.core.types import MemberId
from raft_actors.kv.protocol.watch import encode_answer
from raft_actors.kv.recipes.subscription import Subscription
from raft_actors.protocol.rejections import AwaitingFirstSnapshot
from tests.support.kv.waiters import LONG_S, until
from tests.support.kv.watched import WatchedServers


class Pending(WatchedServers):
    is_pending = True

    def begin(
        self, member_id: MemberId, method: str, data: bytes, done: Callable[[bytes | None], None], operations: int = 0
    ) -> bool:
        if method != "watch" or not self.is_pending:
            return super().begin(member_id, method, data, done, operations)
        done(encode_answer(AwaitingFirstSnapshot(why="the bucket answers 403")))
        return True


@pytest.fixture
def servers() -> Pending:
    return Pending()


def test_a_watch_fails_with_the_cause_and_works_once_the_snapshot_is_archived(
    store: kv.Client, servers: Pending, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failure() -> str:
        with pytest.raises(kv.NoQuorum) as raised:
            next(store.watch("a", silence_s=0.001))
        return str(raised.value)

    monkeypatch.setitem(Subscription.__init__.__kwdefaults__, "poll_s", 0.01)
    store.put("a", 1)
    until(lambda: "(the bucket answers 403)" in failure())
    servers.is_pending = False
    with store.watch("a", silence_s=LONG_S) as changes:
        assert next(changes).value == 1
