"""`put_all` writes the items of `raft-kv load` in concurrent batches, and reports how far it got.

The store is a fake.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import pytest

from raft_actors.errors import NoQuorum, OperationError, Timeout
from raft_actors.kv.admin.saved_names import QueueName
from raft_actors.kv.cli.input_files import FileLayout, InputFile, InputItem
from raft_actors.kv.cli.load import BATCH_BYTES_MAX, BATCH_COUNT_MAX, OPEN_MAX, LoadStopped, put_all
from raft_actors.kv.errors import BATCH_TOO_LARGE, KEY_TOO_LARGE, QUEUE_FULL


class FakeStore:
    """Fails each key for which `end` returns an error. Batches complete only when one is awaited, the newest first."""

    def __init__(self, end: Callable[[str], BaseException | None] = lambda _: None) -> None:
        self.values: dict[str, object] = {}
        self.open: list[LazyFuture] = []
        self.open_max = self.batches = 0
        self.queues: dict[str, list[list[object]]] = {}
        self._end = end

    def queue(self, name: str) -> SimpleNamespace:
        def load(items: list[tuple[object, object]]) -> None:
            assert not self.open, "an item may need the keys that are under way"
            if (failure := self._end(name)) is not None:
                raise failure
            self.queues.setdefault(name, []).append([value for value, _ in items])

        return SimpleNamespace(_load=load)

    def submit_put_many(
        self, values: Mapping[str, object], *, timeout_s: float | None = None
    ) -> Future[dict[str, int]]:
        under_way = {key for each in self.open for key in each.values}
        assert not under_way & values.keys(), "a key is in two batches under way"
        self.open.append(LazyFuture(self, values))
        self.open_max = max(self.open_max, len(self.open))
        self.batches += 1
        return self.open[-1]

    def put(self, key: str, value: object, *, ttl_s: float | None = None, timeout_s: float | None = None) -> int:
        failure = self._end(key)
        if failure is not None:
            raise failure
        self.values[key] = value
        return 1

    def end_all(self) -> None:
        while self.open:
            batch = self.open.pop()
            failure = next(filter(None, map(self._end, batch.values)), None)
            if failure is None:
                self.values.update(batch.values)
                batch.set_result(dict.fromkeys(batch.values, 1))
            else:
                batch.set_exception(failure)


class LazyFuture(Future[dict[str, int]]):
    """Completes only when it is waited for."""

    def __init__(self, store: FakeStore, values: Mapping[str, object]) -> None:
        super().__init__()
        self._store = store
        self.values = values

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self._store.end_all()
        return super().exception(timeout)


def items(*keys: str, size_bytes: int = 10) -> Iterator[InputItem]:
    for line, key in enumerate(keys, start=1):
        yield InputItem(place=f"in:{line}", key=key, value=line, size_bytes=size_bytes)


def read(data: bytes, file_name: str) -> InputFile:
    return InputFile(io.BytesIO(data), FileLayout(input_format="csv", no_header=True), file_name)


def load(store: Any, source: Iterable[InputItem]) -> int:
    return put_all(store, source, written=lambda _: None)


TOO_LARGE = KEY_TOO_LARGE.of(size_bytes=9, size_bytes_max=8)


class TestWriting:
    def test_all_items_are_written_and_their_bytes_reported(self) -> None:
        store, told = FakeStore(), list[int]()
        assert put_all(store, items("a", "b"), written=told.append) == 2
        assert (store.values, sum(told)) == ({"a": 1, "b": 2}, 20)

    def test_batches_are_under_way_together_but_never_more_than_the_bound(self) -> None:
        store, count = FakeStore(), 10 * OPEN_MAX * BATCH_COUNT_MAX
        assert load(store, items(*map(str, range(count)))) == len(store.values) == count
        assert (store.batches, store.open_max) == (10 * OPEN_MAX, OPEN_MAX)

    def test_queue_items_are_written_after_all_keys_and_in_order(self) -> None:
        store, half = FakeStore(), BATCH_BYTES_MAX // 2
        assert load(store, items("a", *map(QueueName, "xxxyy"), "b", size_bytes=half)) == 7
        assert store.values == {"a": 1, "b": 7}
        assert store.queues == {"x": [[2, 3], [4]], "y": [[5, 6]]}

    def test_the_work_for_a_queue_item_does_not_grow_with_its_batch(self) -> None:
        additions: list[int] = []

        class Size(int):
            def __radd__(self, other: int) -> int:
                additions.append(other)
                return other + int(self)

        assert load(FakeStore(), items(*map(QueueName, "x" * 100), size_bytes=Size(1))) == 100
        assert 100 <= len(additions) <= 300

    def test_a_rejected_queue_item_stops_the_load(self) -> None:
        store = FakeStore(lambda name: QUEUE_FULL.of(count=1, count_max=1) if name == "x" else None)
        with pytest.raises(LoadStopped, match=r"^in:2: the queue has .*\(written: 1, unknown: 0, not written: 2\)"):
            load(store, items("a", *map(QueueName, "xxy")))

    def test_a_batch_is_bounded_in_bytes_too(self) -> None:
        store = FakeStore()
        assert load(store, items("a", "b", "c", size_bytes=BATCH_BYTES_MAX // 2)) == 3
        assert store.batches == 2

    def test_the_last_line_of_a_duplicate_key_wins(self) -> None:
        store = FakeStore()
        assert load(store, items("a", "b", "a", "c", "b", "a")) == 6
        assert store.values == {"a": 6, "b": 5, "c": 4}

    def test_a_rejected_batch_is_retried_line_by_line_to_find_the_bad_line(self) -> None:
        store = FakeStore(lambda key: TOO_LARGE if key == "b" else None)
        with pytest.raises(LoadStopped) as stopped:
            load(store, items("a", "b", "c"))
        assert str(stopped.value).startswith("in:2: the key has 9 bytes")
        assert (stopped.value.written, stopped.value.not_written, stopped.value.unknown) == (1, 1, 0)
        assert store.values == {"a": 1}

    def test_a_rejection_before_anything_is_sent_names_its_line_too(self) -> None:
        class Rejects(FakeStore):
            def submit_put_many(
                self, values: Mapping[str, object], *, timeout_s: float | None = None
            ) -> Future[dict[str, int]]:
                raise TOO_LARGE

        with pytest.raises(LoadStopped, match=r"^in:3: the key .*\(written: 2, unknown: 0, not written: 1\)"):
            load(Rejects(lambda key: TOO_LARGE if key == "c" else None), items("a", "b", "c"))

    def test_a_batch_that_only_was_too_large_is_written_line_by_line(self) -> None:
        class Rejects(FakeStore):
            def submit_put_many(
                self, values: Mapping[str, object], *, timeout_s: float | None = None
            ) -> Future[dict[str, int]]:
                raise BATCH_TOO_LARGE.of(size_bytes=9, size_bytes_max=8)

        store = Rejects()
        assert load(store, items("a", "b")) == 2
        assert store.values == {"a": 1, "b": 2}

    @pytest.mark.parametrize(
        ("failure", "counts"),
        [
            (Timeout("no answer"), "written: 0, unknown: 2, not written: 0"),
            (NoQuorum("no leader"), "written: 0, unknown: 0, not written: 2"),
        ],
    )
    def test_an_unknown_outcome_is_not_reported_as_unwritten(self, failure: OperationError, counts: str) -> None:
        with pytest.raises(LoadStopped, match=rf"^in:1: no .*\({counts}\)"):
            load(FakeStore(lambda _: failure), items("a", "b"))

    def test_after_a_failure_nothing_more_is_begun(self) -> None:
        store = FakeStore(lambda _: NoQuorum("no leader"))
        with pytest.raises(LoadStopped):
            load(store, items(*map(str, range(100 * BATCH_COUNT_MAX))))
        assert store.batches == OPEN_MAX

    def test_a_bad_line_ends_the_load_after_all_lines_before_it_were_written(self) -> None:
        store = FakeStore()
        source = read(b"a,1\nb,2\nbad\nc,3\n", "words.csv")
        with pytest.raises(LoadStopped, match=r"^words\.csv:3: expected .*\(written: 2, unknown: 0, not written: 0\)"):
            load(store, source)
        assert store.values == {"a": "1", "b": "2"}

    def test_a_bad_line_does_not_hide_that_a_put_before_it_failed(self) -> None:
        source = read(b"a,1\nbad\n", "in")
        with pytest.raises(LoadStopped, match=r"^in:2: expected .*; in:1: no leader \("):
            load(FakeStore(lambda _: NoQuorum("no leader")), source)

    def test_ctrl_c_reports_batches_in_flight_as_unknown(self) -> None:
        def interrupted() -> Iterator[InputItem]:
            yield from items(*map(str, range(BATCH_COUNT_MAX + 1)))
            raise KeyboardInterrupt

        with pytest.raises(LoadStopped, match=r"^interrupted \(written: 0, unknown: 500, not written: 0\)"):
            load(FakeStore(), interrupted())

    def test_an_unexpected_exception_propagates(self) -> None:
        with pytest.raises(ZeroDivisionError):
            load(FakeStore(lambda _: ZeroDivisionError()), items("a"))
