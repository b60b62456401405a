"""A user's state machine whose code fails or changes: what its author is told, and what becomes of the state."""

from __future__ import annotations

import asyncio
import ctypes
import json
import re
import shutil
import sqlite3
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import ray

import raft_actors
from raft_actors import kv
from raft_actors.cluster.caller.shutdown import end_keeper
from raft_actors.core.types import MemberId
from raft_actors.errors import NoQuorum, PeerFailed, StartFailed, Timeout
from raft_actors.kv.cli.doctor import examine
from raft_actors.storage.directory import write_stopped
from raft_actors.storage.inspection import member_path
from tests.support.cluster.world import (
    actors_of,
    all_running,
    eventually,
    has_ended,
    keeper_of,
    kill_process,
    leader_of,
    lose_member_1,
    query_member,
    row_of,
    save_snapshot,
)
from tests.support.storage.persister import SqlitePersister

pytestmark = pytest.mark.cluster


def bank(fee: int, *, validates: bool = False, **attributes: object) -> Any:
    """Returns a class that takes `fee` from each deposit."""

    class Bank:
        balance = 0

        def apply(self, index: int, command: bytes) -> bytes:
            if command.isdigit() or not validates:
                self.balance += int(command) - fee
            return b"%d" % self.balance

        def query(self, request: bytes) -> bytes:
            return b"%d" % self.balance

        def snapshot(self) -> Iterator[bytes]:
            yield b"%d" % self.balance

        def restore(self, chunks: Iterator[memoryview]) -> None:
            self.balance = int(b"".join(chunks))

    for name, value in attributes.items():
        setattr(Bank, name, value)
    return Bank


@pytest.mark.slow
def test_every_entrance_takes_only_what_is_bytes_like(group_name: str, data_dir: str) -> None:
    with raft_actors.start(group_name, bank(0), members=1, data_dir=data_dir) as group:
        entrances: list[Any] = [
            lambda value: ray.get(group.peers[0].start.remote(value)),
            group.submit,
            group.query,
            lambda value: asyncio.run(group.aio.submit(value)),
            lambda value: asyncio.run(group.aio.query(value)),
        ]
        for entrance in entrances:
            for wrong in (5, "5", [53], None):
                with pytest.raises(TypeError, match=f"must be bytes-like, not {type(wrong).__name__}"):
                    entrance(wrong)
            entrance(bytearray(b"1"))
        assert entrances[1](memoryview(b"1")) == b"4"


@pytest.mark.slow
def test_a_class_defined_in_a_function_gets_no_false_warning(
    group_name: str, data_dir: str, caplog: pytest.LogCaptureFixture
) -> None:
    raft_actors.start(group_name, bank(0), members=1, data_dir=data_dir).close()
    assert "has no effect" not in caplog.text


@pytest.mark.slow
def test_callers_learn_where_apply_raised_and_a_start_retries_all_but_diverged_members(
    group_name: str, data_dir: str
) -> None:
    where = r"ValueError in apply \(.*test_new_code.py:\d+\)"
    group = raft_actors.start(group_name, bank(1), data_dir=data_dir)
    group.submit(b"100")
    with pytest.raises(Timeout, match=where) as first:
        group.submit(b"secret")
    with pytest.raises(NoQuorum, match=where) as second:
        group.submit(b"100", timeout_s=2)
    assert (first.value.outcome, second.value.outcome) == ("unknown", "not_done")
    assert "secret" not in f"{first.value} {second.value} {group.status()}"

    failed = next(row for row in group.status() if row.state == "failed")
    kill_process(failed.pid)  # a restart by Ray brings no new code, and so no retry
    eventually(lambda: "stopped before" in str(row_of(group_name, failed.id).error))

    group.shutdown(flush=False)
    diverged = "this member's state differs from the majority's at index 1"
    write_stopped(member_path(data_dir, group_name, MemberId(2)), diverged)
    with raft_actors.start(group_name, bank(1, validates=True), data_dir=data_dir) as group:
        assert group.submit(b"100") == b"198"
        eventually(lambda: diverged in str(row_of(group_name, 2).error))


def hang(*_: object) -> None:
    threading.Event().wait()


HANGS_AT = rf"at \S*test_new_code.py:{hang.__code__.co_firstlineno + 1}"


@pytest.mark.slow
def test_an_apply_that_hangs_is_named_and_the_advice_works(group_name: str, data_dir: str) -> None:
    def apply(self: Any, index: int, command: bytes) -> None:
        hang()

    named = rf"`apply` {HANGS_AT}.*correct the class, shut the store down with flush=False"
    group = raft_actors.start(group_name, bank(0, apply=apply), data_dir=data_dir)
    before = [row.pid for row in eventually(lambda: all_running(group_name))]
    with pytest.raises(Timeout, match=named):
        group.submit(b"100", timeout_s=10)
    with pytest.raises(raft_actors.OperationError, match=named):
        asyncio.run(group.aio.query(b""))
    rows = group.status()
    assert [(row.state, row.pid) for row in rows] == [("running", pid) for pid in before]
    assert all(re.search(HANGS_AT, str(row.error)) for row in rows)
    problems = examine(group_name).problems
    assert sum(bool(re.search(named, problem)) for problem in problems) == 3
    assert not any("server actor does not respond" in problem for problem in problems)

    group.shutdown(flush=False, flush_timeout_s=1)
    with raft_actors.start(group_name, bank(0), data_dir=data_dir) as group:
        assert group.query(b"") == b"100"


@pytest.mark.slow
def test_an_apply_that_hangs_with_the_gil_is_reported_without_its_line(group_name: str, data_dir: str) -> None:
    def apply(self: Any, index: int, command: bytes) -> None:
        ctypes.PyDLL(None).sleep(600)  # unlike CDLL, this keeps the GIL

    group = raft_actors.start(group_name, bank(0, apply=apply), members=1, data_dir=data_dir)
    with pytest.raises(Timeout, match="a method of the state machine hangs in native code"):
        group.submit(b"100", timeout_s=10)
    group.shutdown(flush=False, flush_timeout_s=1)


@pytest.mark.slow
@pytest.mark.parametrize("has_archive", [False, True])
def test_a_timeout_limits_a_shutdown_whose_snapshot_hangs(
    group_name: str, data_dir: str, tmp_path: Path, caplog: pytest.LogCaptureFixture, has_archive: bool
) -> None:
    def snapshot(self: Any) -> Iterator[bytes]:
        if self.balance:
            hang()
        yield b"0"

    start = partial(raft_actors.start, group_name, members=1, data_dir=data_dir)
    if has_archive:
        start = partial(start, storage_path=tmp_path / "archive")
    group = start(bank(0, snapshot=snapshot))
    group.submit(b"100")
    began_s = time.monotonic()
    group.shutdown(flush_timeout_s=6, delete_data=has_archive)
    assert time.monotonic() - began_s < 45
    assert re.search(f"did not end within flush_timeout_s.*`snapshot` {HANGS_AT}", caplog.text)
    with start(bank(0)) as group:
        assert group.query(b"") == b"100"


def crash(group: raft_actors.Group, *members: int) -> None:
    """Ends the keeper and these members (by default all) without a shutdown."""
    group.membership.wait_for_all()  # a start may return while the keeper still adds members
    rows, peers, servers = eventually(lambda: all_running(group.name)), group.peers, group.servers
    end_keeper(group.name, keeper_of(group.name))
    for member in members or range(len(peers)):
        ray.kill(peers[member], no_restart=True)
        ray.kill(servers[member], no_restart=True)
        eventually(partial(has_ended, rows[member].pid or 0))
    if not members:
        group.close()
        eventually(lambda: not actors_of(group.name))


def await_answer(name: str, answer: bytes) -> None:
    """Waits until each of the three members has this answer in its own state."""
    eventually(lambda: [query_member(name, member, b"") for member in range(3)] == [answer] * 3)


def test_after_a_shutdown_new_code_changes_no_old_result_even_on_a_lagging_member(
    group_name: str, data_dir: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    group = raft_actors.start(group_name, bank(1), data_dir=data_dir)
    for _ in range(9):
        group.submit(b"100")
    await_answer(group_name, b"891")
    crash(group, 2)
    group.submit(b"100")
    kv.admin.save_snapshot(group_name, str(tmp_path / "backup"))
    group.shutdown()
    with raft_actors.start(group_name, bank(5), data_dir=data_dir) as group:
        assert group.submit(b"100") == b"1085"
        await_answer(group_name, b"1085")
    assert "final snapshot" not in caplog.text
    assert "replays" not in caplog.text
    raft_actors.start(group_name, bank(5, version=2)).close()
    assert "runs version 1 of its state machine" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("source", ["disks", "archive"])
def test_after_a_crash_another_version_is_refused_and_both_cures_work(
    group_name: str, data_dir: str, tmp_path: Path, caplog: pytest.LogCaptureFixture, source: str
) -> None:
    start = partial(raft_actors.start, group_name, data_dir=data_dir)
    if source == "archive":
        start = partial(start, storage_path=tmp_path / "archive", archive=kv.ArchiveConfig(take_over=True))

    def crash_and_be_refused(group: raft_actors.Group, version: int) -> None:
        if source == "archive":
            group.flush()
        crash(group)
        if source == "archive":
            shutil.rmtree(data_dir)
        with pytest.raises(StartFailed, match=rf"class of version {version}.*replays = \({version},\)"):
            start(bank(5, version=version + 1))
        kv.shutdown(group_name, flush=False)
        caplog.clear()

    group = start(bank(1))
    ray.get(group.peers[leader_of(group_name)].start.remote(b"100"))
    await_answer(group_name, b"99")
    crash_and_be_refused(group, 1)
    start(bank(1)).shutdown()
    assert "replays commands" in caplog.text
    group = start(bank(5, version=2))
    assert group.submit(b"100") == b"194"

    crash_and_be_refused(group, 2)
    start(bank(5, version=3, replays=(2,))).close()
    assert "replays commands" in caplog.text
    await_answer(group_name, b"194")


@pytest.mark.slow
def test_without_its_snapshots_a_log_of_two_versions_is_applied_by_one_class_after_the_other(
    group_name: str, data_dir: str
) -> None:
    start = partial(raft_actors.start, group_name, data_dir=data_dir)
    group = start(bank(1))
    group.submit(b"100")
    group.shutdown()
    group = start(bank(5, version=2))
    group.submit(b"100")
    crash(group)
    for snapshot in Path(data_dir).glob("*/*/*.snap"):
        snapshot.unlink()
    with pytest.raises(StartFailed, match="accepted by version 2"):
        start(bank(1))
    kv.shutdown(group_name, flush=False)
    start(bank(5, version=2)).close()
    await_answer(group_name, b"194")


@pytest.mark.slow
def test_a_single_member_that_refuses_old_commands_is_replaced(group_name: str, data_dir: str) -> None:
    group = raft_actors.start(group_name, bank(1), data_dir=data_dir)
    group.submit(b"100")
    group.shutdown()
    for snapshot in Path(data_dir).glob("*/2/*.snap"):
        snapshot.unlink()
    with raft_actors.start(group_name, bank(5, version=2), data_dir=data_dir) as group:
        eventually(lambda: "just replace this member" in str(row_of(group_name, 2).error))
        group.membership.replace(2)
        await_answer(group_name, b"99")


class Shop:
    """Counts commands."""

    def __init__(self) -> None:
        self.counts = {"sales": 0}

    def apply(self, index: int, command: bytes) -> bytes:
        self.counts[command.decode()] += 1
        return b""

    def query(self, request: bytes) -> bytes:
        return b" ".join(b"%d" % count for count in self.counts.values())

    def snapshot(self) -> Iterator[bytes]:
        yield json.dumps(self.counts).encode()

    def restore(self, chunks: Iterator[memoryview]) -> None:
        saved = json.loads(b"".join(chunks))
        self.counts = {name: saved.get(name, 0) for name in self.counts}


class VoucherShop(Shop):
    version = 2

    def __init__(self) -> None:
        self.counts = {"sales": 0, "vouchers": 0}


class RolledBackShop(Shop):
    replays = (2,)


REFUSED = r"written by version 2, and this class has version 1.*replays = \(2,\).*discards whatever its `restore`"


def sell(group: raft_actors.Group) -> raft_actors.Group:
    for command in (b"sales", b"vouchers", b"vouchers"):
        group.submit(command)
    return group


@pytest.mark.slow
@pytest.mark.parametrize("source", ["disks", "archive", "persister", "recover", "recover_from_archive"])
def test_an_older_class_refuses_a_newer_snapshot_and_the_right_class_finds_all_data(
    group_name: str, data_dir: str, tmp_path: Path, source: str
) -> None:
    start = partial(raft_actors.start, group_name, data_dir=data_dir)
    if source.endswith("archive"):
        start = partial(start, storage_path=tmp_path / "archive")
    if source == "persister":
        start = partial(start, storage=SqlitePersister)
    group = sell(start(VoucherShop, members=2 if source == "recover_from_archive" else 1))
    group.shutdown(delete_data=source == "archive")

    stale_job: Any = partial(start, Shop, members=1)
    if source == "recover":
        plan = kv.admin.plan_recovery(group_name, 0, data_dir=data_dir)
        stale_job = partial(kv.admin.recover, plan, force_new_cluster=True, state_machine=Shop, data_dir=data_dir)
    if source == "recover_from_archive":
        with start(VoucherShop) as group:
            lose_member_1(group, data_dir)
        stale_job = partial(kv.admin.recover_from_archive, group_name, state_machine=Shop)
    with pytest.raises(StartFailed, match=REFUSED):
        stale_job()
    assert not any(row.disk_fault for row in kv.status(group_name).members)
    kv.shutdown(group_name, flush=False)

    if source == "archive":  # the archive alone still has all data
        shutil.rmtree(data_dir)
        start = partial(start, members=1, archive=kv.ArchiveConfig(take_over=True))
    with start(VoucherShop) as group:
        assert group.query(b"") == b"1 2"


@pytest.mark.slow
def test_an_older_class_restores_no_newer_backup_and_the_guides_steps_roll_back(
    group_name: str, data_dir: str, tmp_path: Path
) -> None:
    start = partial(raft_actors.start, group_name, members=1, data_dir=data_dir)
    group = sell(start(VoucherShop))
    backup = kv.admin.save_snapshot(group_name, str(tmp_path / "backup")).path
    group.shutdown()
    start(RolledBackShop).shutdown()
    group = start(Shop)
    assert group.query(b"") == b"1"
    group.shutdown(delete_data=True)

    restore = partial(kv.admin.restore_snapshot, backup, group_name, members=1, data_dir=data_dir)
    with pytest.raises(raft_actors.BackupError, match=REFUSED):
        restore(state_machine=Shop)
    with restore(state_machine=VoucherShop) as group:
        assert group.query(b"") == b"1 2"


@pytest.mark.slow
def test_a_member_with_an_older_class_refuses_the_leaders_snapshot(
    group_name: str, data_dir: str, tmp_path: Path
) -> None:
    class ByNode(type):
        @property
        def version(cls) -> int:
            context = ray.get_runtime_context()
            is_member_2 = context.get_actor_id() and str(context.get_actor_name()).endswith("server:2")
            return 1 if is_member_2 and (tmp_path / "stale").exists() else 2

    class Mixed(VoucherShop, metaclass=ByNode):
        pass

    start = partial(raft_actors.start, group_name, Mixed, data_dir=data_dir)
    group = start()
    crash(group, 2)
    sell(group).shutdown()
    assert not list(Path(data_dir).glob("*/2/*.snap"))
    (tmp_path / "stale").touch()
    group = start()
    eventually(lambda: re.search(REFUSED, str(row_of(group_name, 2).error)) and row_of(group_name, 2).state == "failed")
    assert (row_of(group_name, 2).disk_fault, group.query(b"")) == (None, b"1 2")
    group.shutdown(flush=False)
    (tmp_path / "stale").unlink()
    with start():
        await_answer(group_name, b"1 2")


class Ledger:
    """Keeps deposits in an in-memory SQLite database."""

    fee = 1

    def __init__(self) -> None:
        self.database = sqlite3.connect(":memory:", check_same_thread=False, isolation_level=None)
        self.database.execute("create table deposits (id integer primary key, amount)")

    def apply(self, index: int, command: bytes) -> bytes:
        self.database.execute("insert into deposits (amount) values (?)", [int(command) - self.fee])
        return b"%d" % self.database.execute("select sum(amount) from deposits").fetchone()

    def query(self, request: bytes) -> bytes:
        return repr(self.database.execute("select * from deposits order by id").fetchall()).encode()

    def snapshot(self) -> Iterator[bytes]:
        yield self.database.serialize()

    def restore(self, chunks: Iterator[memoryview]) -> None:
        self.database.deserialize(b"".join(chunks))


class DearerLedger(Ledger):
    version, fee = 2, 5


class RolledBackLedger(Ledger):
    replays = (2,)


@pytest.mark.slow
def test_a_machine_on_sqlite_equals_a_plain_instance_after_everything_that_happens_to_a_group(
    group_name: str, data_dir: str, tmp_path: Path, caplog: pytest.LogCaptureFixture, request: pytest.FixtureRequest
) -> None:
    start = partial(raft_actors.start, group_name, data_dir=data_dir, storage_path=tmp_path / "archive")
    plain, group = Ledger(), start(Ledger)
    request.addfinalizer(plain.database.close)

    def deposit() -> None:
        for amount in (b"100", b"20", b"7"):
            assert group.submit(amount, timeout_s=30) == plain.apply(0, amount)
        await_answer(group_name, plain.query(b""))

    deposit()
    for process in ("pid", "server_pid"):
        kill_process(getattr(row_of(group_name, leader_of(group_name)), process))
        deposit()
    kv.admin.save_snapshot(group_name, str(tmp_path / "backup"))
    deposit()

    group.flush()
    crash(group)
    shutil.rmtree(data_dir)
    group = start(Ledger, archive=kv.ArchiveConfig(take_over=True))
    assert group.began == "restored"
    deposit()

    caplog.clear()
    group.shutdown()
    plain.fee, group = DearerLedger.fee, start(DearerLedger)
    deposit()
    group.membership.replace((leader_of(group_name) + 1) % 3)
    deposit()

    group.shutdown(delete_data=True)  # the archive's snapshot alone lets another version continue
    plain.fee, group = Ledger.fee, start(RolledBackLedger)
    deposit()
    group.close()
    assert "final snapshot" not in caplog.text
    assert "replays" not in caplog.text


@pytest.mark.slow
def test_the_guides_steps_undo_a_wrong_snapshot(group_name: str, data_dir: str, tmp_path: Path) -> None:
    forgetful = bank(1, snapshot=lambda self: iter([b"0"]))
    group = raft_actors.start(group_name, forgetful, data_dir=data_dir)
    group.submit(b"100")
    group.shutdown()
    group = raft_actors.start(group_name, bank(5, version=2), data_dir=data_dir)
    await_answer(group_name, b"0")
    copies = {member_path(data_dir, group_name, MemberId(each)): tmp_path / f"copy-{each}" for each in range(3)}
    for directory, copy in copies.items():
        shutil.copytree(directory, copy)
    group.shutdown()
    for directory, copy in copies.items():
        max(copy.glob("snap-*.snap")).unlink()
        shutil.rmtree(directory)
        shutil.copytree(copy, directory)
    with raft_actors.start(group_name, bank(1), data_dir=data_dir):
        await_answer(group_name, b"99")


@pytest.mark.slow
def test_the_guides_steps_keep_the_only_member_that_a_wrong_restore_has_spared(group_name: str, data_dir: str) -> None:
    forgetful = bank(1, restore=lambda self, chunks: list(chunks))
    group = raft_actors.start(group_name, forgetful, data_dir=data_dir)
    group.submit(b"100")
    for member in (1, 2):
        eventually(lambda member=member: query_member(group_name, member, b"") == b"99")
        save_snapshot(group.peers[member])
        kill_process(row_of(group_name, member).server_pid)
        eventually(lambda member=member: query_member(group_name, member, b"") == b"0")
    group.submit(b"11")
    eventually(lambda: "differs from the majority's" in str(row_of(group_name, 0).error))
    assert group.query(b"") == b"10"

    with pytest.raises(PeerFailed):
        group.shutdown()
    plan = kv.admin.plan_recovery(group_name, 0, data_dir=data_dir)
    with kv.admin.recover(plan, force_new_cluster=True, state_machine=bank(1), data_dir=data_dir) as group:
        assert group.query(b"") == b"109"
