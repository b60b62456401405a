"""`store.transact` (retries on conflict), `store.transaction` (a `with` block) and `store.commit` (conditional writes).

The servers run in this process. `outside(...)` plays a concurrent writer.
"""

from __future__ import annotations

import asyncio
import pickle
import random
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.client.sender import GroupClient
from raft_actors.kv.protocol.commands import SCAN_LIMIT_MAX
from raft_actors.kv.server.machine import KVMachine
from tests.support.client.world import FakeGroup, FakeServers
from tests.support.kv.apis import outside

pytestmark = pytest.mark.quick

LONG_S = 30.0


@pytest.fixture
def servers() -> FakeServers:
    return FakeServers(FakeGroup(machine=lambda: KVMachine(kv.Limits())))


@pytest.fixture
def store(servers: FakeServers) -> Iterator[kv.Client]:
    with kv.Client("test", timeout_s=LONG_S, make_client=lambda: GroupClient("test", servers)) as given:
        yield given


def transfer(store: kv.Client, amount: int) -> int:
    """Moves `amount` from key "a" to key "b", and returns what is left in "a"."""

    def move(t: kv.Transaction) -> int:
        left = t.get("a") - amount
        if left < 0:
            raise ValueError("not enough")
        t.put("a", left)
        t.put("b", t.get("b", 0) + amount)
        return left

    return store.transact(move)


class TestTransact:
    def test_transact_commits_all_writes_and_returns_the_functions_result(self, store: kv.Client) -> None:
        store.put("a", 10)
        assert transfer(store, 3) == 7
        assert store.get_many(["a", "b"]) == {"a": 7, "b": 3}

    def test_nothing_is_written_if_the_function_raises(self, store: kv.Client) -> None:
        store.put("a", 1)
        with pytest.raises(ValueError, match="not enough"):
            transfer(store, 3)
        assert store.scan() == {"a": 1}

    def test_the_function_runs_again_after_a_conflict(self, store: kv.Client) -> None:
        store.put("a", 1)
        seen = []

        def add(t: kv.Transaction) -> None:
            seen.append(t.get("a"))
            if len(seen) == 1:
                outside(store.put, "a", 5)
            t.put("a", seen[-1] + 1)

        store.transact(add)
        assert (seen, store.get("a")) == ([1, 5], 6)

    @pytest.mark.long
    def test_repeated_conflicts_raise_conflict_at_the_timeout(self, store: kv.Client) -> None:
        """The third run takes over half of the time, so no fourth begins. Otherwise the deadline may fall into a
        commit, whose outcome is then unknown."""
        pauses_s = [0, 0, 1.6]

        def never(t: kv.Transaction) -> None:
            t.put("b", t.get("a", 0))
            outside(store.put, "a", random.random())
            time.sleep(pauses_s.pop(0))

        with pytest.raises(kv.Conflict, match=r"changed keys that the transaction had read, 3") as caught:
            store.transact(never, timeout_s=3)
        assert caught.value.outcome == "not_done"
        assert pickle.loads(pickle.dumps(caught.value)).outcome == "not_done"
        assert store.get("b") is None

    @pytest.mark.long
    def test_an_unknown_commit_outcome_is_not_retried(self, store: kv.Client, servers: FakeServers) -> None:
        runs = []
        store.put("b", 1)  # the session is open, so the next command is sent at once

        def write(t: kv.Transaction) -> None:
            runs.append(t.get("a"))
            servers.answering = False
            t.put("a", 1)

        with pytest.raises(kv.OperationError) as caught:
            store.transact(write, timeout_s=0.3)
        assert (caught.value.outcome, len(runs)) == ("unknown", 1)

    def test_an_unknown_outcome_raised_by_the_function_is_not_retried(self, store: kv.Client) -> None:
        runs = []

        def write(t: kv.Transaction) -> None:
            runs.append(t.get("a"))
            raise kv.Timeout("it may have happened", outcome="unknown")

        with pytest.raises(kv.Timeout):
            store.transact(write)
        assert len(runs) == 1

    def test_a_read_without_an_answer_leaves_nothing_behind(self, store: kv.Client, servers: FakeServers) -> None:
        store.put("a", 1)
        servers.answering = False
        with pytest.raises(kv.OperationError) as caught:
            store.transact(lambda t: t.put("a", t.get("a") + 1), timeout_s=0.2)
        assert caught.value.outcome == "not_done"

    def test_read_only_and_failed_transactions_write_no_log_entry(self, store: kv.Client, servers: FakeServers) -> None:
        store.put_many({"a": 1, "b": 2})
        before = servers.group.index
        assert store.transact(lambda t: t.get("a") + t.get("b")) == 3
        with pytest.raises(ZeroDivisionError):
            store.transact(lambda t: t.get("a") / (t.get("b") - 2))
        assert store.commit(compare=kv.value_of("a") == 1).held
        assert servers.group.index == before

    def test_a_nested_transaction_is_rejected(self, store: kv.Client) -> None:
        """The inner one would commit on each attempt of the outer one, and cause its next conflict."""
        store.put("a", 10)

        for begin in (lambda: transfer(store, 3), store.transaction):

            def outer(t: kv.Transaction, begin: Callable[[], Any] = begin) -> None:
                t.put("sum", t.get("a"))
                begin()

            with pytest.raises(kv.InvalidArgument, match="outer"):
                store.transact(outer)
        assert store.scan() == {"a": 10}
        assert transfer(store, 3) == 7

    def test_a_coroutine_function_is_rejected(self, store: kv.Client) -> None:
        async def add(t: kv.Transaction) -> None:
            t.put("a", 1)

        with pytest.raises(kv.errors.UseAio, match="plain function"):
            store.transact(add)

    @pytest.mark.long
    def test_threads_that_transfer_lose_nothing(self, store: kv.Client) -> None:
        accounts = [f"account {number}" for number in range(4)]
        store.put_many(dict.fromkeys(accounts, 100))

        def work(seed: int) -> None:
            rng = random.Random(seed)
            for _ in range(25):
                source, target = rng.sample(accounts, 2)

                def move(t: kv.Transaction, source: str = source, target: str = target) -> None:
                    t.put(source, t.get(source) - 1)
                    t.put(target, t.get(target) + 1)

                store.transact(move)

        threads = [threading.Thread(target=work, args=(seed,)) for seed in range(6)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(LONG_S)
        assert sum(store.get_many(accounts).values()) == 400


class TestATransaction:
    def test_a_transaction_reads_its_own_writes_and_reports_versions(self, store: kv.Client) -> None:
        store.put("gone", 1)
        with store.transaction() as t:
            t.put("a", [1])
            t.get("a").append(2)
            t.delete("gone")
            t.delete("never there")
            assert (t.get("a"), t.get("gone", "default"), t.versions) == ([1], "default", {})
            assert t.get_many(["gone", "a", "b"]) == {"a": [1]}
        found = store.get_versioned("a")
        assert found is not None
        assert t.versions == {"a": found.version, "gone": found.version + 1, "never there": 0}

    def test_a_changed_read_raises_conflict(self, store: kv.Client) -> None:
        def copy() -> None:
            with store.transaction() as t:
                t.put("b", t.get("a", 0))
                outside(store.put, "a", 1)

        with pytest.raises(kv.Conflict):
            copy()
        assert store.get("b") is None

    def test_reads_are_repeatable(self, store: kv.Client) -> None:
        store.put("a", 1)
        with store.transaction() as t:
            assert t.get("a") == 1
            outside(store.put, "a", 2)
            assert t.get("a") == 1

    def test_a_finished_transaction_rejects_calls(self, store: kv.Client) -> None:
        with store.transaction() as t:
            t.put("b", 1)
        store.put("b", 2)
        for use in (lambda: t.put("a", 1), lambda: t.delete("a"), lambda: t.get("a"), t.scan, t.__enter__):
            with pytest.raises(kv.InvalidArgument, match="over"):
                use()
        assert store.scan() == {"b": 2}

    def test_a_transaction_rejects_calls_before_its_block(self, store: kv.Client) -> None:
        """Without one nothing would ever be written."""
        with pytest.raises(kv.InvalidArgument, match="with "):
            store.transaction().put("a", 1)

    def test_a_transaction_can_be_entered_only_once(self, store: kv.Client) -> None:
        def twice(t: kv.Transaction) -> None:
            with t:
                t.put("a", 1)

        with pytest.raises(kv.InvalidArgument, match="begun"):
            store.transact(twice)
        assert store.scan() == {}

    def test_a_transaction_past_its_timeout_sends_no_commit(self, store: kv.Client, servers: FakeServers) -> None:
        """Its commit would have no time for an answer, and nobody would know whether it happened."""
        store.put("a", 1)

        def replace_slowly() -> None:
            with store.transaction(timeout_s=0.05) as t:
                t.put("a", 2)
                time.sleep(0.06)

        with pytest.raises(kv.Timeout) as caught:
            replace_slowly()
        assert caught.value.outcome == "not_done"
        assert store.get("a") == 1

    def test_a_transaction_cannot_be_pickled(self, store: kv.Client) -> None:
        with store.transaction() as t, pytest.raises(TypeError, match="process"):
            pickle.dumps(t)

    def test_an_invalid_key_is_rejected_at_once(self, store: kv.Client) -> None:
        with store.transaction() as t:
            for key in ("", 5, "\ud800", "x" * 2**17):
                with pytest.raises(kv.OperationError):
                    t.put(key, 1)  # type: ignore[arg-type]
                with pytest.raises(kv.OperationError):
                    t.delete(key)  # type: ignore[arg-type]
            assert t.scan() == {}

    def test_a_get_agrees_with_an_earlier_scan(self, store: kv.Client) -> None:
        store.put("j/1", 1)
        with store.transaction() as t:
            t.scan("j/")
            outside(store.put, "j/1", 2)
            assert t.get("j/1") == 1

    @pytest.mark.parametrize(
        ("change", "is_conflict"),
        [
            (lambda store: store.put("j/3", 1), True),
            (lambda store: store.put("j/1", 1), True),
            (lambda store: store.delete("j/2"), True),
            (lambda store: (store.delete("j/2"), store.put("j/2", 2)), True),
            (lambda store: (store.put("j/3", 1), store.delete("j/3")), False),
            (lambda store: store.put("k", 1), False),
            (lambda store: store.put("i", 1), False),
        ],
        ids=[
            "a new key",
            "another value",
            "a key less",
            "one removed and made anew",
            "one came and went",
            "behind",
            "before",
        ],
    )
    def test_a_change_in_a_scanned_range_is_a_conflict(self, store: kv.Client, change: Any, is_conflict: bool) -> None:
        store.put_many({"j/1": 1, "j/2": 2})
        try:
            with store.transaction() as t:
                t.put("count", len(t.scan("j/")))
                outside(change, store)
        except kv.Conflict:
            assert is_conflict
        else:
            assert not is_conflict

    def test_a_change_beyond_a_scans_limit_is_no_conflict(self, store: kv.Client) -> None:
        store.put_many({f"j/{number}": number for number in range(5)})
        with store.transaction() as t:
            assert t.scan("j/", start_after="j/0", limit=2) == {"j/1": 1, "j/2": 2}
            outside(store.put_many, {"j/0": 9, "j/3": 9, "j/25": 9})
            t.put("done", True)

        def count() -> None:
            with store.transaction() as t:
                t.scan("j/", limit=2)
                outside(store.put, "j/05", 9)
                t.put("done", True)

        with pytest.raises(kv.Conflict):
            count()

    def test_a_scan_sees_the_transactions_own_writes(self, store: kv.Client) -> None:
        store.put_many({"j/1": 1, "j/2": 2, "j/4": 4, "j/5": 5})
        with store.transaction() as t:
            for key, value in (("j/0", 0), ("j/3", 3), ("j/9", 9), ("k", 1)):
                t.put(key, value)
            t.delete("j/2")
            assert t.scan("j/", start_after="j/0", limit=3) == {"j/1": 1, "j/3": 3, "j/4": 4}
            assert t.scan("j/") == {"j/0": 0, "j/1": 1, "j/3": 3, "j/4": 4, "j/5": 5, "j/9": 9}

    def test_a_scan_continues_past_the_transactions_own_deletes(self, store: kv.Client) -> None:
        """An empty page would be taken for the end."""
        store.put_many({f"j/{number}": number for number in range(6)})
        with store.transaction() as t:
            for number in range(4):
                t.delete(f"j/{number}")
            assert t.scan("j/", limit=2) == {"j/4": 4, "j/5": 5}

    def test_a_scan_gives_no_more_than_its_limit(self, store: kv.Client) -> None:
        store.put_many({"j/1": 1, "j/3": 3, "j/5": 5})
        with store.transaction() as t:
            t.put("j/2", 2)
            assert t.scan("j/", limit=2) == {"j/1": 1, "j/2": 2}
            assert t.scan("j/", limit=2, start_after="j/2") == {"j/3": 3, "j/5": 5}

    @pytest.mark.long
    def test_scanning_too_many_keys_is_rejected(self, store: kv.Client) -> None:
        store.put_many({f"{number:05}": None for number in range(SCAN_LIMIT_MAX)})
        with store.transaction() as t:
            t.put("count", len(t.scan(limit=SCAN_LIMIT_MAX)))
            with pytest.raises(kv.InvalidArgument, match="use a narrower prefix"):
                t.scan("0000", limit=1)

    def test_a_restore_during_a_transaction_is_a_conflict(self, store: kv.Client, servers: FakeServers) -> None:
        """A backup is restored while a transaction is under way. The range has as many keys as before, and no version
        above those that were seen: but one of the keys is another one."""
        store.put_many({"j/1": 1, "j/2": 2})
        backup = servers.group.save()
        store.delete("j/2")
        store.put("j/3", 3)

        def count() -> None:
            with store.transaction() as t:
                assert t.scan("j/") == {"j/1": 1, "j/3": 3}
                servers.group.restore_from(backup)
                t.put("done", "1 and 3")

        with pytest.raises(kv.Conflict):
            count()
        assert store.scan() == {"j/1": 1, "j/2": 2}


class TestCoroutines:
    def test_transact_and_commit_work_in_coroutines(self, store: kv.Client) -> None:
        async def add(t: kv.AsyncTransaction) -> int:
            total: int = await t.get("sum", 0) + 1
            t.put("sum", total)
            return total

        async def main() -> None:
            totals = await asyncio.gather(*[store.aio.transact(add) for _ in range(20)])
            assert sorted(totals) == list(range(1, 21))
            async with store.aio.transaction() as t:
                assert await t.get_many(["sum"]) == await t.scan("s") == {"sum": 20}
                t.delete("sum")
            committed = await store.aio.commit(compare=kv.version_of("sum") == 0, then={"sum": "anew"})
            assert committed.held
            assert await store.aio.get("sum") == "anew"
            with pytest.raises(kv.errors.UseAio):
                store.transact(lambda t: t.get("a"))

        asyncio.run(main())

    def test_a_nested_transaction_is_rejected(self, store: kv.Client) -> None:
        async def main() -> None:
            async def add(t: kv.AsyncTransaction) -> None:
                t.put("a", await t.get("a", 0) + 1)

            async def outer(t: kv.AsyncTransaction) -> None:
                tasks.append(asyncio.ensure_future(later()))
                with pytest.raises(kv.InvalidArgument, match="outer"):
                    await store.aio.transact(add)

            async def later() -> None:
                """A task that is created inside the transaction may run its own once that has ended."""
                await ended.wait()
                await store.aio.transact(add)

            tasks: list[asyncio.Task[None]] = []
            ended = asyncio.Event()
            await store.aio.transact(outer)
            ended.set()
            await tasks[0]

        asyncio.run(main())
        assert store.scan() == {"a": 1}

    def test_a_cancellation_before_the_commit_says_that_nothing_was_written(self, store: kv.Client) -> None:
        async def main() -> None:
            async def wait(t: kv.AsyncTransaction) -> None:
                t.put("a", 1)
                await asyncio.sleep(LONG_S)

            with pytest.raises(TimeoutError) as late:
                async with asyncio.timeout(0.05):
                    await store.aio.transact(wait)
            assert "cancelled before its commit: nothing was written" in str(
                getattr(late.value.__context__, "__notes__", None)
            )

        asyncio.run(main())
        assert store.scan() == {}

    def test_a_plain_function_is_rejected(self, store: kv.Client) -> None:
        async def main() -> None:
            with pytest.raises(kv.InvalidArgument, match="coroutine function"):
                await store.aio.transact(lambda t: t.put("a", 1))  # type: ignore[arg-type,return-value]

        asyncio.run(main())
        assert store.scan() == {}


class TestCommit:
    @pytest.mark.parametrize(
        ("condition", "there", "missing"),
        [
            (lambda key, version: kv.version_of(key) == version, True, False),
            (lambda key, version: kv.version_of(key) == 0, False, True),
            (lambda key, version: kv.version_of(key) != version, False, True),
            (lambda key, version: kv.version_of(key) < version, False, True),
            (lambda key, version: kv.version_of(key) <= version, True, True),
            (lambda key, version: kv.version_of(key) > version - 1, True, False),
            (lambda key, version: kv.version_of(key) >= version, True, False),
            (lambda key, version: kv.value_of(key) == 1, True, False),
            (lambda key, version: kv.value_of(key) == 1.0, True, False),
            (lambda key, version: kv.value_of(key) != 1, False, True),
            (lambda key, version: kv.value_of(key) != 2, True, True),
        ],
    )
    def test_each_condition_has_a_meaning_for_a_missing_key(
        self, store: kv.Client, condition: Any, there: bool, missing: bool
    ) -> None:
        version = store.put("there", 1)
        assert store.commit(compare=condition("there", version)).held is there
        assert store.commit(compare=condition("missing", version)).held is missing

    def test_commit_applies_one_of_two_branches_and_reports_which(self, store: kv.Client) -> None:
        version = store.put("a", 1)
        both = [kv.version_of("a") == version, kv.value_of("b") == "x"]
        done = store.commit(compare=both, then={"a": 2}, otherwise={"b": "x", "c": kv.MISSING})
        assert (done.held, done.failed, done.versions) == (False, 1, {"b": version + 1, "c": 0})
        done = store.submit_commit(compare=both, then={"a": 2, "b": kv.MISSING}).result(LONG_S)
        assert (done.held, done.versions) == (True, {"a": version + 2, "b": version + 3})
        assert store.scan() == {"a": 2}

    def test_an_invalid_commit_is_rejected_and_changes_nothing(self, store: kv.Client) -> None:
        for rejected in ({"": 1}, {"a": "x" * 2**21}, {"a": "\ud800"}):
            with pytest.raises(kv.OperationError) as caught:
                store.commit(then={"b": 1, **rejected})
            assert caught.value.outcome == "not_done"
        for compare in (True, [3], kv.version_of("a"), kv.version_of("a") == -1, kv.version_of("a") == "x"):
            with pytest.raises(kv.InvalidArgument):
                store.commit(compare=compare, then={"b": 1})  # type: ignore[arg-type]
        with pytest.raises(kv.errors.TypeMismatch, match="value_of cannot compare this object"):
            store.commit(compare=kv.value_of("a") == object())
        assert store.scan() == {}

    def test_boolean_operators_on_conditions_raise(self, store: kv.Client) -> None:
        """`and` would silently drop the first condition."""
        for join in (
            lambda: kv.version_of("a") == 0 and kv.version_of("b") == 0,
            lambda: 0 < kv.version_of("a") < 5,
            lambda: not (kv.version_of("a") < 5),
        ):
            with pytest.raises(TypeError, match="list"):
                join()

    def test_missing_cannot_be_stored_as_a_value(self, store: kv.Client) -> None:
        store.put("a", 1)
        with store.transaction() as t:
            for put in (t.put, store.put, store.append):
                with pytest.raises(kv.InvalidArgument, match="delete"):
                    put("a", kv.MISSING)
        assert store.commit(compare=[kv.value_of("b") == kv.MISSING, kv.value_of("a") != kv.MISSING]).held
        assert store.commit(compare=kv.value_of("a") == kv.MISSING).failed == 0
        assert store.scan() == {"a": 1}

    def test_a_commit_can_delete_many_missing_keys(self, store: kv.Client) -> None:
        """The result lists the position of each."""
        changes = {f"{number}": None for number in range(9_999)} | {"a": store._requests.encode(1)}
        done = store._calls.wait(store._requests.commit_encoded([], changes, {}, {}, {}))
        assert sum(map(bool, done.versions.values())) == 1
