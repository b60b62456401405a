"""`Rope` stores a value in parts, so that an append does not copy the whole value. Cost is measured in bytes copied."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft_actors.kv.protocol.encoded import Rope

BASE = b"\x02" + b"." * 1_000_000


def copied_bytes(before: Rope, after: Rope) -> int:
    """Bytes of all parts that the append recreated."""
    kept = {id(part) for part in before.parts}
    return sum(len(part) for part in after.parts if id(part) not in kept)


def append_all(value: Rope, fragments: list[bytes]) -> tuple[Rope, list[int]]:
    costs = []
    for version, fragment in enumerate(fragments, value.version + 1):
        longer = value.append(fragment, version)
        costs.append(copied_bytes(value, longer))
        value = longer
    return value, costs


class TestTheCostOfAnAppendDoesNotGrowWithTheValue:
    def test_one_append_to_a_megabyte_copies_its_own_bytes_alone(self) -> None:
        _, costs = append_all(Rope.of(BASE, 1), [b"0123456789"])
        assert costs == [10]

    def test_many_appends_cost_on_a_megabyte_what_they_cost_on_nothing(self) -> None:
        fragments = [b"0123456789"] * 1000
        _, costs_empty = append_all(Rope.of(b"\x02", 1), fragments)
        _, costs_large = append_all(Rope.of(BASE, 1), fragments)
        # All but the first few, which the empty value's only byte is joined with.
        assert sum(costs_large) <= sum(costs_empty)
        assert sum(costs_large) <= 10 * 1000 * math.log2(1000)

    def test_the_parts_of_a_value_stay_few(self) -> None:
        value, _ = append_all(Rope.of(b"\x02", 1), [b"x"] * 4096)
        assert len(value.parts) <= math.log2(4096) + 1


class TestAnAppendIsAConcatenation:
    @given(st.binary(max_size=40), st.lists(st.binary(max_size=40), max_size=30))
    def test_the_joined_value_is_its_fragments_in_order(self, first: bytes, fragments: list[bytes]) -> None:
        value, _ = append_all(Rope.of(b"\x02" + first, 1), fragments)
        whole = b"\x02" + first + b"".join(fragments)
        assert value.join() == Rope(1 + len(fragments), len(whole) - 1, (whole,))
        assert (value.size_bytes, value.kind_byte) == (len(whole) - 1, 2)
        for longer, shorter in zip(value.parts, value.parts[1:], strict=False):
            assert len(longer) >= 2 * len(shorter)

    def test_the_value_before_is_unchanged(self) -> None:
        before = Rope.of(b"\x02abc", 1)
        before.append(b"def", 2)
        assert before.join().parts == (b"\x02abc",)

    @pytest.mark.parametrize("parts", [(b"\x02abc",), (b"\x02abcdef", b"gh")])
    def test_appending_nothing_adds_no_part_and_is_a_write(self, parts: tuple[bytes, ...]) -> None:
        value = Rope(1, sum(map(len, parts)) - 1, parts)
        assert value.append(b"", 2) == Rope(2, value.size_bytes, parts)
