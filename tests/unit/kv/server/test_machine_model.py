"""Property tests: on random calls, `KVMachine` gives the same results and rejections as `Model`, a plain dict."""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raft_actors.errors import OperationError
from raft_actors.kv.config import Limits
from raft_actors.kv.errors import SizeLimitExceeded, TypeMismatch, VersionMismatch
from raft_actors.kv.protocol.commands import VALUE_KINDS, ConditionKind, Scanned
from raft_actors.kv.protocol.encoded import ValueKind, Versioned
from raft_actors.kv.server.machine import KVMachine
from tests.support.kv.store import GONE, Store, to_encoded

pytestmark = pytest.mark.cpu_only

LIMITS = Limits(key_bytes_max=8, value_bytes_max=24, batch_bytes_max=128)

NAMES = ["a", "ab", "b", "é", "\U0001f600"]
KEYS = st.sampled_from(NAMES)
VALUES = st.one_of(
    st.sampled_from([None, 7, 7.0, (1, 2), {"a": 1}, {1: 2}]),
    st.text("xé", max_size=14),
    st.binary(max_size=27),
    st.lists(st.sampled_from([1, "y", (2,), [3]]), max_size=9),
)
CHANGES = st.dictionaries(KEYS, st.one_of(VALUES, st.just(GONE)), max_size=3)
VERSION_KINDS = {
    ConditionKind.VERSION_IS: operator.eq,
    ConditionKind.VERSION_IS_NOT: operator.ne,
    ConditionKind.VERSION_BELOW: operator.lt,
    ConditionKind.VERSION_AT_MOST: operator.le,
    ConditionKind.VERSION_ABOVE: operator.gt,
    ConditionKind.VERSION_AT_LEAST: operator.ge,
}
VERSIONS = st.one_of(st.none(), st.integers(0, 12))
CALLS = st.one_of(
    st.tuples(st.just("put"), KEYS, VALUES, VERSIONS),
    st.tuples(st.just("append"), KEYS, VALUES),
    st.tuples(st.just("append"), KEYS, st.sampled_from(["x", "é", "", b"", b"z", [1]])),
    st.tuples(st.just("delete"), KEYS, VERSIONS),
    st.tuples(st.just("put_many"), st.dictionaries(KEYS, VALUES, max_size=5)),
    st.tuples(
        st.just("commit"),
        st.lists(
            st.one_of(
                st.tuples(st.sampled_from(list(VERSION_KINDS)), KEYS, st.integers(0, 12)),
                st.tuples(st.sampled_from(list(VALUE_KINDS)), KEYS, VALUES),
            ),
            max_size=2,
        ),
        CHANGES,
        CHANGES,
    ),
)


class Model:
    """The documented behaviour of the store, on a dict."""

    def __init__(self) -> None:
        self.items: dict[str, Versioned[Any]] = {}
        self.writes = 0

    def write(self, key: str, value: Any) -> int:
        self.writes += 1
        self.items[key] = Versioned(value, self.writes)
        return self.writes

    def check(self, key: str, if_version: int | None) -> None:
        current = self.items[key].version if key in self.items else 0
        if if_version not in (None, current):
            raise VersionMismatch("", current=current)

    def put(self, key: str, value: Any, if_version: int | None) -> int:
        check_size(value)
        self.check(key, if_version)
        return self.write(key, value)

    def append(self, key: str, value: Any) -> int:
        check_size(value)
        if not is_appendable(value):
            raise TypeMismatch("")
        if key not in self.items:
            return self.write(key, value)
        before = self.items[key].value
        if type(before) is not type(value):
            raise TypeMismatch("")
        check_size(before + value)
        return self.write(key, before + value)

    def delete(self, key: str, if_version: int | None) -> bool:
        self.check(key, if_version)
        if key not in self.items:
            return False
        del self.items[key]
        self.writes += 1
        return True

    def put_many(self, values: dict[str, Any]) -> dict[str, int]:
        for value in values.values():
            check_size(value)
        return {key: self.write(key, value) for key, value in values.items()}

    def commit(
        self, conditions: list[tuple[ConditionKind, str, Any]], then: dict[str, Any], otherwise: dict[str, Any]
    ) -> tuple[int | None, dict[str, int]]:
        for value in (*then.values(), *otherwise.values()):
            if value is not GONE:
                check_size(value)
        failed = next((place for place, each in enumerate(conditions) if not self.holds(*each)), None)
        numbers = {}
        for key, value in (then if failed is None else otherwise).items():
            if value is not GONE:
                numbers[key] = self.write(key, value)
            else:
                numbers[key] = self.writes if self.delete(key, None) else 0
        return failed, numbers

    def holds(self, kind: ConditionKind, key: str, operand: Any) -> bool:
        found = self.items.get(key)
        if kind in VERSION_KINDS:
            return VERSION_KINDS[kind](0 if found is None else found.version, operand)
        is_equal = found is not None and to_encoded(found.value) == to_encoded(operand)
        if kind not in (ConditionKind.VALUE_IS, ConditionKind.VALUE_IS_NOT):
            is_equal = found is not None and found.value == operand
        return is_equal is (kind in (ConditionKind.VALUE_IS, ConditionKind.VALUE_EQUALS, ConditionKind.PLAIN_EQUALS))


def check_size(value: Any) -> None:
    if to_encoded(value).size_bytes > LIMITS.value_bytes_max:
        raise SizeLimitExceeded("", code="ValueTooLarge")


def is_appendable(value: Any) -> bool:
    return to_encoded(value).kind in (ValueKind.STR, ValueKind.BYTES, ValueKind.LIST)


def outcome(call: Callable[[], Any]) -> Any:
    try:
        return call()
    except OperationError as rejected:
        return rejected.code, getattr(rejected, "current", None)


def perform(store: Store | Model, name: str, arguments: tuple[Any, ...]) -> Any:
    if isinstance(store, Store) and name in ("put", "delete"):
        *arguments_only, if_version = arguments
        return outcome(lambda: getattr(store, name)(*arguments_only, if_version=if_version))
    return outcome(lambda: getattr(store, name)(*arguments))


class TestTheMachineIsADict:
    @pytest.mark.long
    @settings(max_examples=200)
    @given(st.lists(CALLS, max_size=25), st.integers(0, 25))
    def test_random_calls_agree_with_the_model(self, calls: list[tuple[Any, ...]], read_at: int) -> None:
        store, model = Store(LIMITS), Model()
        for number, (name, *arguments) in enumerate(calls):
            answer = perform(store, name, tuple(arguments))
            if name in ("put_many", "commit") and answer == ("BatchTooLarge", None):
                continue  # the model does not know how many bytes a command has; test_machine.py does
            assert answer == perform(model, name, tuple(arguments))
            if number == read_at:  # joins the parts half way
                assert_equal(store, model)
        assert_equal(store, model)
        copy = Store(LIMITS)
        copy.machine.restore(map(memoryview, store.snapshot()))
        assert_equal(copy, model)
        assert copy.snapshot() == store.snapshot()


class TestARange:
    @pytest.mark.long
    @settings(max_examples=300)
    @example([("put", "a", 1, None), ("put", "b", 1, None)], [("delete", "a", None)], "", None, 5)  # an older key goes
    @given(
        st.lists(CALLS, max_size=8),
        st.lists(CALLS, max_size=4),
        st.sampled_from(["", "a", "b"]),
        st.one_of(st.none(), KEYS),
        st.integers(1, 5),
    )
    def test_a_range_condition_holds_exactly_if_keys_and_versions_are_unchanged(
        self, before: list[Any], after: list[Any], prefix: str, start_after: str | None, limit: int
    ) -> None:
        store = Store(LIMITS)
        for name, *arguments in before:
            perform(store, name, tuple(arguments))
        page = store.page(prefix, start_after=start_after, limit=limit)
        last = list(page.items)[-1] if page.more else None

        def present() -> dict[str, int]:
            return {
                key: found.version
                for key in NAMES
                if (found := store.get_versioned(key)[0])
                and key.startswith(prefix)
                and (start_after is None or key > start_after)
                and (last is None or key <= last)
            }

        was = present()
        for name, *arguments in after:
            perform(store, name, tuple(arguments))
        newest = max((found.version for found in page.items.values()), default=0)
        scanned = Scanned(start_after and start_after.encode(), last and last.encode(), len(page.items), newest)
        failed, _ = store.commit([(ConditionKind.RANGE_IS, prefix, scanned)], {}, {})
        assert (failed is None) is (present() == was)


def assert_equal(store: Store, model: Model) -> None:
    names = sorted(model.items, key=str.encode)
    assert [store.get_versioned(name) for name in names] == [[model.items[name]] for name in names]
    assert walk(store) == {name: model.items[name].value for name in names}
    assert list(walk(store)) == names
    assert (store.machine.write_count, len(store.machine)) == (model.writes, len(names))


def walk(store: Store) -> dict[str, Any]:
    seen: dict[str, Any] = {}
    while True:
        after = next(reversed(seen)) if seen else None
        seen |= store.scan(start_after=after, limit=2)
        if not store.page(start_after=after, limit=2).more:
            return seen


class Recorder(Store):
    """Keeps the command that it was asked to apply."""

    command = b""

    def apply(self, command: bytes) -> bytes:
        self.command = command
        return super().apply(command)


class TestNothingAClientSendsStopsAMember:
    @given(st.binary(max_size=60))
    def test_random_bytes_never_raise(self, junk: bytes) -> None:
        machine = KVMachine(LIMITS)
        assert machine.apply(1, junk)
        assert machine.query(junk)

    @settings(max_examples=30)
    @given(CALLS, st.data())
    def test_a_corrupted_command_has_the_same_effect_on_two_machines(
        self, call: tuple[Any, ...], data: st.DataObject
    ) -> None:
        recorder = Recorder(LIMITS)
        perform(recorder, call[0], call[1:])
        command = bytearray(recorder.command)
        command[data.draw(st.integers(0, len(command) - 1))] = data.draw(st.integers(0, 255))
        one, other = KVMachine(LIMITS), KVMachine(LIMITS)
        assert one.apply(1, bytes(command)) == other.apply(1, bytes(command))
        assert list(one.snapshot()) == list(other.snapshot())
