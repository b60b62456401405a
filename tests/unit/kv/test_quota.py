"""The quota on a store's size: a write that would exceed it raises `StoreFull`, and all other calls still work.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py).
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest
from click.testing import CliRunner, Result

from raft_actors import kv
from raft_actors.cluster.caller.status import MemberStatus
from raft_actors.cluster.settings.options import differences
from raft_actors.kv.cli import doctor
from raft_actors.kv.cli.main import cli
from raft_actors.kv.cli.options import Common
from raft_actors.kv.protocol import commands, results
from raft_actors.kv.server.actor import KVServer
from raft_actors.kv.server.keyspace import counted_bytes
from tests.support.kv.clocks import Clocks
from tests.support.kv.store import GENEROUS, Store, to_encoded
from tests.support.kv.watched import WatchedServers

Call = Callable[[kv.Client], Any]


def claimed(store: kv.Client, **settings: Any) -> kv.types.Claim:
    job = store.queue("jobs", **settings).claim()
    assert job is not None
    return job


def finish(store: kv.Client, job: kv.types.Claim) -> None:
    with store.transaction() as t:
        t.put("result", job.value)
        t.ack(job)


GROWING: dict[str, Call] = {
    "put": lambda store: store.put("new", 1),
    "a longer value": lambda store: store.put("text", "twelve bytes!"),
    "an expiry": lambda store: store.put("text", "twelve bytes", ttl_s=60),
    "submit_put": lambda store: store.submit_put("new", 1).result(),
    "aio.put": lambda store: asyncio.run(store.aio.put("new", 1)),
    "append": lambda store: store.append("text", "!"),
    "append to a new key": lambda store: store.append("new", "!"),
    "put_many": lambda store: store.put_many({"text": "", "new": 1}, ttl_s=60),
    "commit": lambda store: store.commit(then={"text": kv.MISSING, "new": 1, "other": 2}, ttl_s=60),
    "transact": lambda store: store.transact(lambda t: t.put("new", 1)),
    "an add in a transaction": lambda store: store.transact(lambda t: t.add(store.counter("new"))),
    "an enqueue in a transaction": lambda store: store.transact(lambda t: t.enqueue(store.queue("jobs"), 3)),
    "a commit of long keys that expire": lambda store: store.commit(then={"a" * 200: 1, "b" * 200: 1}, ttl_s=60),
    "a new counter": lambda store: store.counter("new").add(1),
    "a longer count": lambda store: store.counter("count").add(2**40),
    "configure": lambda store: store.rate_limiter("llm").configure(per_s=5),
    "a queue's put": lambda store: store.queue("jobs").put(3),
    "a delayed item with a key": lambda store: store.queue("jobs").put(3, delay_s=60, key="three"),
    "a queue's settings": lambda store: store.queue("jobs").configure(tries=2),
    "aio, a queue's put": lambda store: asyncio.run(store.aio.queue("jobs").put(3)),
    "a batch for a new queue": lambda store: store.queue("new").put_nowait_batch([3, 4]),
}
NOT_GROWING: dict[str, Call] = {
    "a value of the same size": lambda store: store.put("text", "TWELVE BYTES"),
    "one shrinks, one grows": lambda store: store.put_many({"count": "abc", "text": ""}),
    "a move": lambda store: store.commit(then={"TEXT": "twelve bytes", "text": kv.MISSING}),
    "a branch that is not taken": lambda store: store.commit(compare=kv.version_of("text") == 0, then={"new": 1}),
    "add": lambda store: store.counter("count").add(1),
    "delete": lambda store: store.delete("text"),
    "delete_prefix": lambda store: store.delete_prefix("t"),
    "a lease": lambda store: store.lease().end(),
    "a lock": lambda store: store.lock("lock").acquire().release(),
    "a semaphore": lambda store: store.semaphore("gpus", permits=2).acquire().release(),
    "a barrier": lambda store: store.barrier("start", parties=1).wait(),
    "a limiter": lambda store: store.rate_limiter("llm", per_s=10).take(),
    "a queue's get": lambda store: store.queue("jobs").get(),
    "a consumer that names settings": lambda store: store.queue("jobs", tries=2).get_nowait_batch(2),
    "a consumer that waits": lambda store: store.queue("empty").claim(timeout_s=0.01),
    "a result that replaces its item": lambda store: finish(store, claimed(store)),
    "a release": lambda store: claimed(store).release(delay_s=60),
    "a dead letter": lambda store: claimed(store, tries=1).release(error="a long error " * 20),
    "clear": lambda store: store.queue("jobs").clear(),
    "deleting a queue": lambda store: store.queue("jobs").delete(),
}


@pytest.fixture
def size_bytes(store: kv.Client) -> int:
    store.put_many({"text": "twelve bytes", "count": 1})
    store.queue("jobs").put_nowait_batch([1, 2])
    return store.quota().state_bytes


class TestAFullStore:
    @pytest.mark.parametrize("call", GROWING)
    def test_the_quota_is_enforced_to_the_byte(
        self, store: kv.Client, servers: WatchedServers, size_bytes: int, call: str
    ) -> None:
        store.set_quota(size_bytes)
        write_count = servers.group.machines[0].write_count
        with pytest.raises(kv.StoreFull, match="raise the quota") as raised:
            GROWING[call](store)
        full = raised.value
        assert (full.outcome, full.state_bytes, full.state_bytes_max) == ("not_done", size_bytes, size_bytes)
        assert servers.group.machines[0].write_count == write_count
        needed_bytes = size_bytes + full.growth_bytes
        store.set_quota(needed_bytes - 1)
        with pytest.raises(kv.StoreFull):
            GROWING[call](store)
        store.set_quota(needed_bytes)
        GROWING[call](store)
        assert store.quota() == (needed_bytes, needed_bytes)

    @pytest.mark.parametrize("call", NOT_GROWING)
    def test_calls_that_add_no_data_succeed(self, store: kv.Client, size_bytes: int, call: str) -> None:
        assert asyncio.run(store.aio.set_quota(1)) == (size_bytes, 1)
        NOT_GROWING[call](store)

    def test_consumers_can_drain_a_queue_and_free_space(self, store: kv.Client) -> None:
        jobs = store.queue("jobs")
        jobs.put_nowait_batch(range(5))
        store.set_quota(store.quota().state_bytes)
        for number in range(5):
            job = jobs.claim()
            assert job is not None
            with job:
                assert job.value == number
        jobs.put_nowait_batch(range(5))

    @pytest.mark.parametrize("is_aio", [False, True], ids=["blocking", "aio"])
    def test_store_full_in_a_claims_block_delays_the_item_without_using_a_try(
        self, store: kv.Client, clocks: Clocks, is_aio: bool
    ) -> None:
        def work() -> None:
            with claimed(store) as job:
                store.put("result", job.tries, fence=job)

        async def work_async() -> None:
            job = await store.aio.queue("jobs").claim()
            assert job is not None
            async with job:
                await store.aio.put("result", job.tries, fence=job)

        jobs = store.queue("jobs", tries=1)
        jobs.put("item")
        store.set_quota(1)
        for _ in range(3):
            with pytest.raises(kv.StoreFull):
                asyncio.run(work_async()) if is_aio else work()
            state = jobs.state()
            assert (state.waiting, state.delayed, state.dead) == (0, 1, 0)
            clocks.pass_time(1, awake=False)
        store.set_quota(10_000)
        work()
        assert store.get("result") == 1

    @pytest.mark.parametrize(("quota_bytes", "overdraft_bytes"), [(1, 64 * 2**20), (10**9, 10**8)])
    def test_only_a_command_that_asks_gets_the_overdraft(self, quota_bytes: int, overdraft_bytes: int) -> None:
        one, overdraw = Store(), bytes((commands.Opcode.OVERDRAW,))
        commit = commands.encode_commit((), {"k": to_encoded(b"")}, {}, limits=GENEROUS)
        one.apply(commands.encode_quota(quota_bytes))
        limit_bytes = quota_bytes + overdraft_bytes - counted_bytes(1, 0)
        for command, size_bytes in ((commit, limit_bytes), (overdraw + commit, limit_bytes + 1)):
            one.machine._keys.size_bytes = size_bytes
            with pytest.raises(kv.StoreFull, match=f"quota of {quota_bytes:,}:"):
                results.decode_committed(one.apply(command), ["k"], ())
        one.machine._keys.size_bytes = limit_bytes
        assert results.decode_committed(one.apply(overdraw + commit), ["k"], ()).held
        for wrapped in (b"", overdraw + commit, commands.encode_quota(1)):
            with pytest.raises(kv.InvalidArgument):
                results.decode_committed(one.apply(overdraw + wrapped), ["k"], ())


class TestTheQuotaIsState:
    def test_a_snapshot_above_the_quota_is_restored_and_rejects_growth(self) -> None:
        one, other = Store(), Store()
        one.put_many({"a": 1, "b": 2})
        results.decode_quota(one.apply(commands.encode_quota(100)))
        other.machine.restore(map(memoryview, one.snapshot()))
        assert (other.machine.size_bytes, other.machine.size_bytes_max) == (one.machine.size_bytes, 100)
        with pytest.raises(kv.StoreFull):
            other.put("c", 3)
        assert other.delete("a")

    def test_a_new_store_takes_its_quota_from_its_limits(self) -> None:
        with pytest.raises(kv.StoreFull):
            Store(kv.Limits(state_bytes_max=1000)).put("a", bytes(1000))

    def test_a_restart_may_pass_another_quota_but_no_other_limit(self) -> None:
        def differ(**limits: int) -> bool:
            stored = kv.Config(limits=kv.Limits(key_bytes_max=9, state_bytes_max=5)).settings().hex()
            given = kv.Config(limits=kv.Limits(**limits)).settings().hex()
            return bool(differences({"settings": given}, {"settings": stored}, KVServer))

        assert not differ(key_bytes_max=9, state_bytes_max=6)
        assert differ(key_bytes_max=8, state_bytes_max=5)
        assert differences({"settings": kv.Config().settings().hex()}, {"settings": "c1"}, KVServer)

    @pytest.mark.parametrize("state_bytes_max", [0, -1, 1e9, True, None, 2**53 + 1])
    def test_an_invalid_quota_is_rejected(self, store: kv.Client, state_bytes_max: Any) -> None:
        with pytest.raises(kv.InvalidArgument):
            store.set_quota(state_bytes_max)
        with pytest.raises(ValueError, match="state_bytes_max"):
            kv.Limits(state_bytes_max=state_bytes_max)
        assert store.quota().state_bytes_max == 2**30


def test_the_quota_count_and_delete_prefix_commands(
    store: kv.Client, clocks: Clocks, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(*words: str) -> Result:
        return CliRunner().invoke(cli, words)

    monkeypatch.setattr(Common, "store", lambda *_, **__: nullcontext(store))
    for words in (("a/1", "x"), ("a/2", "x"), ("b", "x", "--ttl", "1")):
        assert run("put", *words).exit_code == 0
    shown = json.loads(run("quota", "0.5KiB", "--format", "json").stdout)
    assert (shown["state_bytes"], shown["state_bytes_max"]) == store.quota() == (store.quota().state_bytes, 512)
    assert "The store is full" in run("quota").stderr
    assert "raise the quota" in run("put", "c", "x").stderr
    assert [run(*words).exit_code for words in (("quota", "4 bananas"), ("quota", "0"), ("delete-prefix", ""))] == [
        2,
        1,
        1,
    ]
    assert run("count").stdout == "3\n"
    clocks.pass_time(1, awake=False)
    assert (run("delete-prefix", "a/").stdout, run("count").stdout) == ("2\n", "0\n")


@pytest.mark.parametrize(
    ("state_bytes", "risks", "problems"),
    [(None, [], []), (800, [], []), (810, [81], []), (989, [98], []), (990, [], [99]), (1200, [], [120])],
)
def test_the_doctor_warns_of_a_state_near_its_quota_and_fails_from_99_percent(
    monkeypatch: pytest.MonkeyPatch, state_bytes: int | None, risks: list[int], problems: list[int]
) -> None:
    def percents(findings: list[str]) -> list[int]:
        return [int(number) for number in re.findall(r"(\d+)% of its quota", " ".join(findings))]

    behind = MemberStatus(id=0, last_applied=1, state_bytes=1000, state_bytes_max=1000)
    newest = MemberStatus(id=1, last_applied=2, state_bytes=state_bytes, state_bytes_max=1000)
    monkeypatch.setattr(doctor, "group_status", lambda *_: [behind, newest, MemberStatus(id=2)])
    doctor._examine_members(found := doctor.Findings(group="jobs"), [])
    assert (percents(found.risks), percents(found.problems)) == (risks, problems)
