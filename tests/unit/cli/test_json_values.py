"""Values as JSON: they come back exactly, a pickle stays closed, and what says no value is rejected."""

from __future__ import annotations

import json
import math
import struct
from typing import Any

import pytest
import yaml  # type: ignore[import-untyped]
from hypothesis import given
from hypothesis import strategies as st

from raft_actors.kv.cli.render import document_text, json_text, noted, read_json
from raft_actors.kv.protocol.encoded import Encoded, ValueKind
from raft_actors.kv.protocol.values import INT64_MAX, INT64_MIN, decode
from tests.support.kv.store import to_encoded

TEXTS = st.text(st.characters(codec="utf-8")) | st.sampled_from(
    ["kv:bytes", "kv:dict", "kv:", "\r\n", "\x1b[2J", "\x85"]
)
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
    def test_comes_back_with_the_same_bytes_in_the_store(self, value: Any) -> None:
        stored = to_encoded(value)
        assert stored.kind is not ValueKind.OPAQUE
        text = json_text(noted(decode(stored)))
        assert text.isprintable()
        assert to_encoded(read_json(text)) == stored

    @given(VALUES)
    def test_says_the_same_in_any_json(self, value: Any) -> None:
        """So another program's JSON is good, too, and what it passes on comes back."""
        document = noted(value)
        assert to_encoded(read_json(json.dumps(json.loads(json_text(document))))) == to_encoded(value)
        assert to_encoded(read_json(document_text(document, "json"))) == to_encoded(value)

    def test_is_plain_json_where_json_has_a_word(self) -> None:
        value = {"kv:a": 1, "b": [None, True, -0.0, 1.0, 1, "é\n"]}
        assert json_text(noted(value)) == r'{"kv:a": 1, "b": [null, true, -0.0, 1.0, 1, "é\n"]}'

    def test_has_one_of_these_forms_elsewhere(self) -> None:
        """docs/internals/formats.md says so; a dump of today has to be read in ten years."""
        negative_nan = math.copysign(math.nan, -1.0)
        value = [b"hi", (1, ()), math.inf, -math.inf, math.nan, negative_nan, {"kv:bytes": "x"}]
        forms = [
            {"kv:bytes": "aGk="},
            {"kv:tuple": [1, {"kv:tuple": []}]},
            *({"kv:float": text} for text in ("inf", "-inf", "nan", "fff8000000000000")),
            {"kv:dict": [["kv:bytes", "x"]]},
        ]
        assert noted(value) == forms
        assert yaml.safe_load(document_text(noted(value), "yaml")) == forms
        assert to_encoded(read_json(json.dumps(forms))) == to_encoded(value)


class TestPickles:
    def test_a_closed_one_stays_closed_and_is_taken_where_it_may_be(self) -> None:
        closed = to_encoded({1})
        text = json_text(noted(closed))
        assert text.startswith('{"kv:pickle": "')
        assert read_json(text, pickles=True) == closed
        with pytest.raises(ValueError, match="can run arbitrary code"):
            read_json(f'{{"a": [{text}]}}')

    @pytest.mark.parametrize("value", [{1}, 1j, {1: 2}, type("Own", (int,), {})(7)], ids=repr)
    def test_what_an_opened_one_held_is_described_and_the_description_is_no_value(self, value: object) -> None:
        assert noted([value]) == [{"kv:repr": repr(value)}]
        for pickles in (False, True):
            with pytest.raises(ValueError, match="cannot be stored"):
                read_json(json_text(noted(value)), pickles=pickles)

    def test_a_closed_one_can_be_put_again(self) -> None:
        """`put_many(get_many(...))` of a client that opens none would have pickled the wrapper."""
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
    def test_with_a_reason(self, text: str, why: str) -> None:
        with pytest.raises(ValueError, match=why):
            read_json(text)

    def test_but_not_the_names_that_python_writes(self) -> None:
        assert repr(read_json("[NaN, Infinity, -Infinity]")) == "[nan, inf, -inf]"
