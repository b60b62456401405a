"""How `raft-kv` prints values and rows as a table, JSON or YAML. Stored control characters are escaped."""

from __future__ import annotations

import json
import math
from typing import Any

import pytest
import yaml  # type: ignore[import-untyped]

from raft_actors.kv.cli.render import cell, document_text, pages_text, plain, rows_text, value_text


class TestValues:
    def test_a_string_and_bytes_are_printed_as_they_are_so_that_they_can_go_into_a_file(self) -> None:
        assert value_text("two\nlines", "table") == "two\nlines"
        assert value_text(b"\x00\xff", "table") == b"\x00\xff"

    def test_any_other_value_is_json_even_without_a_format(self) -> None:
        assert value_text({"a": [1, 2.5, None, True]}, "table") == '{"a": [1, 2.5, null, true]}'

    @pytest.mark.parametrize(("output", "parse"), [("json", json.loads), ("yaml", yaml.safe_load)])
    @pytest.mark.parametrize("value", ["text", "", 7, -0.5, None, True, [1, ["é"]], {"k": {"l": []}}, "yes", "1"])
    def test_json_and_yaml_give_back_the_value(self, output: str, parse: Any, value: object) -> None:
        text = value_text(value, output)
        assert parse(text) == value
        assert not str(text).endswith(("\n", "..."))

    def test_a_value_without_a_json_type_is_tagged(self) -> None:
        assert value_text((1, b"hi"), "table") == '{"kv:tuple": [1, {"kv:bytes": "aGk="}]}'
        assert json.loads(value_text([math.nan], "json")) == [{"kv:float": "nan"}]

    def test_status_data_is_simplified_without_tags(self) -> None:
        assert plain((1, {"z": 1j})) == [1, {"z": "1j"}]
        assert plain([math.nan, -math.inf]) == ["nan", "-inf"]

    def test_subclasses_of_int_float_and_str_are_written_as_plain_values(self) -> None:
        """numpy's, for example, which YAML does not know."""
        kinds = [type("Own", (kind,), {})(7) for kind in (int, float, str)]
        assert document_text(kinds, "yaml") == "- 7\n- 7.0\n- '7'"


class TestRows:
    ROWS = ({"id": 0, "role": "leader", "more": 1}, {"id": 11, "role": None, "more": 2})

    def test_a_table_has_the_requested_columns_aligned(self) -> None:
        assert rows_text(self.ROWS, "table", ("id", "role")) == "id  role\n0   leader\n11  -"

    def test_json_has_every_column(self) -> None:
        assert json.loads(rows_text(self.ROWS, "json", ("id",))) == list(self.ROWS)

    def test_no_rows_are_a_header_or_an_empty_list(self) -> None:
        assert rows_text([], "table", ("id", "role")) == "id  role"
        assert rows_text([], "json", ("id",)) == "[]"
        assert document_text([], "yaml") == "[]"

    def test_control_characters_of_stored_text_do_not_reach_the_terminal(self) -> None:
        assert cell("\x1b[2Jevil\nline") == r"\x1b[2Jevil\nline"
        assert cell("grüße") == "grüße"

    def test_control_characters_are_also_escaped_in_json(self) -> None:
        assert document_text("\x9b2J\x7f\u2028é", "json") == r'"\u009b2J\u007f\u2028é"'

    @pytest.mark.parametrize("output", ["table", "json", "yaml"])
    @pytest.mark.parametrize("pages", [[], [()], [ROWS], [ROWS[:1], ROWS[1:]], [ROWS, ()]], ids=str)
    def test_several_pages_print_as_one_document(self, output: str, pages: list[tuple[dict[str, Any], ...]]) -> None:
        rows = [row for page in pages for row in page]
        text = "".join(pages_text(pages, output, ("id", "role")))
        assert "".join(text.split()) == "".join(rows_text(rows, output, ("id", "role")).split())
        assert text.endswith("\n")
        if output != "table":
            assert yaml.safe_load(text) == rows

    def test_a_table_prints_each_page_verbatim_before_it_reads_the_next(self) -> None:
        key = "[bold]:smile:[/x] " * 20 + "end"
        pages = iter([[{"key": key, "value": 1}], [{"key": "b", "value": 2}]])
        assert next(pages_text(pages, "table", ("key", "value"))) == f"{'key':{len(key)}}  value\n{key}  1\n"
        assert len(list(pages)) == 1

    def test_json_in_pages_has_one_row_on_each_line(self) -> None:
        pages = [[{"a": {"b": [1, 2]}}, {"a": "\n\x9b"}], [{"a": None}]]
        lines = ["[", '  {"a": {"b": [1, 2]}},', r'  {"a": "\n\u009b"},', '  {"a": null}', "]"]
        assert "".join(pages_text(pages, "json", ("a",))).splitlines() == lines

    def test_a_long_value_is_cut_where_a_limit_is_given(self) -> None:
        assert cell("x" * 100, 10) == "xxxxxxx..."
        assert cell("x" * 100) == "x" * 100
