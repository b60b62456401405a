"""`JournalBackend` keeps Optuna's journal in a store. Optuna's storage suite and our own tests run on `kv_store`."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from optuna.storages import JournalStorage
from optuna.testing.pytest_storages import StorageTestCase

from raft_actors import ConfigError, IncompatibleVersion, kv
from raft_actors.addons.optuna import journal
from raft_actors.kv.testing import memory_store
from raft_actors.optuna import JournalBackend
from raft_actors.server.machine import BatchMachine
from tests.support import error_cases


@pytest.fixture
def backend(kv_store: kv.Client) -> JournalBackend:
    return JournalBackend(kv_store)


@pytest.fixture
def storage(backend: JournalBackend) -> JournalStorage:
    return JournalStorage(backend)


@pytest.mark.long
class TestOptunasOwnSuite(StorageTestCase):
    pass


def records(*numbers: Any) -> list[dict[str, Any]]:
    return [{"n": number} for number in numbers]


def test_reads_begin_anywhere_and_go_through_pages(backend: JournalBackend, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "PAGE_RECORDS", 3)
    backend.append_logs(records(*range(9)))
    for first in (4, 0, 9, 3, 8, 12):
        assert list(backend.read_logs(first)) == records(*range(first, 9))
        assert list(pickle.loads(pickle.dumps(backend)).read_logs(first)) == records(*range(first, 9))


def test_a_reader_asks_only_for_its_last_record_and_what_is_new(
    backend: JournalBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend.append_logs(records(0, 1, 2))
    assert next(iter(backend.read_logs(1))) == {"n": 1}  # Optuna also stops early if a record raises
    peek, pages = kv.types.Queue.peek, []
    monkeypatch.setattr(
        kv.types.Queue, "peek", lambda *given, **options: pages.append(peek(*given, **options)) or pages[-1]
    )
    assert (list(backend.read_logs(2)), [len(page) for page in pages]) == (records(2), [2])


@pytest.mark.long
def test_concurrent_writers_need_one_command_per_record_and_read_one_order(
    backend: JournalBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(writer: int) -> list[dict[str, Any]]:
        own, seen = pickle.loads(pickle.dumps(backend)), []
        for number in range(10):
            own.append_logs(records([writer, number]))
            seen += own.read_logs(len(seen))
            assert {"n": [writer, number]} in seen
        return seen

    apply, commands = BatchMachine.apply_batch, []
    monkeypatch.setattr(BatchMachine, "apply_batch", lambda own, batch: commands.extend(batch) or apply(own, batch))
    with ThreadPoolExecutor(16) as threads:
        views = list(threads.map(write, range(16)))
    whole = list(backend.read_logs(0))
    assert len(whole) == 160 == len(commands)
    assert all(view == whole[: len(view)] for view in views)


@pytest.mark.long
def test_records_above_the_value_limit_round_trip_and_are_deleted_with_the_journal() -> None:
    with memory_store(config=kv.Config(limits=kv.Limits(value_bytes_max=100))) as store:
        backend, neighbour = JournalBackend(store, "a"), JournalBackend(store, "a/b")
        logs = records(*("é" * 40, *("x" * size for size in range(70, 200))))
        for each in (backend, neighbour):
            each.append_logs(logs)
        assert list(backend.read_logs(0)) == logs
        backend.delete()
        assert (list(JournalBackend(store, "a").read_logs(0)), list(neighbour.read_logs(0))) == ([], logs)
        neighbour.delete()
        assert store.quota().state_bytes == 0


def fail_puts(monkeypatch: pytest.MonkeyPatch, outcome: Callable[[], tuple[bool, kv.OperationError | None]]) -> None:
    """Patches writes. For each attempt, `outcome()` returns whether the write happens, and what it raises."""
    put = JournalBackend._write

    def failing(*given: Any, **options: Any) -> None:
        is_made, failure = outcome()
        if is_made:
            put(*given, **options)
        if failure is not None:
            raise failure

    monkeypatch.setattr(JournalBackend, "_write", failing)


UNKNOWN = kv.errors.ServiceUnavailable("the session expired", outcome="unknown")


@pytest.mark.parametrize("is_made", [True, False])
def test_an_unknown_outcome_ends_in_one_record(
    backend: JournalBackend, monkeypatch: pytest.MonkeyPatch, is_made: bool
) -> None:
    fail_puts(monkeypatch, iter([(is_made, UNKNOWN), (is_made, UNKNOWN), (True, None)]).__next__)
    backend.append_logs(records(1))
    assert list(backend.read_logs(0)) == records(1)


def test_an_unknown_outcome_stays_unknown_after_a_rejection_and_at_the_deadline(
    kv_store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    outcomes = iter([(True, UNKNOWN), (False, kv.NoQuorum("no leader", outcome="not_done"))])
    fail_puts(monkeypatch, lambda: next(outcomes, (False, UNKNOWN)))
    for timeout_s in (60, 0.01):
        with error_cases.SESSION_LOST.raises():
            JournalBackend(kv_store, timeout_s=timeout_s).append_logs(records(1))


def test_a_full_store_rejects_at_once(backend: JournalBackend, kv_store: kv.Client) -> None:
    kv_store.set_quota(1)
    with pytest.raises(kv.StoreFull):
        backend.append_logs(records(1))


def test_a_rejected_large_record_uses_no_quota(backend: JournalBackend, kv_store: kv.Client) -> None:
    kv_store.set_quota(3 * 2**19)
    with pytest.raises(kv.StoreFull):
        backend.append_logs(records("x" * 2**21))
    assert kv_store.quota().state_bytes == 0


def test_a_large_record_with_an_unknown_outcome_keeps_its_parts(
    backend: JournalBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_puts(monkeypatch, iter([(True, UNKNOWN), (False, kv.NoQuorum("no leader", outcome="not_done"))]).__next__)
    with error_cases.SESSION_LOST.raises():
        backend.append_logs(records("x" * 2**20))
    assert list(backend.read_logs(0)) == records("x" * 2**20)


def test_format_1_stays_readable_and_a_newer_format_is_rejected(backend: JournalBackend, kv_store: kv.Client) -> None:
    kv_store.put_many({"optuna/default/k/0": '{"n"', "optuna/default/k/1": ":2}"})
    items = [
        {"format": 1, "id": "a", "after": "", "json": '{"n":1}', "later": 0},
        {"format": 1, "id": "k", "after": "a", "key": "k", "parts": 2},
        {"format": 2},
    ]
    kv_store.queue("optuna/default").put_nowait_batch(items)
    logs = backend.read_logs(0)
    assert [next(logs), next(logs)] == records(1, 2)
    with pytest.raises(IncompatibleVersion, match="format 2"):
        next(logs)


def test_a_record_from_before_the_first_release_is_rejected(backend: JournalBackend, kv_store: kv.Client) -> None:
    kv_store.queue("optuna/default").put({"format": 1, "json": '{"n":1}'})
    with pytest.raises(IncompatibleVersion, match=r"from before raft-actors 1\.0\.0"):
        next(backend.read_logs(0))


def test_bad_arguments_are_rejected(kv_store: kv.Client) -> None:
    for store, name, timeout_s in [("jobs", "a", 1), (kv_store.aio, "a", 1), (kv_store, 1, 1), (kv_store, "a", 0)]:
        with pytest.raises(ConfigError):
            JournalBackend(store, name, timeout_s=timeout_s)


def test_a_lost_lock_of_the_caller_rejects_no_record(backend: JournalBackend, kv_store: kv.Client) -> None:
    large = "x" * 2**21
    with pytest.raises(kv.LeaseEnded, match="before its block did"), kv_store.lock("x") as held:  # noqa: PT012
        kv_store.end_lease(held.id)
        backend.append_logs(records(0))
        backend.append_logs(records(large))
        assert list(backend.read_logs(0)) == records(0, large)
        backend.delete()
