"""`InputFile` parses the input of `raft-kv load` (CSV, JSON and JSON lines).

Ambiguous input is rejected instead of guessed, and each error names its line.
"""

from __future__ import annotations

import io
from typing import Any

import pytest

import raft_actors.kv.cli.input_files
from raft_actors.kv.cli.input_files import BadLine, FileLayout, FormatUnknown, InputFile


def read(text: str | bytes, input_format: str | None, **said: Any) -> InputFile:
    data = text.encode() if isinstance(text, str) else text
    return InputFile(io.BytesIO(data), FileLayout(input_format=input_format, **said), "in")


def pairs(text: str | bytes, input_format: str, **said: Any) -> list[tuple[str, object]]:
    return [(item.key, item.value) for item in read(text, input_format, **said)]


class TestFormats:
    @pytest.mark.parametrize(
        ("input_format", "text", "expected"),
        [
            ("csv", "key,value\na,1\n", [("a", "1")]),
            ("csv", "\nkey,value\na,1\n", [("a", "1")]),
            ("csv", '\ufeffKey,Value\r\n"a,b","two\r\nlines"\r\n\r\nc,\r\n', [("a,b", "two\r\nlines"), ("c", "")]),
            ("csv", "key,value\n", []),
            ("json", "[]", []),
            ("csv", "key,value\na\u00a0,\u00a01\n", [("a\u00a0", "\u00a01")]),
            ("jsonl", '{"key": "a", "value": [1, null]}\n\n{"value": "x", "key": "b"}', [("a", [1, None]), ("b", "x")]),
            ("csv", "\r\r\nkey,value\r\r\na,1\r\r\n", [("a", "1")]),
            ("jsonl", '{"key": "a", "version": 7, "value": {"kv:tuple": []}}\r\n', [("a", ())]),
        ],
    )
    def test_a_valid_file_gives_its_keys_and_values(
        self, input_format: str, text: str, expected: list[tuple[str, object]]
    ) -> None:
        assert pairs(text, input_format) == expected

    def test_values_in_csv_can_be_json(self) -> None:
        assert pairs('key,value\na,"[1,2]"\n', "csv", values_are_json=True) == [("a", [1, 2])]
        assert pairs('{"key": "a", "value": "7"}', "jsonl", values_are_json=True) == [("a", "7")]

    def test_a_csv_value_may_be_as_large_as_a_store_takes(self) -> None:
        assert pairs("key,value\na," + "x" * 1_000_000, "csv") == [("a", "x" * 1_000_000)]

    @pytest.mark.parametrize(
        ("input_format", "text", "line", "why"),
        [
            ("json", '{\n"key": "a", "value": 1}', 1, "one whole object on each line"),
            ("json", '[\n{"key": "a", "value": 1}', 2, "not JSON"),
            ("json", '[\n{"key": "a", "value": 1 2}]', 2, "not JSON"),
            ("json", '[{"key": "a", "value": 1},]', 1, "not JSON"),
            ("json", "[]\n[]", 2, "Extra data"),
            ("csv", "a,1\nb\n", 2, "found 1"),
            ("csv", "a,1\nb,2,3\n", 2, "found 3: put double quotes"),
            ("csv", "\n\r\na:1\n", 3, "found 1: .* pass --delimiter"),
            ("csv", "key,note,value\na,,1\nb,2\n", 3, "expected 3 fields and found 2"),
            ("csv", 'a,1\nb,"begun on line 2\nand never ended\n', 2, "unexpected end of data"),
            ("csv", "key,value\na,1\nKey,Value\n", 3, "second header"),
            ("csv", "a,1\n\ufeffb,2\n", 2, "byte order mark"),
            ("jsonl", '{"key": "a", "value": 1}\n{"key": 1, "value": 1}', 2, "and nothing else"),
            ("jsonl", '{"key": "a", "value": 1, "ttl": 5}', 1, "and nothing else"),
            ("jsonl", '{"key": "a", "value": 1, "value": 2}', 1, "appears twice"),
            ("jsonl", "\n\n{", 3, "not JSON"),
            ("jsonl", '{"a":' * 100_000, 1, "nested too deeply"),
            ("jsonl", '{"key": "a", "value": [0.0, -0e5]}\n{"key": "a", "value": 1e-400}', 2, "too small for a float"),
            ("csv", b"a,1\nb,\xff\n", 2, "not UTF-8"),
            ("csv", "ä,1\n".encode("latin-1"), 1, "not UTF-8"),
            ("csv", b"a,1\n" * 5000 + b"b,\xff\n", 5001, "not UTF-8"),
        ],
    )
    def test_a_bad_line_is_named(self, input_format: str, text: str | bytes, line: int, why: str) -> None:
        with pytest.raises(BadLine, match=why) as bad:
            pairs(text, input_format, no_header=not str(text).startswith("key"))
        assert str(bad.value).startswith(f"in:{line}: ")

    def test_a_line_without_end_is_not_read_into_memory(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(raft_actors.kv.cli.input_files, "LINE_BYTES_MAX", 1000)

        with pytest.raises(BadLine, match="in:2: the line has more than"):
            pairs("key,value\na," + "x" * 2000, "csv")

    @pytest.mark.parametrize(("input_format", "line"), [("csv", "a,1\n"), ("jsonl", '{"key": "a", "value": 1}\n')])
    def test_lines_are_streamed(self, input_format: str, line: str) -> None:
        source = io.BytesIO(line.encode() * 100_000)
        reading = InputFile(source, FileLayout(input_format=input_format, no_header=True), "in")
        assert next(iter(reading)).key == "a"
        assert source.tell() < 100_000

    def test_a_bad_element_of_an_array_is_named(self) -> None:
        with pytest.raises(BadLine, match=r"^in, element 2: expected .* found {'key': 'b'}"):
            pairs('[{"key": "a", "value": 1}, {"key": "b"}]', "json")

    @pytest.mark.parametrize("input_format", ["csv", "json", "jsonl", None])
    @pytest.mark.parametrize("text", ["", "\ufeff\r\n"])
    def test_an_empty_file_is_taken_for_a_failed_export(self, input_format: str | None, text: str) -> None:
        with pytest.raises(BadLine, match=r"^in: the input is empty"):
            read(text, input_format)

    def test_an_unknown_format_is_not_guessed(self) -> None:
        with pytest.raises(FormatUnknown, match="Give --input-format"):
            read("a,1\n", None)


FRUIT = [("apple", "3"), ("café", "4")]
CSV = "key,value\napple,3\ncafé,4\n"
JSON_LINES = '{"key": "apple", "value": "3"}\n{"key": "café", "value": "4"}\n'
JSON_ARRAY = '[\n{"key": "apple", "value": "3"},\n{"key": "café", "value": "4"}\n]\n'


class TestFilesAsPeopleSaveThem:
    @pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
    @pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r", "\n  \n"])
    def test_encodings_line_ends_and_blank_lines(self, encoding: str, line_end: str) -> None:
        files = [("csv", CSV), *((suffix, text) for suffix in ("json", "jsonl") for text in (JSON_LINES, JSON_ARRAY))]
        for input_format, text in files:
            assert pairs(f"\n{text}".replace("\n", line_end).encode(encoding), input_format) == FRUIT

    @pytest.mark.parametrize("delimiter", ",;\t|")
    def test_delimiters_and_empty_rows_and_columns(self, delimiter: str) -> None:
        for text in (CSV, f',\n{CSV},\n"",""\n', CSV.replace("\n", ",,\n")):
            assert pairs(text.replace(",", delimiter), "csv") == FRUIT

    @pytest.mark.parametrize(("above", "count"), [("sep=,\n", 1), ("Prices,2026\n\n", 2), ("# a\n# b\n# c\n", 3)])
    def test_lines_above_the_header_need_an_option(self, above: str, count: int) -> None:
        text = f"{above}value,key\n3,apple\n4,café\n"
        with pytest.raises(BadLine, match=f"^in:1: .*pass --skip-lines {count}$"):
            read(text, "csv")
        assert pairs(text, "csv", skip_lines=count) == FRUIT


class TestBlanksAroundACsvField:
    @pytest.mark.parametrize(
        ("text", "stripped", "kept"),
        [
            ('k1, "hello"\n', ("k1", "hello"), ("k1", ' "hello"')),
            ("k1 ,v\n", ("k1", "v"), ("k1 ", "v")),
            ('"a""b",\tv\t\r\n', ('a"b', "v"), ('a"b', "\tv\t")),
            ('"two\nlines",v \n', ("two\nlines", "v"), ("two\nlines", "v ")),
            ('" a ", " b "\n', (" a ", " b "), (" a ", ' " b "')),
        ],
    )
    def test_the_caller_has_to_choose(self, text: str, stripped: tuple[str, str], kept: tuple[str, str]) -> None:
        with pytest.raises(BadLine, match="pass --blanks strip, or --blanks keep"):
            pairs(text, "csv", no_header=True, delimiter=",")
        assert pairs(text, "csv", no_header=True, delimiter=",", blanks="strip") == [stripped]
        assert pairs(text, "csv", no_header=True, delimiter=",", blanks="keep") == [kept]

    def test_blanks_within_quotes_or_in_other_columns_need_no_choice(self) -> None:
        assert pairs('note,key,value\n x ," a""","\tb "\n', "csv") == [(' a"', "\tb ")]

    def test_quotes_that_would_stay_or_shift_the_columns_are_rejected(self) -> None:
        with pytest.raises(BadLine, match="a tab before a quoted field"):
            pairs('k1,\t"hello"\n', "csv", no_header=True, delimiter=",", blanks="strip")
        with pytest.raises(BadLine, match="with no blank before them"):
            pairs('key, "a,b",value\nk, "x,y",v\n', "csv")


class TestWarnings:
    @pytest.mark.parametrize(
        ("input_format", "text", "warning"),
        [
            ("csv", "key,value\na,'x'\n'b',y\nc,'z'\nd,\"'q'\"\n", "in:2 and 2 more: single quotes"),
            ("jsonl", '{"key": "a", "version": 7, "value": 1}', "in:1: the version is not loaded"),
        ],
    )
    def test_suspicious_input_gets_one_warning(self, input_format: str, text: str, warning: str) -> None:
        reading = read(text, input_format)
        list(reading)
        (only,) = reading.warnings
        assert only.startswith(warning)

    def test_columns_that_are_left_out_are_named(self) -> None:
        assert "without the columns 'id', 'note'" in read("id,key,note,value\n", "csv").understood


class TestCsvHeaderAndDelimiter:
    """A wrong guess would load wrong data without any error."""

    @pytest.mark.parametrize(
        ("text", "expected"),
        [
            ("value,key\n1,a\n", ("a", "1")),
            ("id,key,note,value\n7,a,x,1\n", ("a", "1")),
            ('"key","value"\na;b,1\n', ("a;b", "1")),
        ],
    )
    def test_a_header_is_obeyed(self, text: str, expected: tuple[str, str]) -> None:
        reading = read(text, "csv")
        assert reading.understood.endswith("the first line names the columns")
        assert [(item.key, item.value) for item in reading] == [expected]

    def test_the_caller_may_name_the_columns(self) -> None:
        assert pairs("name,id\nAnn,17\n", "csv", columns=("id", "name")) == [("17", "Ann")]
        for text in ("ID,name\n17,Ann\n", "id,name,id\n", "17,Ann\n"):
            with pytest.raises(BadLine, match="expected a header with the columns 'id' and 'name'"):
                read(text, "csv", columns=("id", "name"))

    @pytest.mark.parametrize("text", ["id,name\n17,Ann\n", "product;price\na;1\n", "a,1\n"])
    def test_a_first_line_that_may_be_a_header_needs_a_choice(self, text: str) -> None:
        with pytest.raises(BadLine, match=r"^in:1: .*pass --columns \w+ \w+\. .* --no-header"):
            read(text, "csv")

    def test_the_first_line_is_data_if_the_caller_says_so(self) -> None:
        for text, first in (("id,name\na,1\n", ("id", "name")), ("key,value\na,1\n", ("key", "value"))):
            assert pairs(text, "csv", no_header=True) == [first, ("a", "1")]

    @pytest.mark.parametrize("text", ["price;1,5\n", "key;value\n", "\n\na;1\n", "a|b,1\nc,2\n", "a,b\t1\n"])
    def test_without_a_header_another_delimiter_in_the_first_line_needs_a_choice(self, text: str) -> None:
        with pytest.raises(BadLine, match=r"^in:\d: .*pass --delimiter '?.+, or --delimiter ','$"):
            read(text, "csv", no_header=True)

    def test_the_caller_decides_the_delimiter(self) -> None:
        assert pairs("price;1,5\n", "csv", no_header=True, delimiter=";") == [("price", "1,5")]
        assert pairs("price;1,5\n", "csv", no_header=True, delimiter=",") == [("price;1", "5")]
        assert pairs("key:value\na:1\n", "csv", delimiter=":") == [("a", "1")]

    def test_another_delimiter_in_a_later_line_is_data(self) -> None:
        assert pairs("key,value\na b,1\nc;d,2|3\n", "csv") == [("a b", "1"), ("c;d", "2|3")]
