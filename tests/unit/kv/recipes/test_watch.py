"""`store.watch` and `store.wait_for`. A watch yields the current keys, and then every change.

If the servers no longer have the history (a *gap*), the watch rereads the state and yields the difference. The servers
run in this process: `servers.silence(0)` stops member 0's answers to watches, and `servers.silence()` resumes all.
"""

from __future__ import annotations

import asyncio
import itertools
import pickle
import random
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import islice
from types import FrameType
from typing import Any
from unittest.mock import Mock, patch

import pytest

from raft_actors import kv
from raft_actors.client.sender import GroupClient
from raft_actors.kv.config import Limits
from raft_actors.kv.protocol import lease_requests
from raft_actors.kv.protocol import watch as watch_messages
from raft_actors.kv.protocol.commands import encode_append, encode_get, encode_put, encode_skip
from raft_actors.kv.protocol.requests import Requests
from raft_actors.kv.protocol.values import encode
from raft_actors.kv.recipes import subscription, watch, watch_hub
from raft_actors.kv.server import change_log
from raft_actors.kv.server.machine import KVMachine
from tests.support.kv.apis import Api
from tests.support.kv.pickles import OnlyItsWriterReads
from tests.support.kv.waiters import meanwhile, until
from tests.support.kv.watched import WatchedServers

LONG_S = 10.0

pytestmark = pytest.mark.timeout(30)  # a missed change would block a test forever


@pytest.fixture
def servers() -> WatchedServers:
    return WatchedServers()


@pytest.fixture
def store(servers: WatchedServers) -> Iterator[kv.Client]:
    with kv.Client("test", timeout_s=LONG_S, make_client=lambda: GroupClient("test", servers)) as given:
        yield given


def next_changes(changes: Iterator[kv.types.Change], count: int) -> list[tuple[str, str, Any]]:
    return [(change.key, change.kind, change.value) for change in islice(changes, count)]


def drop_histories(servers: WatchedServers) -> None:
    """Drops the change history of all servers, as a restart does."""
    for machine in servers.group.machines:
        machine._keys._changes = change_log.ChangeLog(machine.write_count)  # type: ignore[attr-defined]


class TestChanges:
    def test_existing_keys_come_first_and_then_changes(self, store: kv.Client) -> None:
        store.put_many({"e/2": 2, "e/1": 1, "other": 0})
        with store.watch("e/") as changes:
            assert next_changes(changes, 2) == [("e/2", "put", 2), ("e/1", "put", 1)]  # in the order of their versions
            version = store.put("e/1", "new")
            store.put("other", 1)
            store.delete("e/2")
            store.append("e/3", "x")
            store.append("e/3", "y")
            first = next(changes)
            assert (first.version, first.previous_version, first.after_gap) == (version, 2, False)
            assert next_changes(changes, 3) == [("e/2", "deleted", None), ("e/3", "put", "x"), ("e/3", "put", "xy")]

    @pytest.mark.long
    def test_a_key_of_a_released_lease_is_reported_as_deleted(self, store: kv.Client) -> None:
        with store.watch() as changes, store.lease() as lease:
            store.put("a", 1, lease=lease)
            assert next_changes(changes, 1) == [("a", "put", 1)]
            lease.end()
            assert next_changes(changes, 1) == [("a", "deleted", None)]

    def test_a_key_of_an_expired_lease_is_reported_as_expired(self, store: kv.Client, servers: WatchedServers) -> None:
        request = lease_requests.grant(store._requests.limits, 15, b"")
        store.put("a", 1, lease=kv.types.LeaseToken("test", store._calls.wait(request)))
        with store.watch() as changes:
            assert next_changes(changes, 1) == [("a", "put", 1)]
            servers.group.stamp_ms += 20_000
            store.put("b", 1)
            assert next_changes(changes, 2) == [("a", "expired", None), ("b", "put", 1)]

    def test_since_resumes_after_a_version(self, store: kv.Client) -> None:
        store.put("a", -1)
        with store.watch() as changes:
            next(changes)
            versions = [store.put("a", number) for number in range(5)]
            assert next_changes(changes, 5) == [("a", "put", number) for number in range(5)]
            with store.watch(since=versions[2]) as later:
                assert next_changes(later, 2) == [("a", "put", 3), ("a", "put", 4)]

    @pytest.mark.long
    def test_all_watches_of_a_process_share_one_call(self, store: kv.Client, servers: WatchedServers) -> None:
        watches = [store.watch(f"{number}/") for number in range(20)]
        threads = [threading.Thread(target=next, args=(each,)) for each in watches]
        for thread in threads:
            thread.start()
        for number in range(20):
            store.put(f"{number}/x", number)
        for thread in threads:
            thread.join(LONG_S)
        assert not any(thread.is_alive() for thread in threads)
        assert sum(len(each._waiting) for each in servers.watchers.values()) <= 1

    def test_a_garbage_collected_watch_is_unregistered(self, store: kv.Client) -> None:
        store.put("a", 1)
        changes = store.watch()
        next(changes)
        hub = changes._subscription.inbox.hub
        del changes
        assert not hub._inboxes

    def test_a_closed_watch_ends_and_a_closed_client_raises(self, servers: WatchedServers) -> None:
        with kv.Client("test", timeout_s=LONG_S, make_client=lambda: GroupClient("test", servers)) as store:
            store.put("a", 1)
            closed, open_ = store.watch(), store.watch()
            next(open_)
            closed.close()
            assert [change.key for change in closed] == []
        with pytest.raises(kv.errors.ClientClosed):
            next(open_)

    @pytest.mark.long
    def test_a_watch_continues_when_its_group_client_is_replaced(self, store: kv.Client) -> None:
        """As where this process has shut the store down, and started it again."""
        store.put("a", 1)
        with store.watch() as changes:
            next(changes)
            hub = changes._subscription.inbox.hub
            store._calls.shared.get().close()
            while hub._inboxes:
                time.sleep(0.01)
            store.put("b", 2)
            change = next(changes)
            assert (change.key, change.value, change.after_gap) == ("b", 2, False)

    def test_closing_a_watch_from_another_thread_ends_the_iteration(self, store: kv.Client) -> None:
        changes, seen = store.watch(), list[str]()
        reader = threading.Thread(target=lambda: seen.extend(change.key for change in changes))
        store.put("a", 1)
        reader.start()
        while not seen and changes._subscription.inbox.hub._call is None:
            time.sleep(0.01)
        changes.close()
        reader.join(LONG_S)
        assert not reader.is_alive()

    def test_a_value_that_cannot_be_read_comes_encoded_and_hides_no_other(self, store: kv.Client) -> None:
        store.put_many({"a": 1, "b": OnlyItsWriterReads(), "c": 1})
        with store.watch() as changes:
            for _ in range(2):
                assert [type(value) for _, _, value in next_changes(changes, 3)] == [int, kv.types.Encoded, int]
                store.put_many({"a": 2, "b": OnlyItsWriterReads(), "c": 2})

    @pytest.mark.long
    def test_a_slow_reader_of_a_long_history_misses_nothing(
        self, store: kv.Client, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """This includes deletions, which a watch with `since` could not recover from the current state."""
        monkeypatch.setattr(watch_hub, "UNREAD_BYTES_MAX", 5)
        monkeypatch.setattr(change_log, "ANSWER_BYTES_MAX", 30)
        since = store.put("goes", 0)
        store.delete("goes")
        for number in range(100):
            store.put("a", number)
        with store.watch(since=since) as changes:
            assert next_changes(changes, 101) == [
                ("goes", "deleted", None),
                *(("a", "put", number) for number in range(100)),
            ]


class TestGaps:
    def test_the_net_effect_of_a_gap_is_reported_as_changes(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The reader must learn of a key that was deleted during the gap."""
        monkeypatch.setattr(watch_hub, "LATE_S", -1.9)
        store.put_many({"goes": 1, "stays": 1, "changes": 1})
        with store.watch() as changes:
            next_changes(changes, 3)
            servers.silence(0, 1, 2)
            store.delete("goes")
            store.put("changes", 2)
            store.put("comes", 1)
            drop_histories(servers)
            servers.silence()
            missed = list(islice(changes, 3))
            assert {(each.key, each.kind, each.after_gap) for each in missed} == {
                ("goes", "deleted", True),
                ("changes", "put", True),
                ("comes", "put", True),
            }
            store.put("stays", 2)
            after = next(changes)
            assert (after.key, after.after_gap) == ("stays", False)

    @pytest.mark.long
    def test_a_gap_without_a_net_effect_marks_the_next_change(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(watch_hub, "LATE_S", -1.9)

        async def main() -> None:
            async with store.aio.watch() as changes:
                servers.silence(0, 1, 2)
                await store.aio.put("a", 1)
                await store.aio.delete("a")
                drop_histories(servers)
                servers.silence()
                reading = asyncio.ensure_future(anext(changes))
                while changes._tracker.until < 2:
                    await asyncio.sleep(0.005)
                await store.aio.put_many({"b": 1, "c": 1})
                assert [(await reading).after_gap, (await anext(changes)).after_gap] == [True, False]

        asyncio.run(main())

    def test_a_slow_reader_catches_up_to_the_latest_value(
        self, store: kv.Client, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(watch_hub, "UNREAD_BYTES_MAX", 5)
        store.put("a", 0)
        with store.watch() as changes:
            next(changes)
            for number in range(1, 50):
                store.put("a", number)
            last = next(each for each in changes if each.value == 49)
            assert last.key == "a"

    def test_a_watch_leaves_a_silent_server(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(watch_hub, "LATE_S", -1.9)
        store.put("a", 1)
        with store.watch() as changes:
            next(changes)
            servers.silence(servers.asked[-1])
            store.put("a", 2)
            assert next(changes).value == 2
        assert len(set(servers.asked)) > 1

    @pytest.mark.long
    def test_the_end_of_one_server_costs_no_change(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Every member keeps changes, also one that no watcher has asked."""
        monkeypatch.setattr(watch_hub, "LATE_S", -1.9)
        store.put("a", 0)
        with store.watch() as changes:
            next(changes)
            for number in range(3):
                servers.silence(number)
                store.put("a", number)
                store.delete("a")
                missed = list(islice(changes, 2))
                assert [(change.kind, change.after_gap) for change in missed] == [("put", False), ("deleted", False)]

    @pytest.mark.long
    def test_a_watch_leaves_a_silent_server_while_other_waits_keep_starting(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Each new wait makes a new call, which must not restart the timeout for that server."""
        monkeypatch.setattr(watch_hub, "LATE_S", -1.7)
        store.put("a", 0)
        is_over = threading.Event()

        def wait() -> None:
            while not is_over.is_set():
                with pytest.raises(kv.Timeout):
                    store.wait_for("b", timeout_s=0.05)

        with store.watch(silence_s=5) as changes:
            next(changes)
            waiting = threading.Thread(target=wait)
            waiting.start()
            try:
                for number in range(3):
                    servers.silence(number)
                    store.put("a", number)
                    assert next(changes).value == number
            finally:
                is_over.set()
                waiting.join(LONG_S)

    def test_a_silent_server_is_not_asked_repeatedly(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(watch_hub, "LATE_S", -1.9)
        store.put("a", -1)
        with store.watch() as changes:
            next(changes)
            servers.silence(0)
            store.put("a", -1)
            next(changes)
            asked_count = servers.asked.count(0)
            for number in range(100):
                store.put("a", number)
                assert next(changes).value == number
            assert servers.asked.count(0) - asked_count <= 1

    @pytest.mark.long
    def test_a_silent_store_raises_no_quorum(self, store: kv.Client, servers: WatchedServers) -> None:
        store.put("a", 1)
        with store.watch(silence_s=0.2) as changes:
            next(changes)
            servers.silence(0, 1, 2)
            store.put("a", 2)
            with pytest.raises(kv.NoQuorum, match="since="):
                next(changes)

    def test_one_member_that_remembers_is_enough(self, store: kv.Client, servers: WatchedServers) -> None:
        for remembering in servers.group.machines:
            since = store.put("a", 1)
            store.delete("a")
            history = remembering._keys._changes  # type: ignore[attr-defined]
            drop_histories(servers)
            remembering._keys._changes = history  # type: ignore[attr-defined]
            with store.watch(since=since) as changes:
                assert next_changes(changes, 1) == [("a", "deleted", None)]

    def test_after_a_gap_deletions_are_reported_before_puts(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """A reader that stops halfway resumes with `since`, and could not learn of the deletions then."""
        monkeypatch.setattr(watch_hub, "LATE_S", -1.9)
        store.put_many({"a": 1, "b": 1})
        with store.watch() as changes:
            next_changes(changes, 2)
            servers.silence(0, 1, 2)
            store.put("c", 1)
            store.delete("a")
            store.delete("b")
            store.put("d", 1)
            drop_histories(servers)
            servers.silence()
            missed = list(islice(changes, 4))
        assert [(change.kind, change.version) for change in missed] == [
            ("deleted", 2),
            ("deleted", 2),
            ("put", 3),
            ("put", 6),
        ]

    @pytest.mark.long
    def test_a_slow_reader_is_not_told_that_the_store_was_silent(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """After a gap, the store is not asked again until the reader has taken the buffered changes."""
        monkeypatch.setattr(watch_hub, "LATE_S", -1.9)
        store.put("a", 1)
        with store.watch(silence_s=0.5) as changes:
            next(changes)
            servers.silence(0, 1, 2)
            store.put("a", 2)
            drop_histories(servers)
            servers.silence()
            until_s = time.monotonic() + LONG_S
            while changes._subscription.inbox.hub._worker is not None:
                assert time.monotonic() < until_s
                time.sleep(0.01)
            time.sleep(0.6)
            assert next(changes).value == 2

    def test_a_paused_process_does_not_blame_the_store_for_silence(
        self, store: kv.Client, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        inactive_s = 0.0

        monkeypatch.setattr(store._calls, "now_s", lambda: time.monotonic() + inactive_s)
        store.put("a", 1)
        with store.watch() as changes:
            next(changes)
            inactive_s = 1_000.0
            with meanwhile(0.2, store.put, "a", 2):
                assert next(changes).value == 2

    def test_a_restore_is_reported_as_a_gap(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Its numbers continue above those of the generation before, and so above what a watcher has heard."""
        monkeypatch.setattr(watch_hub, "LATE_S", -1.9)
        store.put("a", 1)
        backup = [b"".join(machine.snapshot()) for machine in servers.group.machines]
        store.put("b", 1)
        with store.watch(silence_s=5) as changes:
            assert next_changes(changes, 2) == [("a", "put", 1), ("b", "put", 1)]
            servers.silence(0, 1, 2)
            for machine, state in zip(servers.group.machines, backup, strict=True):
                assert isinstance(machine, KVMachine)
                machine.restore(iter([memoryview(state)]))
                machine.apply(1, encode_skip(10**15, from_a_state=True))
            servers.silence()
            change = next(changes)
            assert (change.key, change.kind, change.after_gap) == ("b", "deleted", True)

    def test_the_initial_state_is_consistent_across_pages(
        self, store: kv.Client, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Keys change on a page that has already been read."""
        page = Requests.page

        def page_while_others_write(requests: Requests, prefix: str, start_after: str | None, limit: int) -> Any:
            if start_after == "b":
                store.put_many({"a": 2, "aa": 2})
                store.delete("b")
            return page(requests, prefix, start_after, limit)

        monkeypatch.setattr(watch, "SCAN_LIMIT_DEFAULT", 2)
        monkeypatch.setattr(Requests, "page", page_while_others_write)
        store.put_many({"a": 1, "b": 1, "c": 1, "d": 1})
        with store.watch() as changes:
            assert next_changes(changes, 4) == [("c", "put", 1), ("d", "put", 1), ("a", "put", 2), ("aa", "put", 2)]

    @pytest.mark.long
    def test_changes_older_than_the_initial_state_are_not_reported_after_it(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """A gap while the state is read: an answer that was asked for before it must not count as one for after."""
        monkeypatch.setattr(watch_hub, "LATE_S", -1.9)
        page, join = Requests.page, watch_hub.Hub.join
        pages, later = 0, ExitStack()

        def slow_page(*asked: Any) -> Any:
            nonlocal pages
            if asked[-1] == 1:  # a new watch validates its prefix with this call
                return page(*asked)
            pages += 1
            if pages == 1:
                servers.silence(0, 1, 2)
                store.put("a", "missed")
                drop_histories(servers)
                later.enter_context(meanwhile(0.1, servers.silence))
            else:
                time.sleep(0.1)
                store.put("a", "read")
            return page(*asked)

        def slow_join(*joins: Any) -> None:
            join(*joins)
            time.sleep(0.1)

        monkeypatch.setattr(Requests, "page", slow_page)
        monkeypatch.setattr(watch_hub.Hub, "join", slow_join)
        store.put("a", "first")
        with later, store.watch() as changes:
            assert next(changes).value == "read"
            store.put("a", "last")
            assert next(changes).value == "last"
        assert pages > 1

    @pytest.mark.long
    def test_under_random_faults_the_reader_ends_with_the_stores_state(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Pages of two keys, histories that are forgotten, members that fall silent, and writers meanwhile."""
        monkeypatch.setattr(watch, "SCAN_LIMIT_DEFAULT", 2)
        monkeypatch.setattr(change_log, "ANSWER_BYTES_MAX", 3)
        monkeypatch.setattr(watch_hub, "LATE_S", -1.9)
        rng = random.Random(7)
        seen: dict[str, Any] = {}
        numbers = []

        def read() -> None:
            with store.watch("k") as changes:
                for change in changes:
                    if change.kind == "put":
                        seen[change.key] = change.value
                    else:
                        seen.pop(change.key, None)
                    numbers.append((change.after_gap, change.version))
                    if change.key == "k-end":
                        return

        reader = threading.Thread(target=read)
        for turn in range(600):
            if turn == 50:
                reader.start()
            key = f"k{rng.randrange(12)}"
            if rng.random() < 0.3:
                store.delete(key)
            else:
                store.put(key, turn)
            if rng.random() < 0.03:
                drop_histories(servers)
            if rng.random() < 0.05:
                servers.silence(rng.randrange(3))
        servers.silence()
        store.put("k-end", 1)
        reader.join(LONG_S)
        assert seen == store.scan("k")
        in_order = [version for after_gap, version in numbers if not after_gap]
        assert in_order == sorted(in_order)


class TestBeginning:
    def test_since_works_in_a_store_that_was_never_watched(self, store: kv.Client, api: Api) -> None:
        since = store.put("job/1", 1)
        store.delete("job/1")
        changes = api.run(api.store.watch, "job/", since=since)
        assert changes.synced
        assert api.next(changes).kind == "deleted"

    def test_a_since_that_no_member_can_serve_is_rejected(
        self, store: kv.Client, servers: WatchedServers, api: Api
    ) -> None:
        since = store.put("job/1", 1)
        store.delete("job/1")
        drop_histories(servers)
        with pytest.raises(kv.HistoryGone, match=f"after version {since}") as caught:
            api.run(api.store.watch, "job/", since=since)
        assert pickle.loads(pickle.dumps(caught.value)).outcome == "not_done"
        assert not watch_hub.hub_of(store._calls.shared.get())._inboxes

    @pytest.mark.parametrize("has_neighbour", [False, True])
    @pytest.mark.parametrize("since", [500, 10**9], ids=["skipped", "future"])
    def test_a_version_of_another_generation_is_rejected(
        self, store: kv.Client, servers: WatchedServers, api: Api, since: int, has_neighbour: bool
    ) -> None:
        """Also beside a watch with a lower position, from which the answer starts."""
        store.put("a", 1)
        with store.watch("other/") as neighbour:
            if not has_neighbour:
                neighbour.close()
            for machine in servers.group.machines:
                machine.apply(1, encode_skip(1000, from_a_state=True))
            with pytest.raises(kv.HistoryGone):
                api.run(api.store.watch, since=since)
            if has_neighbour:
                store.put("other/1", 1)
                assert not next(neighbour).after_gap

    def test_a_resumed_watch_raises_at_a_later_gap(
        self, store: kv.Client, servers: WatchedServers, api: Api, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """It does not know that its reader holds the key, so the present state would hide the deletion."""
        monkeypatch.setattr(watch_hub, "LATE_S", -1.9)
        changes = api.run(api.store.watch, since=store.put("a", 1))
        servers.silence(0, 1, 2)
        store.delete("a")
        store.put("b", 1)
        drop_histories(servers)
        servers.silence()
        for _ in range(2):
            with pytest.raises(kv.HistoryGone):
                api.next(changes)

    def test_a_watch_has_begun_when_the_call_returns(self, store: kv.Client, api: Api) -> None:
        changes = api.run(api.store.watch, "job/")
        store.put("job/1", 1)
        store.delete("job/1")
        store.put("job/2", 1)
        assert [api.next(changes).kind for _ in range(2)] == ["put", "deleted"]

    @pytest.mark.parametrize("count", [0, 3])
    def test_synced_says_when_the_first_state_is_complete(self, store: kv.Client, api: Api, count: int) -> None:
        for number in range(count):
            store.put(f"job/{number}", number)
        changes = api.run(api.store.watch, "job/")
        store.put("job/later", None)
        values = []
        while not changes.synced:
            values.append(api.next(changes).value)
        assert values == list(range(count))
        assert (api.next(changes).key, changes.synced) == ("job/later", True)


class TestPointInTimeRead:
    """A watch would wait for a minute in these outages, which is longer than a test may take."""

    @pytest.fixture
    def store(self, servers: WatchedServers) -> Iterator[kv.Client]:
        with kv.Client("test", timeout_s=0.5, make_client=lambda: GroupClient("test", servers)) as given:
            yield given

    @pytest.mark.long
    def test_a_read_leaves_a_silent_server_within_its_timeout(self, servers: WatchedServers) -> None:
        with kv.Client("test", timeout_s=3, make_client=lambda: GroupClient("test", servers)) as store:
            store.put("a", 1)
            with watch.PointInTimeRead(store._waiter, ""):
                servers.silence(servers.asked[-1])
            with watch.PointInTimeRead(store._waiter, "") as read:
                assert read.values() == {"a": 1}

    def test_a_failed_page_is_not_retried(self, store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(subscription.Subscription, "call", Mock(side_effect=kv.NoQuorum("no leader")))
        with pytest.raises(kv.NoQuorum, match="no leader"):
            watch.PointInTimeRead(store._waiter, "")

    def test_the_timeout_applies_to_each_step_and_not_to_the_time_between(
        self, store: kv.Client, servers: WatchedServers
    ) -> None:
        store.put("a", 1)
        with watch.PointInTimeRead(store._waiter, "") as early, watch.PointInTimeRead(store._waiter, "") as late:
            version = store.put("b", 2)
            store.delete("a")
            time.sleep(0.6)
            assert (early.values(), list(early.encoded_after(version))) == ({"a": 1}, ["a", "b"])
            servers.silence(0, 1, 2)
            with pytest.raises(kv.Timeout):
                late.encoded_after(version)


class TestManyWatchers:
    def lines_to_wake(self, count: int) -> int:
        """Counts the lines that hub and servers run to wake so many waiters, one after the other."""
        files = {watch_hub.__file__, change_log.__file__, watch_messages.__file__}
        lines, servers = itertools.count(), WatchedServers()

        def trace(frame: FrameType, event: str, argument: object) -> Any:
            if frame.f_code.co_filename not in files:
                return None
            next(lines)
            return trace

        async def main(store: kv.Client) -> int:
            # A waiter that is still subscribing would find its value by a read, which costs the hub next to nothing.
            original = watch._ValueWait._receive
            with patch.object(watch._ValueWait, "_receive", autospec=True, side_effect=original) as receive:
                waits = [asyncio.ensure_future(store.aio.wait_for(f"k/{number}")) for number in range(count)]
                while receive.call_count < count:
                    await asyncio.sleep(0.01)
            before = next(lines)
            for number, wait in enumerate(waits):
                await store.aio.put(f"k/{number}", number)
                assert await wait == number
            return next(lines) - before

        before = threading.gettrace()
        threading.settrace(trace)
        try:
            with kv.Client("test", timeout_s=60, make_client=lambda: GroupClient("test", servers)) as store:
                return asyncio.run(main(store))
        finally:
            threading.settrace(before)

    @pytest.mark.long
    def test_four_times_the_waiters_cost_four_times_as_much(self) -> None:
        assert self.lines_to_wake(400) < 5.5 * self.lines_to_wake(100)

    def test_a_server_that_has_forgotten_the_topics_gets_them_again(
        self, store: kv.Client, servers: WatchedServers
    ) -> None:
        with store.watch("a") as changes:
            for number in range(3):
                for watchers in servers.watchers.values():
                    watchers._remembered.clear()
                store.put("a", number)
                change = next(changes)
                assert (change.value, change.after_gap) == (number, False)

    def test_more_writes_during_the_first_scan_than_the_history_holds_are_no_gap(
        self, store: kv.Client, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Each attempt would meet such a gap, and the watch would never begin. Nor may the watch keep all writes."""

        class Rows(list[Any]):
            """A plain list has no weak references."""

        async def traced_news(self: subscription.Subscription) -> Any:
            news = [each._replace(changes=Rows(each.changes)) for each in await until_fresh(self) or ()]
            assert not any(rows() for rows in earlier[:-1])
            earlier.extend(weakref.ref(each.changes) for each in news if each.changes)
            return news

        async def page_after_a_write(self: subscription.Subscription, request: Any) -> Any:
            store.put("a", bytes([next(pages)]) * 100)
            until(lambda: self.inbox.is_full)
            return await call(self, request)

        call, pages = subscription.Subscription.call, itertools.count()
        until_fresh, earlier = subscription.Subscription.until_fresh, list[Any]()
        monkeypatch.setattr(subscription.Subscription, "until_fresh", traced_news)
        store.put_many(dict.fromkeys("abcdefghijkl"))
        monkeypatch.setattr(change_log, "BYTES_MAX", 2_000)
        monkeypatch.setattr(watch_hub, "UNREAD_BYTES_MAX", 5)
        monkeypatch.setattr(watch, "SCAN_LIMIT_DEFAULT", 1)
        monkeypatch.setattr(subscription.Subscription, "call", page_after_a_write)
        with store.watch() as changes:
            assert next_changes(changes, 12)[-1] == ("a", "put", bytes([11]) * 100)

    def test_a_flood_of_other_keys_is_no_gap(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The history holds only six changes, so each write waits until the watch has a call pending."""
        monkeypatch.setattr(change_log, "BYTES_MAX", 2_000)
        with store.watch("a") as changes:
            for number in range(50):
                until(lambda: any(servers.watchers.values()))
                store.put("other", number)
            store.put("a", 1)
            assert not next(changes).after_gap


class TestWaitFor:
    @pytest.mark.long
    @pytest.mark.parametrize("timeout_s", [0, 0.001])
    def test_a_short_wait_finds_what_is_there(
        self, store: kv.Client, servers: WatchedServers, api: Api, timeout_s: float
    ) -> None:
        """The store's answer takes longer than the caller waits for the value."""
        store.put("a", 1)
        servers.answering = False
        with meanwhile(0.05, setattr, servers, "answering", True):
            assert api.run(api.store.wait_for, "a", timeout_s=timeout_s) == 1

    def test_the_store_decides_at_the_deadline(self, store: kv.Client, servers: WatchedServers, api: Api) -> None:
        """The value is written in time, and its notification never arrives."""
        servers.silence(0, 1, 2)

        def write_after_the_first_read(value: Any) -> bool:
            if value is None:
                store.submit_put("a", 1).result(LONG_S)
            return value is not None

        assert api.run(api.store.wait_for, "a", write_after_the_first_read, timeout_s=0.2) == 1

    def test_wait_for_waits_for_a_key_or_a_predicate(self, store: kv.Client) -> None:
        store.put("ab", "a neighbour")
        with meanwhile(0.05, lambda: [store.put("a", number) for number in range(4)]):
            assert store.wait_for("a") is not None
            assert store.wait_for("a", lambda value: value == 3) == 3
        with meanwhile(0.05, store.delete, "a"):
            assert store.wait_for("a", lambda value: value is None) is None

    def test_wait_for_raises_at_its_timeout(self, store: kv.Client) -> None:
        with pytest.raises(kv.Timeout) as caught:
            store.wait_for("a", timeout_s=0.1)
        assert caught.value.outcome == "not_done"

    @pytest.mark.long
    def test_the_first_answer_is_awaited_for_the_clients_timeout(self, servers: WatchedServers) -> None:
        servers.answering = False
        with kv.Client("test", timeout_s=0.3, make_client=lambda: GroupClient("test", servers)) as store:
            began_s = time.monotonic()
            with pytest.raises((kv.Timeout, kv.NoQuorum)) as caught:
                store.wait_for("a", timeout_s=0.1)
        assert 0.25 < time.monotonic() - began_s < LONG_S / 2
        assert caught.value.outcome == "not_done"

    @pytest.mark.long
    def test_wait_for_outlasts_an_outage(self, servers: WatchedServers) -> None:
        with kv.Client("test", timeout_s=0.1, make_client=lambda: GroupClient("test", servers)) as store:
            store.put("a", 1, timeout_s=LONG_S)
            servers.answering = False
            with meanwhile(0.4, setattr, servers, "answering", True):
                assert store.wait_for("a", timeout_s=LONG_S) == 1


class TestInACoroutine:
    def test_a_watch_belongs_to_the_loop_in_which_it_begins(self, store: kv.Client) -> None:
        async def create() -> kv.types.AsyncWatch:
            return store.aio.watch("a")

        async def follow(changes: kv.types.AsyncWatch) -> list[int]:
            await store.aio.put("a", 1)
            async with changes:
                await store.aio.put("a", 2)
                return [(await anext(changes)).value for _ in range(2)]

        assert asyncio.run(follow(store.aio.watch("a"))) == [1, 2]
        assert asyncio.run(follow(asyncio.run(create()))) == [1, 2]

    def test_a_watch_that_has_begun_rejects_another_loop(self, store: kv.Client) -> None:
        async def next_value() -> Any:
            return (await anext(changes)).value

        store.put("a", 1)
        changes = store.aio.watch("a")
        assert asyncio.run(next_value()) == 1
        with pytest.raises(kv.errors.InvalidArgument, match="start a new one"):
            asyncio.run(next_value())

    def test_every_recipe_can_be_created_before_the_loop_runs(self, store: kv.Client) -> None:
        aio = store.aio
        jobs = aio.queue("jobs")
        calls = [aio.put("a", 1), aio.wait_for("a"), anext(aio.watch()), anext(aio.scan_iter()), jobs.put(1)]
        calls += [aio.counter("c").add(1), aio.rate_limiter("r", per_s=1).take(), aio.barrier("b", parties=1).wait()]
        blocks = [aio.lease(), aio.lock("l"), aio.semaphore("s", permits=1), aio.transaction()]
        blocks += [aio.election("e").lead()]
        calls += [anext(aio.election("e").observe()), jobs.get()]

        async def use() -> None:
            for call in calls:
                await call
            for block in blocks:
                async with block:
                    pass

        asyncio.run(use())

    def test_watch_and_wait_for_work_in_coroutines(self, store: kv.Client) -> None:
        async def main() -> list[Any]:
            await store.aio.put("a", 1)
            seen = []
            async with store.aio.watch() as changes:
                async for change in changes:
                    seen.append(change.value)
                    if len(seen) == 3:
                        break
                    await store.aio.put("a", change.value + 1)
            assert await store.aio.wait_for("a", lambda value: value == 3) == 3
            with pytest.raises(kv.Timeout):
                await store.aio.wait_for("b", timeout_s=0.05)
            return seen

        assert asyncio.run(main()) == [1, 2, 3]

    def test_a_blocking_watch_in_a_coroutine_is_rejected(self, store: kv.Client) -> None:
        """Even with `since`, which needs no initial read: the watch would block the loop indefinitely."""
        since = store.put("a", 1)

        async def main() -> None:
            with pytest.raises(kv.errors.UseAio), store.watch(since=since) as changes:
                next(changes)

        asyncio.run(main())

    @pytest.mark.long
    def test_a_cancelled_anext_loses_no_change(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The cancellation comes while the state is read, at the start and after a gap."""
        monkeypatch.setattr(watch_hub, "LATE_S", -1.9)

        async def main() -> None:
            await store.aio.put("a", 1)
            with closing(store.aio.watch()) as changes:
                for number in (1, 2):
                    servers.answering = False
                    with pytest.raises(TimeoutError):
                        await asyncio.wait_for(anext(changes), 0.5)
                    servers.answering = True
                    change = await asyncio.wait_for(anext(changes), LONG_S)
                    assert (change.value, change.after_gap) == (number, number == 2)
                    servers.silence(0, 1, 2)
                    await store.aio.put("a", 2)
                    drop_histories(servers)
                    servers.silence()

        asyncio.run(main())

    def test_a_watch_of_a_closed_event_loop_is_unregistered(self, store: kv.Client) -> None:
        async def main() -> kv.types.AsyncWatch:
            await store.aio.put("a", 1)
            changes = store.aio.watch()
            await anext(changes)
            return changes

        changes = asyncio.run(main())
        store.put("a", 2)
        until_s = time.monotonic() + LONG_S
        while changes._subscription.inbox.hub._inboxes:
            assert time.monotonic() < until_s
            time.sleep(0.01)


class TestAServersLimitOnWatchCalls:
    def test_calls_that_wait_for_a_majority_count_towards_the_limit(self) -> None:
        """A server that is cut off answers none of them for two seconds, and needs slots for others meanwhile."""
        machine = KVMachine(Limits())
        answers: list[bytes] = []
        confirmations: list[Any] = []
        watchers = change_log.Watchers(machine.watched, confirmations.append, 2)
        for number in range(3):
            call = watch_messages.WatchCall(bytes([number] * 16), 1, 0, True, (), (b"*",), ())
            watchers.watch(watch_messages.encode_call(call), 0, answers.append)
        assert list(map(watch_messages.decode_answer, answers)) == [watch_messages.WatchRejection.BUSY]
        for confirmed in confirmations:
            confirmed(False)
        watchers.watch(watch_messages.encode_call(call), 0, answers.append)
        assert len(confirmations) == 3


class TestRepeatsAtAServer:
    """One process watches "a" at a server that has a slot for one call."""

    @pytest.fixture(autouse=True)
    def _server(self) -> None:
        self.machine = KVMachine(Limits())
        self.confirmations: list[Any] = []
        self.watchers = change_log.Watchers(self.machine.watched, self.confirmations.append, 1)
        self.put("other")

    def put(self, key: str) -> None:
        self.machine.apply(1, encode_put(key, encode(0, value_bytes_max=100), limits=Limits()))
        self.watchers.applied()

    def watch(self, number: int, now_ms: int = 0, *, is_fresh: bool = False) -> list[Any]:
        """Returns a list that gets the answer. Only the first call lists the topic."""
        answers: list[Any] = []
        call = watch_messages.WatchCall(bytes(16), number, number - 1, is_fresh, (1,), (b"=a",) * (number == 1), ())
        data = watch_messages.encode_call(call)
        self.watchers.watch(data, now_ms, lambda answer: answers.append(watch_messages.decode_answer(answer)))
        return answers

    @pytest.mark.parametrize("is_fresh", [False, True])
    def test_a_repeat_takes_no_slot_and_does_not_prolong_the_wait(self, is_fresh: bool) -> None:
        first = self.watch(1, is_fresh=is_fresh)
        assert (self.watch(1, 1_900, is_fresh=is_fresh), first) == ([watch_messages.Held(1)], [])
        self.watchers.expire(2_000)
        (confirmed,) = self.confirmations
        confirmed(True)
        assert first == [watch_messages.News(1, [], has_more=False)]

    def test_a_repeat_of_an_answered_call_gets_the_same_news(self) -> None:
        self.watch(1)
        second = self.watch(2)
        self.put("a")
        assert len(second[0].changes) == 1
        assert self.watch(2) == second

    def test_a_delayed_request_does_not_end_a_later_call(self) -> None:
        self.watch(1)
        second = self.watch(2)
        assert (self.watch(1), second) == ([watch_messages.WatchRejection.BUSY], [])
        self.put("a")
        assert len(second[0].changes) == 1


class TestIdleCalls:
    """Three calls for a quiet prefix arrive at 0, 900 and 1,000 ms. The first has just asked for a confirmation."""

    @pytest.fixture(autouse=True)
    def _waiting_calls(self) -> None:
        self.machine = KVMachine(Limits())
        self.answers: list[watch_messages.WatchAnswer] = []
        self.confirmations: list[Any] = []
        self.watchers = change_log.Watchers(lambda: self.machine.watched(), self.confirmations.append, 10)  # noqa: PLW0108
        self.put("other")
        for number, now_ms in enumerate((0, 900, 1_000)):
            self.watch(number, now_ms)
        self.watchers.expire(2_000)

    def put(self, key: str) -> None:
        self.machine.apply(1, encode_put(key, encode(0, value_bytes_max=100), limits=Limits()))
        self.watchers.applied()

    def watch(self, number: int, now_ms: int, topic: bytes = b"*quiet/", *, is_fresh: bool = False) -> None:
        call = watch_messages.WatchCall(bytes([number] * 16), 1, 0, is_fresh, (1,), (topic,), ())
        data = watch_messages.encode_call(call)
        self.watchers.watch(data, now_ms, lambda answer: self.answers.append(watch_messages.decode_answer(answer)))

    def test_one_confirmation_serves_a_second_from_when_it_was_asked_for(self) -> None:
        self.confirmations.pop()(True)
        self.put("other")
        self.watchers.expire(2_900)
        assert (self.answers[1:], self.confirmations) == ([watch_messages.News(2, [], has_more=False)], [])
        self.watchers.expire(3_000)
        assert (len(self.answers), len(self.confirmations)) == (2, 1)

    def test_a_fresh_call_confirms_anew_and_its_failure_ends_the_earlier_confirmation(self) -> None:
        self.confirmations.pop()(True)
        self.watch(3, 2_001, is_fresh=True)
        self.confirmations.pop()(False)
        self.watchers.expire(2_900)
        assert (self.answers[1:], len(self.confirmations)) == ([watch_messages.WatchRejection.BUSY], 1)

    def test_a_server_whose_state_is_being_replaced_confirms_anew(self) -> None:
        self.confirmations.pop()(True)
        self.machine = KVMachine(Limits())
        self.watchers.expire(2_900)
        assert (len(self.answers), len(self.confirmations)) == (1, 1)

    def test_a_later_call_with_a_prefix_of_another_length_gets_its_change(self) -> None:
        self.put("other")
        self.watch(3, 2_001, b"*b/")
        self.put("b/1")
        assert len(self.answers) == 1

    def test_the_topics_of_keys_overlap_exactly_those_that_the_keys_concern(self) -> None:
        rng = random.Random(0)
        names = [b"", b"a", b"ab", b"abc", b"b", watch_messages.WAIT_QUEUE + b"a", watch_messages.reservation_news(1)]
        for _ in range(300):
            watched = [watch_messages.Topics() for _ in range(3)]
            for topics in watched * 2:
                topics.add(watch_messages.topic_of(rng.choice(names), is_one_key=rng.random() < 0.5))
            keys = rng.sample(names[1:], rng.randrange(3))
            changed = watch_messages.topics_of_keys(keys, {n for each in watched for n in each.prefix_lengths})
            assert [each.overlap(changed) for each in watched] == [any(map(each.concern, keys)) for each in watched]


class TestHistory:
    """The change history that a server keeps for watches."""

    def test_the_history_stays_bounded_when_appends_and_reads_alternate(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Each read joins the parts of the value, and each change would hold a copy of its own."""
        monkeypatch.setattr(change_log, "BYTES_MAX", 100_000)
        limits = Limits()
        machine = KVMachine(limits)
        changes = machine.watched().changes
        text = encode_put("a", encode("x" * 10_000, value_bytes_max=10**6), limits=limits)
        machine.apply(1, text)
        for index in range(2, 200):
            machine.apply(index, encode_append("a", encode("y", value_bytes_max=10**6), limits=limits))
            machine.query(encode_get("a", limits=limits))
        ropes = [change.record for change in changes.after(0) if change.record is not None]
        held = {id(part): len(part) for rope in ropes for part in rope.parts}
        assert sum(held.values()) <= change_log.BYTES_MAX

    def test_the_history_drops_its_oldest_changes_and_knows_where_it_is_complete(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(change_log, "BYTES_MAX", 1_000 * change_log.CHANGE_BYTES)
        changes = change_log.ChangeLog(0)
        for number in range(1, 1_100):
            changes.add(number, b"", 0, 0, None, 0)
            kept = [change.number for change in changes.after(0)] if number % 7 == 0 else None
            assert kept in (None, list(range(changes.complete_from + 1, number + 1)))
            assert min(number, 980) <= number - changes.complete_from <= 1_000

    def test_appends_alone_cost_what_they_append(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(change_log, "BYTES_MAX", 100_000)
        limits = Limits()
        monkeypatch.setattr(change_log, "CHANGE_BYTES", 0)
        machine = KVMachine(limits)
        changes = machine.watched().changes
        machine.apply(1, encode_put("a", encode("x" * 10_000, value_bytes_max=10**6), limits=limits))
        for index in range(2, 200):
            machine.apply(index, encode_append("a", encode("y", value_bytes_max=10**6), limits=limits))
        assert len(list(changes.after(0))) == 199
