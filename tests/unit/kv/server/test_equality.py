"""`kv.value_of(key) == x` agrees with Python's `==`, on every member, for any bytes, and with bounded work."""

from __future__ import annotations

import asyncio
import enum
import math
import operator
import os
import pickle
import random
import subprocess
import sys
from collections import Counter, OrderedDict
from decimal import Decimal
from typing import Any, NoReturn

import numpy as np
import pytest

from raft_actors import kv
from raft_actors.kv.config import Limits
from raft_actors.kv.protocol.commands import ConditionKind, encode_commit
from raft_actors.kv.protocol.encoded import Encoded
from raft_actors.kv.protocol.results import decode_committed
from raft_actors.kv.protocol.values import decode
from raft_actors.kv.server import equality
from tests.support import error_cases
from tests.support.kv.random_values import damaged
from tests.support.kv.store import GENEROUS, Store, to_encoded

DEPTH_MAX = 64
"""Not imported: logged comparisons must keep their results, even if clients learn to write deeper values."""

# The values of one row are equal, or nearly so.
ALIKE: list[list[Any]] = [
    [0, 0.0, -0.0, False],
    [1, 1.0, True],
    [300, 300.0],
    [2**53, 2.0**53, 2**53 + 1],
    [2**63 - 1, 2.0**63],
    [-(2**63), -(2.0**63)],
    [math.inf],
    [math.nan],
    [None],
    ["a", "a", b"a"],
    ["", b""],
]


def similar_values(rng: random.Random, depth: int = 3) -> tuple[Any, Any]:
    if not depth or rng.random() < 0.3:
        row = rng.choice(ALIKE)
        return rng.choice(row), rng.choice(row if rng.random() < 0.95 else rng.choice(ALIKE))
    pairs = [similar_values(rng, depth - 1) for _ in range(rng.randrange(4))]
    if (kind := rng.choice((list, tuple, dict))) is dict:
        items = [(str(at), pair[1]) for at, pair in enumerate(pairs)]
        return {str(at): pair[0] for at, pair in enumerate(pairs)}, dict(rng.sample(items, len(items)))
    other_kind = kind if rng.random() < 0.9 else rng.choice((list, tuple))
    return kind(pair[0] for pair in pairs), other_kind(pair[1] for pair in pairs)


def is_equal(stored: Any, operand: Any) -> bool:
    """Asks the machine, with both conditions, as a command and as a query."""
    store = Store()
    store.put("k", stored)
    answers = set()
    for kind in (ConditionKind.VALUE_EQUALS, ConditionKind.VALUE_DIFFERS):
        request = encode_commit([(kind, "k", to_encoded(operand))], {}, {}, limits=GENEROUS)
        for result in (store.apply(request), store.machine.query(request)):
            answers.add(decode_committed(result, (), ()).held is (kind is ConditionKind.VALUE_EQUALS))
    (answer,) = answers
    return answer


def nested(leaf: Any, wrap: Any) -> Any:
    for _ in range(DEPTH_MAX - 1):
        leaf = wrap(leaf)
    return leaf


class TestThroughAClient:
    @pytest.mark.parametrize(
        ("stored", "operand", "expected"),
        [
            ({"b": 2, "a": 1}, {"a": 1, "b": 2}, True),
            (1, 1.0, True),
            (True, np.float32(1), True),
            ([0.0, ({"x": 1, "y": None},)], [False, ({"y": None, "x": 1.0},)], True),
            ([math.nan], [math.nan], True),
            ([1], (1,), False),
            ("a", b"a", False),
            (2**53 + 1, 2.0**53, False),
        ],
    )
    def test_each_way_to_commit(self, store: kv.Client, stored: Any, operand: Any, expected: bool) -> None:
        store.put("k", stored)
        equal, unequal = kv.value_of("k") == operand, kv.value_of("k") != operand
        assert store.commit(compare=equal).held is expected
        assert store.submit_commit(compare=unequal, then={"seen": 1}).result().held is not expected
        asyncio.run(store.aio.commit(compare=equal, then={"equal": True}, otherwise={"equal": False}))
        assert store.get("equal") is expected

    def test_a_list_that_was_appended_to(self, store: kv.Client) -> None:
        for number in range(20):
            store.append("k", [number])
        assert store.commit(compare=kv.value_of("k") == list(map(float, range(20)))).held


def test_generated_values_compare_as_in_python() -> None:
    rng, seen = random.Random(1), Counter[tuple[bool, bool]]()
    for _ in range(1000):
        stored, operand = similar_values(rng)
        is_same = to_encoded(stored) == to_encoded(operand)
        expected = is_same or decode(to_encoded(stored)) == operand
        assert is_equal(stored, operand) is expected, (stored, operand)
        seen[is_same, expected] += 1
    assert min(seen[True, True], seen[False, True], seen[False, False]) > 100


@pytest.mark.parametrize("wrap", [lambda x: [x], lambda x: (x,), lambda x: {"a": x}], ids=["list", "tuple", "dict"])
def test_the_deepest_native_value(wrap: Any) -> None:
    assert is_equal(nested(1, wrap), nested(1.0, wrap))
    assert not is_equal(nested(1, wrap), nested(2.0, wrap))


@pytest.mark.long
def test_the_deepest_tuple_fits_on_a_small_stack() -> None:
    program = (
        "import pickle, sys, threading\n"
        "from raft_actors.kv.server.equality import Comparer, Limits\n"
        "threading.stack_size(2**20)\n"
        "pair = pickle.load(sys.stdin.buffer)\n"
        "thread = threading.Thread(target=lambda: print(Comparer(Limits()).are_equal(*pair)))\n"
        "thread.start()\n"
        "thread.join()"
    )
    pair = [to_encoded(nested(leaf, lambda x: (x,))).data for leaf in (1, 1.0)]
    assert subprocess.check_output([sys.executable, "-c", program], input=pickle.dumps(pair)) == b"True\n"


def test_bytes_that_look_like_equal_tuples_are_unequal() -> None:
    assert not is_equal([b"\x91\x01"], [b"\x91\xc3"])
    assert not is_equal([b"\x91\x01"], [(1,)])


def test_equal_values_of_the_most_different_sizes() -> None:
    assert is_equal([1] * 1000, [1.0] * 1000)
    assert is_equal([1.0] * 1000, [1] * 1000)


def test_the_conditions_of_older_logs_still_compare_encodings() -> None:
    store = Store()
    store.put("k", 1)
    assert store.commit([(ConditionKind.VALUE_IS, "k", 1), (ConditionKind.VALUE_IS_NOT, "k", 1.0)], {}, {})[0] is None
    assert store.commit([(ConditionKind.VALUE_IS, "k", 1.0)], {}, {})[0] == 0


class Trap:
    def __reduce__(self) -> tuple[Any, ...]:
        return pytest.fail, ("the store has opened a pickle",)


def test_a_pickle_equals_only_its_own_bytes() -> None:
    one, other = (Encoded(b"\x04" + pickle.dumps(Trap(), protocol)) for protocol in (4, 5))
    assert is_equal(one, one)
    assert not is_equal(one, other)
    assert not is_equal(one, {"a": "b" * 50})


class Status(enum.StrEnum):
    CANCELLED = "cancelled"


class TestAStoredPickle:
    @pytest.mark.parametrize(
        ("stored", "plain"), [(Status.CANCELLED, "cancelled"), (OrderedDict(a=1), {"a": 1}), ([Decimal(1)], [1])]
    )
    @pytest.mark.parametrize("compare", [operator.eq, operator.ne])
    def test_a_plain_operand_is_rejected(self, store: kv.Client, stored: Any, plain: Any, compare: Any) -> None:
        store.put("order", stored)
        conditions = [kv.version_of("order") > 0, compare(kv.value_of("order"), plain)]
        changes: dict[str, Any] = {"then": {"shipped": 1}, "otherwise": {"held": 1}}
        for commit in (
            lambda: store.commit(compare=conditions),
            lambda: store.commit(compare=conditions, **changes),
            lambda: store.submit_commit(compare=conditions, **changes).result(),
            lambda: asyncio.run(store.aio.commit(compare=conditions, **changes)),
        ):
            with error_cases.PICKLE_COMPARED.raises():
                commit()
        assert store.count() == 1
        found = store.get_versioned("order")  # the error's advice
        assert found is not None
        assert found.value == plain
        assert store.commit(compare=kv.version_of("order") == found.version, **changes).held

    def test_an_operand_that_needs_a_pickle_gets_advice_that_works(self, store: kv.Client) -> None:
        store.put("k", Status.CANCELLED)
        with pytest.raises(kv.errors.TypeMismatch, match=r"version_of.*store\.encode") as caught:
            store.commit(compare=kv.value_of("k") == Status.CANCELLED)
        assert "allow_pickle" not in str(caught.value)
        found = store.get_versioned("k")
        assert found is not None
        assert found.value is Status.CANCELLED
        assert store.commit(compare=kv.version_of("k") == found.version).held
        assert store.commit(compare=kv.value_of("k") == store.encode(Status.CANCELLED)).held

    def test_missing_and_an_encoded_operand_are_compared(self, store: kv.Client) -> None:
        store.put("k", Status.CANCELLED)
        value = kv.value_of("k")
        holding = [value != kv.MISSING, value == store.encode(Status.CANCELLED), value != store.encode("cancelled")]
        assert store.commit(compare=holding).held
        assert not store.commit(compare=value == kv.MISSING).held


def test_a_nan_equals_only_identical_bytes() -> None:
    assert is_equal([1, math.nan], [1, math.nan])
    assert not is_equal([1, math.nan], [1.0, math.nan])
    assert not is_equal(-math.nan, math.nan)


ONE, FLOAT_ONE = b"\x01", b"\xcb\x3f\xf0" + bytes(6)
# Each stands for a value that differs between two encodings only in how its last number is written.
FOREIGN = {
    "a level too deep": b"\x03" + b"\x91" * (DEPTH_MAX - 1),
    "deeper than some msgpack decodes": b"\x03" + b"\x91" * 600,
    "deeper than Python compares": b"\x03" + b"\x91" * 1020,
    "deeper than any msgpack decodes": b"\x03" + b"\xdc\x00\x01" * 100_000,
    "forged lengths": b"\x03" + b"\xdc\xff\xff" * 1000,
    "a repeated key": b"\x00\x82\xa1a" + b"\x91" * 600 + b"\xc0\xa1a",
    "a key of bytes": b"\x00\x81\xc4\x01a",
    "a list as a key": b"\x00\x81\x90",
    "a timestamp": b"\x03\xd6\xff\x00\x00\x00\x00",
    "an unknown extension": b"\x03\xd4\x07\x00",
    "not UTF-8": b"\x03\xa1\xff",
    "cut off": b"\x00\x82\xa1a",
}


class TestBytesThatNoClientWrites:
    @pytest.mark.parametrize("name", FOREIGN)
    def test_they_equal_only_themselves(self, name: str) -> None:
        one, other = Encoded(FOREIGN[name] + ONE), Encoded(FOREIGN[name] + FLOAT_ONE)
        assert is_equal(one, one)
        assert not is_equal(one, other)

    def test_damaged_bytes_are_equal_only_if_their_values_are(self) -> None:
        rng = random.Random(2)
        for _ in range(100):
            stored, operand = map(to_encoded, similar_values(rng))
            for broken in map(Encoded, damaged(rng, stored.data)):
                answer = is_equal(broken, operand)
                assert answer is is_equal(operand, broken)
                assert not answer or broken == operand or decode(broken) == decode(operand)

    @pytest.mark.long
    def test_msgpack_in_pure_python_agrees_and_numpy_is_not_imported(self) -> None:
        pairs = [(start + ONE, start + FLOAT_ONE) for start in FOREIGN.values()]
        pairs.append((to_encoded(nested(1, lambda x: (x,))).data, to_encoded(nested(1.0, lambda x: (x,))).data))
        program = (
            "import pickle, sys\n"
            "from raft_actors.kv.server.equality import Comparer, Limits\n"
            "print([Comparer(Limits()).are_equal(*pair) for pair in pickle.load(sys.stdin.buffer)])\n"
            "assert not {'numpy', 'raft_actors.kv.pickling.pickles'} & sys.modules.keys()"
        )
        environment = os.environ | {"MSGPACK_PUREPYTHON": "1"}
        printed = subprocess.check_output([sys.executable, "-c", program], input=pickle.dumps(pairs), env=environment)
        assert printed.decode().strip() == str([False] * len(FOREIGN) + [True])


class TestTheWorkIsBounded:
    def test_one_condition_fits_and_more_are_rejected_before_any_change(self, store: kv.Client) -> None:
        text = "x" * (Limits().value_bytes_max - 6)
        version = store.put("k", [text, 1])
        assert store.commit(compare=kv.value_of("k") == [text, True]).held
        with error_cases.COMPARISON_TOO_LARGE.raises():
            store.commit(compare=[kv.value_of("k") != [text, 2], kv.value_of("k") != [text, 3]], then={"a": 1})
        assert "a" not in store
        assert store.commit(compare=kv.version_of("k") == version, then={"a": 1}).held  # the error's advice

    def test_nothing_is_decoded_if_bytes_kinds_sizes_or_a_difference_decide(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def fail(*_: object, **__: object) -> NoReturn:
            pytest.fail("a value was decoded")

        monkeypatch.setattr(equality, "decode_unchecked", fail)
        assert is_equal([1] * 1000, [1] * 1000)
        for stored, operand in (([1] * 1000, [1]), ([1], [1] * 1000), ("a", "b"), (b"a", b"b"), ([1], 1)):
            assert not is_equal(stored, operand)
        route = [(number, 1) for number in range(1000)]
        for other in (
            [(7, 7), *route[1:]],
            [*route[:-1], (7, 7)],
            [(0.0, 1), *route[1:], 7],
            [(0.0, 1), *route[:0:-1]],
        ):
            assert not is_equal(route, other)
            assert not is_equal({"a": 1, "b": (route,)}, {"b": (other,), "a": True})
