"""`InputFile` parses the input of `raft-kv load` (CSV and JSON lines).

Ambiguous input is rejected instead of guessed, and each error names its line.
"""

from __future__ import annotations

import io
from typing import Any

import pytest

import raft_actors.kv.cli.input_files
from raft_actors.kv.cli.input_files import BadLine, FileLayout, FormatUnknown, InputFile

pytestmark = pytest.mark.quick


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
            ("csv", "a,1\nkey,value\n", [("a", "1"), ("key", "value")]),
            ("csv", "\nkey,value\na,1\n", [("a", "1")]),
            ("csv", '\ufeffKey,Value\r\n"a,b","two\r\nlines"\r\n\r\nc,\r\n', [("a,b", "two\r\nlines"), ("c", "")]),
            ("csv", "", []),
            ("csv", "a\u00a0,\u00a01\n", [("a\u00a0", "\u00a01")]),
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
        assert pairs('a,"[1,2]"\n', "csv", values_are_json=True) == [("a", [1, 2])]
        assert pairs('{"key": "a", "value": "7"}', "jsonl", values_are_json=True) == [("a", "7")]

    def test_a_csv_value_may_be_as_large_as_a_store_takes(self) -> None:
        assert pairs("a," + "x" * 1_000_000, "csv") == [("a", "x" * 1_000_000)]

    @pytest.mark.parametrize(
        ("input_format", "text", "line", "why"),
        [
            ("json", '{"key": "a", "value": 1}', 1, "--input-format jsonl"),
            ("json", '[\n{"key": "a", "value": 1}', 2, "does not end"),
            ("json", '[\n{"key": "a", "value": 1 2}]', 2, "not JSON"),
            ("json", '[{"key": "a", "value": 1},]', 1, "not JSON"),
            ("json", '[{"key": "a", "value": {"kv:pickle": ""}}]', 1, "only from a dump"),
            ("json", "[]\n[]", 2, "after the end"),
            ("csv", "a,1\nb\n", 2, "found 1"),
            ("csv", "a,1\nb,2,3\n", 2, "found 3: put double quotes"),
            ("csv", "\n\r\na:1\n", 3, "found 1: .* pass --delimiter"),
            ("csv", "a,1\rb,2\r", 1, "outside of quotes"),
            ("csv", "key,note,value\na,,1\nb,2\n", 3, "expected 3 fields and found 2"),
            ("csv", 'a,1\nb,"begun on line 2\nand never ended\n', 2, "unexpected end of data"),
            ("csv", "a,1\nb,2\rc,3\r", 2, "outside of quotes"),
            ("csv", "  \nkey,value\na,1\n", 1, "found 1"),
            ("jsonl", '{"key": "a", "value": 1}\n{"key": 1, "value": 1}', 2, "and nothing else"),
            ("jsonl", '{"key": "a", "value": 1, "ttl": 5}', 1, "and nothing else"),
            ("jsonl", '{"key": "a", "value": 1, "value": 2}', 1, "appears twice"),
            ("jsonl", "\n\n{", 3, "not JSON"),
            ("jsonl", "[" * 100_000, 1, "nested too deeply"),
            ("jsonl", '{"key": "a", "value": [0.0, -0e5]}\n{"key": "a", "value": 1e-400}', 2, "too small for a float"),
            ("csv", b"a,1\nb,\xff\n", 2, "not UTF-8"),
            ("csv", "ä,1\n".encode("latin-1"), 1, "not UTF-8"),
            ("csv", "a,1\n".encode("utf-16"), 1, "not UTF-8"),
            ("csv", "a,1\n".encode("utf-16-le"), 1, "probably UTF-16"),
        ],
    )
    def test_a_bad_line_is_named(self, input_format: str, text: str | bytes, line: int, why: str) -> None:
        with pytest.raises(BadLine, match=why) as bad:
            pairs(text, input_format)
        assert str(bad.value).startswith(f"in:{line}: ")

    def test_a_line_without_end_is_not_read_into_memory(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(raft_actors.kv.cli.input_files, "LINE_BYTES_MAX", 1000)

        class Endless(io.RawIOBase):
            def readline(self, size: int | None = -1, /) -> bytes:
                assert size is not None
                assert 0 <= size <= 1001
                return b"x" * size

        with pytest.raises(BadLine, match="more than"):
            next(iter(InputFile(Endless(), FileLayout(input_format="csv"), "in")))  # type: ignore[arg-type]

    def test_an_unknown_format_is_not_guessed(self) -> None:
        with pytest.raises(FormatUnknown, match="Give --input-format"):
            read("a,1\n", None)

    def test_each_key_is_counted_once(self) -> None:
        reading = read("a,1\nb,2\na,3\n", "csv")
        assert [item.place for item in reading] == ["in:1", "in:2", "in:3"]
        assert (reading.count, reading.keys) == (3, {"a", "b"})


class TestBlanksAroundACsvField:
    @pytest.mark.parametrize(
        ("text", "stripped", "kept"),
        [
            ('k1, "hello"\n', ("k1", "hello"), ("k1", ' "hello"')),
            ("k1 ,v\n", ("k1", "v"), ("k1 ", "v")),
            ('"a""b",\tv\t\r\n', ('a"b', "v"), ('a"b', "\tv\t")),
            ('"two\nlines",v \n', ("two\nlines", "v"), ("two\nlines", "v ")),
            ('"key", "value"\n" a ", " b "\n', (" a ", " b "), (" a ", ' " b "')),
        ],
    )
    def test_the_caller_has_to_choose(self, text: str, stripped: tuple[str, str], kept: tuple[str, str]) -> None:
        with pytest.raises(BadLine, match="pass --blanks strip, or --blanks keep"):
            pairs(text, "csv", delimiter=",")
        assert pairs(text, "csv", delimiter=",", blanks="strip") == [stripped]
        assert pairs(text, "csv", delimiter=",", blanks="keep") == [kept]

    def test_blanks_within_quotes_or_in_other_columns_need_no_choice(self) -> None:
        assert pairs('note,key,value\n x ," a""","\tb "\n', "csv") == [(' a"', "\tb ")]

    def test_quotes_that_would_stay_or_shift_the_columns_are_rejected(self) -> None:
        with pytest.raises(BadLine, match="a tab before a quoted field"):
            pairs('k1,\t"hello"\n', "csv", delimiter=",", blanks="strip")
        with pytest.raises(BadLine, match="a quoted column name has a space before it"):
            pairs('key, "a,b",value\nk, "x,y",v\n', "csv")


class TestWarnings:
    @pytest.mark.parametrize(
        ("input_format", "text", "warning"),
        [
            ("csv", "key,value\na,1\nkey,value\n", "in:3: a repeated header"),
            ("csv", "a,1\n\ufeffb,2\n", "in:2: a byte order mark"),
            ("csv", "a,'x'\n'b',y\nc,'z'\n", "in:1 and 2 more: single quotes"),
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
            with pytest.raises(BadLine, match="must contain each name given in --columns"):
                read(text, "csv", columns=("id", "name"))

    @pytest.mark.parametrize("text", ["id,name\n17,Ann\n", "Name,Value\na,1\n"])
    def test_a_first_line_that_may_be_a_header_needs_a_choice(self, text: str) -> None:
        with pytest.raises(BadLine, match=r"^in:1: .*pass --columns \w+ \w+, or --no-header"):
            read(text, "csv")

    def test_the_first_line_is_data_if_the_caller_says_so(self) -> None:
        for text, first in (("id,name\na,1\n", ("id", "name")), ("key,value\na,1\n", ("key", "value"))):
            assert pairs(text, "csv", first_is_data=True) == [first, ("a", "1")]

    @pytest.mark.parametrize("said", [{}, {"first_is_data": True}, {"columns": ("key", "value")}])
    @pytest.mark.parametrize("text", ["price;1,5\n", "key;value\n", "\n\na;1\n", "a|b,1\nc,2\n", "a,b\t1\n"])
    def test_another_delimiter_in_the_first_line_needs_a_choice(self, text: str, said: dict[str, Any]) -> None:
        with pytest.raises(BadLine, match=r"^in:1: .*pass --delimiter '?.+, or --delimiter ','$"):
            read(text, "csv", **said)

    def test_the_caller_decides_the_delimiter(self) -> None:
        assert pairs("price;1,5\n", "csv", delimiter=";") == [("price", "1,5")]
        assert pairs("price;1,5\n", "csv", delimiter=",") == [("price;1", "5")]
        assert pairs("key:value\na:1\n", "csv", delimiter=":") == [("a", "1")]

    def test_another_delimiter_in_a_later_line_is_data(self) -> None:
        assert pairs("a b,1\nc;d,2|3\n", "csv") == [("a b", "1"), ("c;d", "2|3")]
