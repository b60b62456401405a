"""The command line's JSON form of stored values. Types that JSON lacks are tagged, as in `{"kv:tuple": [1]}`."""

from __future__ import annotations

import json
import math
import struct
from typing import Any

import pytest
import yaml  # type: ignore[import-untyped]
from hypothesis import given
from hypothesis import strategies as st

from raft_actors.kv.cli.render import document_text, json_text, read_json, to_json_types
from raft_actors.kv.protocol.encoded import Encoded, ValueKind
from raft_actors.kv.protocol.values import INT64_MAX, INT64_MIN, decode
from tests.support.kv.store import to_encoded
from tests.support.strategies import CHARACTERS

TEXTS = st.text(CHARACTERS) | st.sampled_from(["kv:bytes", "kv:dict", "kv:", "\r\n", "\x1b[2J", "\x85"])
LEAVES = (
    st.none()
    | st.booleans()
    | st.integers(INT64_MIN, INT64_MAX)
    | st.floats()
    | st.integers(0, 2**64 - 1).map(lambda bits: struct.unpack(">d", bits.to_bytes(8, "big"))[0])
    | TEXTS
    | st.binary()
)
VALUES = st.recursive(
    LEAVES,
    lambda inner: (
        st.lists(inner, max_size=4) | st.lists(inner, max_size=4).map(tuple) | st.dictionaries(TEXTS, inner, max_size=3)
    ),
    max_leaves=12,
)


class TestEveryValue:
    @pytest.mark.long
    @given(VALUES)
    def test_a_value_round_trips_to_the_same_stored_bytes(self, value: Any) -> None:
        stored = to_encoded(value)
        assert stored.kind is not ValueKind.OPAQUE
        text = json_text(to_json_types(decode(stored)))
        assert text.isprintable()
        assert to_encoded(read_json(text)) == stored

    @pytest.mark.long
    @given(VALUES)
    def test_a_value_survives_reformatting_of_the_json(self, value: Any) -> None:
        """So the text may pass through other JSON tools."""
        document = to_json_types(value)
        assert to_encoded(read_json(json.dumps(json.loads(json_text(document))))) == to_encoded(value)
        assert to_encoded(read_json(document_text(document, "json"))) == to_encoded(value)

    def test_json_types_are_not_tagged(self) -> None:
        value = {"kv:a": 1, "b": [None, True, -0.0, 1.0, 1, "é\n"]}
        assert json_text(to_json_types(value)) == r'{"kv:a": 1, "b": [null, true, -0.0, 1.0, 1, "é\n"]}'

    def test_other_types_have_their_documented_tags(self) -> None:
        """Old dumps must stay readable (docs/internals/formats.md)."""
        negative_nan = math.copysign(math.nan, -1.0)
        value = [b"hi", (1, ()), math.inf, -math.inf, math.nan, negative_nan, {"kv:bytes": "x"}]
        forms = [
            {"kv:bytes": "aGk="},
            {"kv:tuple": [1, {"kv:tuple": []}]},
            *({"kv:float": text} for text in ("inf", "-inf", "nan", "fff8000000000000")),
            {"kv:dict": [["kv:bytes", "x"]]},
        ]
        assert to_json_types(value) == forms
        assert yaml.safe_load(document_text(to_json_types(value), "yaml")) == forms
        assert to_encoded(read_json(json.dumps(forms))) == to_encoded(value)


class TestPickles:
    def test_a_pickle_stays_encoded_and_is_read_only_if_allowed(self) -> None:
        closed = to_encoded({1})
        text = json_text(to_json_types(closed))
        assert text.startswith('{"kv:pickle": "')
        assert read_json(text, pickles=True) == closed
        with pytest.raises(ValueError, match="can run arbitrary code"):
            read_json(f'{{"a": [{text}]}}')

    @pytest.mark.parametrize("value", [{1}, 1j, {1: 2}, type("Own", (int,), {})(7)], ids=repr)
    def test_an_unpickled_object_is_shown_by_a_repr_that_cannot_be_stored(self, value: object) -> None:
        assert to_json_types([value]) == [{"kv:repr": repr(value)}]
        for pickles in (False, True):
            with pytest.raises(ValueError, match="cannot be stored"):
                read_json(json_text(to_json_types(value)), pickles=pickles)

    def test_an_encoded_pickle_can_be_put_again(self) -> None:
        """So `put_many(get_many(...))` copies pickles even with `allow_pickle=False`."""
        closed = to_encoded({1})
        assert to_encoded(closed) == closed
        assert decode(to_encoded(Encoded(closed.data))) == {1}


class TestWhatIsRejected:
    @pytest.mark.parametrize(
        ("text", "why"),
        [
            ('{"a": 1, "a": 2}', "appears twice"),
            ('{"kv:dict": [["a", 1], ["a", 2]]}', "not a value that this version"),
            ("[1e999]", "too large or too small for a float"),
            *((f'{{"kv:{body}}}', "not a value that this version") for body in ('new": 1', 'bytes": "?"', 'bytes": 1')),
            *((f'{{"kv:{body}}}', "not a value that this version") for body in ('float": "1.5"', 'float": "00"')),
            *((f'{{"kv:{body}}}', "not a value that this version") for body in ('dict": ["ab"]', 'dict": [[1, 2]]')),
        ],
    )
    def test_invalid_json_is_rejected_with_a_reason(self, text: str, why: str) -> None:
        with pytest.raises(ValueError, match=why):
            read_json(text)

    def test_nan_and_infinity_are_accepted(self) -> None:
        assert repr(read_json("[NaN, Infinity, -Infinity]")) == "[nan, inf, -inf]"
