"""How Python values are encoded for the store.

*Native* values (numbers, text, bytes and containers of them) round-trip exactly. Any other value is *opaque*: it is
pickled, unless `allow_pickle` is false.
"""

from __future__ import annotations

import contextlib
import copyreg
import datetime
import decimal
import enum
import logging
import math
import pickle
import random
import struct
import threading
import tracemalloc
from collections import OrderedDict, defaultdict, namedtuple
from typing import Any

import msgpack
import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors.kv.errors import InvalidArgument, PickleForbidden, TypeMismatch, ValueUnreadable
from raft_actors.kv.pickling import pickles, type_rules
from raft_actors.kv.protocol import values
from raft_actors.kv.protocol.encoded import Encoded, ValueKind
from raft_actors.kv.protocol.values import DEPTH_MAX, LOGGED_MAX, _log_pickled, decode, encode
from tests.support import error_cases
from tests.support.kv.random_values import damaged, exactly, random_array, random_list
from tests.support.strategies import CHARACTERS

MIB = 1024 * 1024
Point = namedtuple("Point", "x y")


class Colour(enum.IntEnum):
    RED = 1


def native(value: Any) -> Encoded:
    return encode(value, allow_pickle=False, value_bytes_max=MIB)


def same(one: Any, other: Any) -> bool:
    """Equal in type, order and, for floats, in every bit."""
    if type(one) is not type(other):
        return False
    if type(one) is float:
        return struct.pack("<d", one) == struct.pack("<d", other)
    if type(one) in (list, tuple):
        return len(one) == len(other) and all(map(same, one, other, strict=True))
    if type(one) is dict:
        return list(one) == list(other) and all(map(same, one.values(), other.values(), strict=True))
    return bool(one == other)


def nested(depth: int, wrap: Any) -> Any:
    value: Any = None
    for _ in range(depth - 1):
        value = wrap(value)
    return value


LEAVES = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(2**63), 2**63 - 1),
    st.floats(),
    st.text(CHARACTERS),
    st.binary(),
)
NATIVE = st.recursive(
    LEAVES,
    lambda inner: st.one_of(
        st.lists(inner, max_size=5),
        st.lists(inner, max_size=5).map(tuple),
        st.dictionaries(st.text(CHARACTERS, max_size=5), inner, max_size=5),
    ),
    max_leaves=12,
)


class TestNativeValuesComeBackExactly:
    @pytest.mark.long
    @settings(max_examples=25)
    @given(NATIVE)
    def test_any_native_value(self, value: Any) -> None:
        assert same(decode(native(value), allow_pickle=False), value)

    @pytest.mark.parametrize(
        "value",
        [
            True,
            1,
            1.0,
            -0.0,
            math.nan,
            -math.nan,
            math.inf,
            struct.unpack("<d", b"\x01\x00\x00\x00\x00\x00\xf8\x7f")[0],
            2**63 - 1,
            -(2**63),
            "",
            "\x00é\U0001f600",
            b"",
            [],
            (),
            {},
            (1, [2, (3, {"a": (4,)})], ()),
            [(1, 2), [(), [()]]],
            {"b": 1, "a": (True, None)},
            nested(DEPTH_MAX, lambda inner: [inner]),
            nested(DEPTH_MAX, lambda inner: (inner,)),
            nested(DEPTH_MAX, lambda inner: {"": inner}),
            nested(DEPTH_MAX - 1, lambda inner: ([inner],) if inner is None else (inner,)),
            list(range(70_000)),
        ],
        ids=lambda value: f"{type(value).__name__}",
    )
    def test_edge_cases(self, value: Any) -> None:
        assert same(decode(native(value), allow_pickle=False), value)

    @pytest.mark.parametrize(
        ("value", "data"),
        [
            (None, b"\x00\xc0"),
            (True, b"\x00\xc3"),
            (5, b"\x00\x05"),
            (1.5, b"\x00\xcb\x3f\xf8\x00\x00\x00\x00\x00\x00"),
            ("é", b"\x01\xc3\xa9"),
            (b"\xff", b"\x02\xff"),
            ([1, "a"], b"\x03\x01\xa1a"),
            ({"a": 1}, b"\x00\x81\xa1a\x01"),
            ((1,), b"\x00\xd5\x01\x91\x01"),
        ],
    )
    def test_golden_bytes(self, value: Any, data: bytes) -> None:
        assert native(value) == Encoded(data)

    @pytest.mark.parametrize(("one", "other"), [("aé", "b"), (b"a", b""), ([1, [2]], [(3,)]), ([], [4])])
    def test_concatenating_values_concatenates_their_encodings(self, one: Any, other: Any) -> None:
        assert native(one + other).data == native(one).data + native(other).data[1:]


NOT_NATIVE = [
    2**63,
    -(2**63) - 1,
    [2**64],
    Colour.RED,
    OrderedDict(a=1),
    Point(1, 2),
    {1: "a"},
    {b"a": 1},
    {("a",): 1},
    {"a": {2: 3}},
    bytearray(b"a"),
    {1, 2},
    1j,
    defaultdict(list, a=[1]),
    datetime.datetime(2026, 1, 1),
    decimal.Decimal("0.1"),
    pd.Timestamp("2026-01-01"),
    [msgpack.ExtType(1, b"\x90")],
    msgpack.Timestamp(1),
    nested(DEPTH_MAX + 1, lambda inner: [inner]),
    nested(DEPTH_MAX + 1, lambda inner: (inner,)),
]


class TestWhatIsNotNativeIsOpaque:
    @pytest.mark.parametrize("value", NOT_NATIVE, ids=lambda value: type(value).__name__)
    def test_an_opaque_value_is_pickled_as_a_whole_or_rejected(self, value: Any) -> None:
        with pytest.raises(TypeMismatch, match="convert it"):
            native(value)
        encoded = encode(value, value_bytes_max=MIB)
        assert encoded.kind is ValueKind.OPAQUE
        assert same(decode(encoded), value)
        with pytest.raises(PickleForbidden):
            decode(encoded, allow_pickle=False)

    def test_a_ray_object_ref_is_rejected_even_if_nested(self) -> None:
        """Storing the reference would not keep its object alive."""
        reference = type("ObjectRef", (), {"__module__": "ray._raylet"})()
        for value in (reference, {"weights": [reference]}):
            with pytest.raises(TypeMismatch, match="store the value itself"):
                encode(value, value_bytes_max=MIB)

    def test_an_unpicklable_value_is_rejected(self) -> None:
        with pytest.raises(TypeMismatch, match="cannot be pickled either"):
            encode(threading.Lock(), value_bytes_max=MIB)

    def test_a_value_that_contains_itself_is_pickled(self) -> None:
        loop: list[Any] = []
        loop.append(loop)
        copy = decode(encode(loop, value_bytes_max=MIB))
        assert copy[0] is copy

    def test_a_value_that_expands_exponentially_is_rejected_early(self) -> None:
        value: Any = 0
        for _ in range(DEPTH_MAX - 1):
            value = [value, value]
        with error_cases.VALUE_TOO_LARGE.raises():
            encode(value, value_bytes_max=1000)

    def test_classes_of_the_caller_travel_with_the_value(self) -> None:
        class Local:
            def answer(self) -> int:
                return 42

        assert decode(encode(Local(), value_bytes_max=MIB)).answer() == 42


def scalars() -> list[Any]:
    """One of each of NumPy's types of numbers that a plain number can equal: all but longdouble ("g")."""
    return [np.dtype(code).type(1) for code in np.typecodes["AllInteger"] + "efd" + "?"]


class TestScalarsOfNumPy:
    """A mean, a sum, a cell of a frame: what looks like a number is stored as one."""

    @pytest.mark.parametrize("value", [*scalars(), np.float32(0.1), np.uint8(255), np.int64(-(2**63))], ids=repr)
    def test_a_number_is_stored_as_the_equal_plain_one(self, value: Any) -> None:
        number = value.item()
        for put, stored in ((value, number), ([value], [number]), ({"a": (value,)}, {"a": (number,)})):
            found = decode(native(put), allow_pickle=False)
            assert same(found, stored)
            assert found == put

    @pytest.mark.parametrize("text", ["", "aé", "a\0"])
    def test_a_text_keeps_every_character_and_can_be_appended_to(self, text: str) -> None:
        assert native(np.str_(text)) == native(text)
        assert native(np.bytes_(text.encode())) == native(text.encode())
        assert native({np.str_(text): [np.str_(text)]}) == native({text: [text]})

    @pytest.mark.parametrize(
        "value",
        [
            np.longdouble(1) / 3,
            np.complex128(1j),
            np.datetime64("2026-01-01T00:00:00.000000001"),
            np.timedelta64(5, "ns"),
            np.uint64(2**63),
            np.array(5),
        ],
        ids=lambda value: type(value).__name__,
    )
    def test_a_scalar_without_a_plain_equivalent_keeps_its_type(self, value: Any) -> None:
        with pytest.raises(TypeMismatch, match=type(value).__name__):
            native([value])
        found = decode(encode(value, value_bytes_max=MIB))
        assert type(found).__name__ == type(value).__name__
        assert found == value


class TestTheWarningAboutPickling:
    @pytest.fixture(autouse=True)
    def _forgotten(self) -> None:
        _log_pickled.cache_clear()

    @pytest.mark.parametrize(
        ("value", "name"),
        [
            ({"when": [datetime.date(2026, 1, 1)]}, "a datetime.date"),
            (Colour.RED, "Colour"),
            ([2**63], "an int beyond 64 bits"),
            ({"a": {1: 2}}, "a dict with a key of type int"),
            (nested(DEPTH_MAX + 1, lambda inner: [inner]), "levels"),
        ],
        ids=lambda value: type(value).__name__,
    )
    def test_the_offending_type_is_logged_once(self, value: Any, name: str, caplog: pytest.LogCaptureFixture) -> None:
        for _ in range(3):
            encode(value, value_bytes_max=MIB)
        (record,) = caplog.records
        assert record.levelno == logging.WARNING
        assert name in record.getMessage()

    def test_a_native_value_logs_nothing(self, caplog: pytest.LogCaptureFixture) -> None:
        encode({"a": (1, 0.5, "b", np.float64(1))}, value_bytes_max=MIB)
        assert not caplog.records

    def test_the_set_of_logged_types_is_bounded(self) -> None:
        assert _log_pickled.cache_info().maxsize == LOGGED_MAX


@pytest.mark.parametrize("allow_pickle", [True, False])
@pytest.mark.parametrize(
    "value",
    ["\ud800", ["a\udcff"], ("a", {"b": "\udfff"}), {"\ud800": 1}, np.str_("\ud800")],
    ids=lambda value: type(value).__name__,
)
def test_a_lone_surrogate_is_rejected(value: Any, allow_pickle: bool) -> None:
    with pytest.raises(InvalidArgument, match=r"half a character \(a lone surrogate\)"):
        encode(value, allow_pickle=allow_pickle, value_bytes_max=MIB)


class TestSizes:
    @pytest.mark.parametrize("value", ["x" * 10, b"x" * 10, [1] * 10, "é" * 5])
    def test_the_body_counts_without_its_kind(self, value: Any) -> None:
        assert encode(value, value_bytes_max=10).size_bytes == 10
        with error_cases.VALUE_TOO_LARGE.raises():
            encode(value, value_bytes_max=9)

    def test_a_pickle_counts_too(self) -> None:
        with error_cases.VALUE_TOO_LARGE.raises():
            encode({1: "x" * 100}, value_bytes_max=100)


class TestDamagedBytesAreOneNamedError:
    @pytest.mark.parametrize(
        "data",
        [
            b"\x00",
            b"\x00\xc1",
            b"\x00\x01\x02",
            b"\x00\x92\x01",
            b"\x00\x81\x01\x02",
            b"\x00\xd4\x02\x90",
            b"\x00\xd4\x01\x01",
            b"\x00\xd4\x01\xc1",
            b"\x01\xff",
            b"\x03\x92\x01",
            b"\x03\xc1",
            b"\x04",
            b"\x04junk",
        ],
    )
    def test_damaged_bytes_raise_value_unreadable(self, data: bytes) -> None:
        with pytest.raises(ValueUnreadable):
            decode(Encoded(data))

    @given(st.sampled_from([ValueKind.OTHER, ValueKind.STR, ValueKind.BYTES, ValueKind.LIST]), st.binary(max_size=40))
    def test_any_bytes_decode_or_are_rejected(self, kind: ValueKind, body: bytes) -> None:
        with contextlib.suppress(ValueUnreadable):
            decode(Encoded(bytes((kind,)) + body), allow_pickle=False)

    def test_tuples_nested_without_end_are_rejected(self) -> None:
        body = b"\xc0"
        for _ in range(2000):
            body = msgpack.packb(msgpack.ExtType(1, b"\x91" + body))
        with pytest.raises(ValueUnreadable):
            decode(Encoded(b"\x00" + body))

    def test_a_pickle_whose_class_is_not_here_says_so(self) -> None:
        with pytest.raises(ValueUnreadable, match=r"no_such_module.*installed here"):
            decode(Encoded(b"\x04cno_such_module\nThing\n."))


def read_one_by_one(data: bytes) -> Any:
    """Decodes a stored list in the obvious way. Returns the class `ValueUnreadable` if the list is damaged."""
    unpacker, elements = msgpack.Unpacker(max_buffer_size=len(data), ext_hook=values._extension_hook(1)), []
    unpacker.feed(data[1:])
    try:
        while unpacker.tell() < len(data) - 1:
            elements.append(unpacker.unpack())
    except ValueError, msgpack.UnpackException:
        return ValueUnreadable
    return elements


class TestQuickWaysChangeNothing:
    """A short form of tests/campaigns/values.py, which compares with another commit."""

    @pytest.mark.long
    def test_a_list_is_coded_as_if_element_by_element(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("tests.support.kv.random_values.LONG_LENGTHS", (1536,))
        rng, outcomes = random.Random(1), set()
        for _ in range(400):
            value = random_list(rng)
            try:
                body = b"".join(native([element]).data[1:] for element in value)
            except (TypeMismatch, InvalidArgument) as rejection:
                outcomes.add(type(rejection))
                with pytest.raises((TypeMismatch, InvalidArgument)):
                    native(value)
                continue
            assert native(value).data == b"\x03" + body
            for data in (b"\x03" + body, *damaged(rng, b"\x03" + body)):
                try:
                    found = decode(Encoded(data))
                except ValueUnreadable:
                    found = ValueUnreadable
                assert exactly(found) == exactly(read_one_by_one(data)), data
                outcomes.add(list if type(found) is list else found)
        assert outcomes == {list, ValueUnreadable, TypeMismatch, InvalidArgument}

    @pytest.mark.parametrize("odd", [2**63, -(2**63) - 1, Colour.RED, bytearray(1)], ids=repr)
    @pytest.mark.parametrize("usual", [1, 0.5])
    def test_one_odd_element_makes_a_long_list_opaque(self, usual: Any, odd: Any) -> None:
        assert encode([usual] * 20 + [odd], value_bytes_max=MIB).kind is ValueKind.OPAQUE

    @pytest.mark.parametrize("first", [b"", b"\x01"])
    def test_forged_lengths_in_a_list_claim_little_memory(self, first: bytes) -> None:
        forged = Encoded(b"\x03" + first + b"\xdc\xff\xff" * 100 + bytes(70_000))
        tracemalloc.start()
        try:
            with pytest.raises(ValueUnreadable):
                decode(forged)
            assert tracemalloc.get_traced_memory()[1] < 2 * MIB
        finally:
            tracemalloc.stop()

    def test_an_array_has_the_bytes_of_our_own_pickler(self) -> None:
        rng = random.Random(1)
        for array in (random_array(rng) for _ in range(100)):
            assert encode(array, value_bytes_max=MIB).data[1:] == pickles.dumps(array), array.dtype

    def test_an_array_that_came_through_ray_is_quick_too(self) -> None:
        assert pickles.dumps_if_numeric_array(pickle.loads(pickle.dumps(np.ones(3, np.float32)))) is not None

    def test_an_object_within_a_dtype_is_still_checked(self) -> None:
        reference = type("ObjectRef", (), {"__module__": "ray._raylet"})()
        titled = np.dtype((np.int32, {"all": (np.int32, 0, reference)}))
        for dtype in (np.dtype("f4", metadata={"source": reference}), titled):
            with pytest.raises(TypeMismatch, match="store the value itself"):
                encode(np.zeros(3, dtype), value_bytes_max=MIB)

    @pytest.mark.parametrize("kind", [np.ndarray, type(np.dtype(float))])
    def test_a_rule_for_arrays_still_applies(self, kind: type, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(type_rules, "_USER_RULES", {})
        monkeypatch.setattr(type_rules, "_REDUCERS", {})
        type_rules.register_types(type_rules.TypeRule(kind, reject="store a list"))
        with pytest.raises(TypeMismatch, match="store a list"):
            encode(np.ones(3), value_bytes_max=MIB)

    def test_a_registered_reducer_for_arrays_still_gets_its_trial(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setitem(copyreg.dispatch_table, np.ndarray, lambda _: (int, ("no number",)))
        with pytest.raises(TypeMismatch, match="never read again"):
            encode(np.ones(3), value_bytes_max=MIB)


class TestEncoded:
    def test_decode_passes_a_plain_value_through(self) -> None:
        assert decode([1]) == [1]

    def test_repr_never_shows_the_value(self) -> None:
        assert repr(native("secret")) == "Encoded(STR, 6 bytes)"

    def test_an_encoded_value_can_be_pickled(self) -> None:
        assert pickle.loads(pickle.dumps(native("a"))) == native("a")

    @pytest.mark.parametrize("data", [b"", b"\x05", b"\xff", bytearray(b"\x00\xc0"), "a", None])
    def test_an_unknown_kind_is_rejected(self, data: Any) -> None:
        with pytest.raises(ValueError, match="known kind"):
            Encoded(data)
