"""Reads the input files of `raft-kv load`: CSV, JSON lines, a JSON array, or a dump (dump_format.py).

load.py iterates over an `InputFile` and writes its items to the store. A file whose name ends in `.gz` is unpacked
while it is read.

Nothing is guessed. Where a file can be read in two ways, the caller has to choose: a first line `id,name` may be a
header or data, and the blank in `a, 1` may be data or padding. Single quotes stay part of a CSV value, and cause a
warning. A row that repeats the header is an error.

Any file can begin like a dump. So what the store's readers would unpickle is accepted only from a dump *and* with the
caller's consent (`FileLayout.allow_pickle`).
"""

from __future__ import annotations

import csv
import gzip
import io
import json
import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import PurePath
from typing import Any, BinaryIO, Final, TypeAlias, cast

from raft_actors.errors import RaftActorsError
from raft_actors.kv.admin.saved_names import ExpiringKey, QueueName, SettingsName
from raft_actors.kv.cli.dump_format import END, MARK, check_version, pair_of
from raft_actors.kv.cli.render import CodeRejected, read_json
from raft_actors.kv.config import BATCH_BYTES_LARGEST
from raft_actors.network.names import shell_words
from raft_actors.recording.schema import DURABLE_KEYS

INPUT_FORMATS: Final = ("csv", "json", "jsonl")
SUFFIXES: Final = {".csv": "csv", ".tsv": "csv", ".json": "json", ".jsonl": "jsonl", ".ndjson": "jsonl"}
GZIP_SUFFIX: Final = ".gz"
UNPICKLED_PREFIXES: Final = (DURABLE_KEYS, "serve/records/", "serve/tasks/")
"""Durable actors and Serve's tasks keep pickles under these prefixes, inside values that look like plain data."""

LINE_BYTES_MAX: Final = 8 * BATCH_BYTES_LARGEST
"""Fits the longest line of the largest store: JSON needs up to 7 bytes per byte of a value (`false, `)."""
DELIMITERS: Final = ",;\t|"
"""Those that a header is tried with, unless the caller gives one."""
COLUMNS: Final = ("key", "value")
BLANK: Final = " \t\r\n"
"""White space, spelled out because Python's `strip` and `split` also match no-break spaces and more."""
BLANKS: Final = ("keep", "strip")
"""What may be done with blanks and tabs around a CSV field that is not quoted."""
SINGLE_QUOTED: Final = re.compile(r"'.*'")

Pairs: TypeAlias = Iterator[tuple[str, object]]
"""The (key, value) pairs of a file. A reader, such as `_read_csv`, returns a description of the format and these."""


class BadLine(RaftActorsError, ValueError):
    """A line that does not match its format, or that the store would reject. The message names the file and line."""


@dataclass(slots=True, kw_only=True)
class InputItem:
    """A key and its value, or a queue item, with its location in the file."""

    place: str
    """File and line, or the element of a JSON array."""
    key: str
    """The key, a `QueueName` for a queue item, or a `SettingsName`."""
    value: object
    ttl_s: float | None = None
    """A key's time to live."""
    size_bytes: int = 0
    """Of the key and the value, once load.py has encoded them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FileLayout:
    """The caller's description of a file, from the options of `raft-kv load`. All but the first two are for CSV,
    and `columns` is for JSON too."""

    input_format: str | None
    """None if unknown; then the file must be a dump or a JSON array. A dump overrides this field."""
    allow_pickle: bool = False
    """Whether a dump may hold pickles, and keys under `UNPICKLED_PREFIXES`. No other format may."""
    delimiter: str | None = None
    """None: the one of `DELIMITERS` under which the header has the columns. Without a header, a comma."""
    columns: tuple[str, str] | None = None
    """The names of the columns or fields with the keys and values. None: `COLUMNS`, which CSV may have in any case."""
    no_header: bool = False
    skip_lines: int = 0
    """Lines to ignore at the top."""
    blanks: str | None = None
    """One of `BLANKS`. None: a key or value with such blanks is rejected."""
    values_are_json: bool = False


def input_format_of(file_name: str) -> str | None:
    """Returns the format that the file's suffix indicates, or None for an unknown suffix."""
    return SUFFIXES.get(PurePath(file_name.lower().removesuffix(GZIP_SUFFIX)).suffix)


class FormatUnknown(RaftActorsError, ValueError):
    """Neither the caller nor the file names the file's format."""


class InputFile:
    """The keys and values of one file. Each iteration reads the file again. Only a JSON array is held in memory."""

    def __init__(self, source: BinaryIO, layout: FileLayout, file_name: str) -> None:
        """`source` must be seekable. Raises `FormatUnknown`, and `BadLine` for a wrong header or no text."""
        self.is_packed = file_name.lower().endswith(GZIP_SUFFIX)
        self._lines = _Lines(cast("BinaryIO", gzip.GzipFile(fileobj=source)) if self.is_packed else source, file_name)
        self._layout = layout
        with self._lines.naming_errors():
            if not (start := self._lines.start()):  # an export of no keys still has a header or brackets
                raise ValueError("the input is empty, as after a failed export: export the data again")
            if start.startswith(f'{{"{MARK}"'):
                self._read: Callable[[_Lines, FileLayout], tuple[str, Pairs]] = _read_dump
            elif layout.input_format == "csv":
                self._read = _read_csv
            elif start.startswith("["):
                self._read = _read_json_array
            else:
                self._read = _read_jsonl
            understood, _ = self._read(self._lines, layout)
        if layout.input_format is None and self._read is _read_jsonl:
            raise FormatUnknown(
                f"Cannot tell the format of {file_name} from its suffix. Give --input-format csv, json or jsonl."
            )
        self.understood = understood
        """A short description of how the file is interpreted."""
        self.is_array = self._read is _read_json_array
        self.is_trusted = self._read is _read_dump and layout.allow_pickle
        """Whether the file may hold pickles and durable states."""

    @property
    def warnings(self) -> list[str]:
        """Returns one warning for each kind of input, read so far, that is loaded literally but may be a mistake."""
        return [
            f"{first}{f' and {count - 1:,} more' if count > 1 else ''}: {warning}"
            for warning, (first, count) in self._lines.warnings.items()
        ]

    def __iter__(self) -> Iterator[InputItem]:
        """Raises `BadLine` at the first bad line."""
        self._lines.rewind()
        with self._lines.naming_errors():
            for key, value in self._read(self._lines, self._layout)[1]:
                if not self.is_trusted:
                    _reject_unpickled_key(key)
                name, ttl_s = (str(key), key.ttl_s) if isinstance(key, ExpiringKey) else (key, None)
                yield InputItem(place=self._lines.place, key=name, value=value, ttl_s=ttl_s)


def _reject_unpickled_key(key: str) -> None:
    if key.startswith(UNPICKLED_PREFIXES) and not isinstance(key, QueueName | SettingsName):
        prefix = next(filter(key.startswith, UNPICKLED_PREFIXES))
        raise CodeRejected(f"a value under {prefix}")


class _Lines:
    """The text lines of a seekable binary file, and the place in it that messages name."""

    def __init__(self, source: BinaryIO, file_name: str) -> None:
        self.file_name = file_name
        with self.naming_errors():
            encoding = json.detect_encoding(source.read(4))  # UTF-8, -16 or -32, with or without a byte order mark
        self.text = io.TextIOWrapper(source, encoding, newline="")
        self.rewind()

    def rewind(self) -> None:
        self.text.seek(0)
        self.number = 0
        """Of the line that was read last."""
        self.place = self.file_name
        self.warnings: dict[str, tuple[str, int]] = {}
        """Maps each warning to the first place that caused it, and to how many did."""

    def start(self) -> str:
        """Returns the first characters after any white space, and rewinds."""
        pieces = (piece.lstrip(BLANK) for piece in iter(partial(self.text.readline, 1000), ""))
        start = next(filter(None, pieces), "")
        self.rewind()
        return start

    def warn(self, warning: str) -> None:
        first, count = self.warnings.get(warning, (self.place, 0))
        self.warnings[warning] = first, count + 1

    def __iter__(self) -> Iterator[str]:
        for line in iter(partial(self.text.readline, LINE_BYTES_MAX + 1), ""):
            self.number += 1
            self.place = f"{self.file_name}:{self.number}"
            if len(line) > LINE_BYTES_MAX:
                raise ValueError(f"the line has more than {LINE_BYTES_MAX} bytes, too many for any store: split it")
            yield line

    @contextmanager
    def naming_errors(self) -> Iterator[None]:
        """Turns a parsing error in the block into a `BadLine` that names its place."""
        try:
            yield
        except UnicodeDecodeError as failure:  # a whole block is decoded ahead of the lines
            number = self.number + len((failure.object[: failure.start] + b"?").splitlines())
            raise BadLine(
                f"{self.file_name}:{number}: the text is not {failure.encoding.upper()}: save the file as UTF-8, or "
                "convert it with iconv. If it is compressed, unpack it first"
            ) from failure
        except (gzip.BadGzipFile, EOFError, zlib.error) as failure:
            raise BadLine(
                f"{self.file_name}: cannot unpack the file ({failure}): copy it again. If it is plain text, remove "
                f"{GZIP_SUFFIX} from its name"
            ) from failure
        except json.JSONDecodeError as failure:
            line = failure.doc[failure.pos - failure.colno + 1 : failure.pos + 40].partition("\n")[0]
            raise BadLine(
                f"{self.place}: not JSON: {failure.msg} at column {failure.colno} of {line[-80:]!r}. The file must "
                "be one array, or have one whole object on each line, with no comment and no comma after a last element"
            ) from failure
        except RecursionError as failure:
            why = "the JSON value is nested too deeply: flatten it, or store it as a string"
            raise BadLine(f"{self.place}: {why}") from failure
        except (ValueError, csv.Error) as failure:
            raise BadLine(f"{self.place}: {failure}") from failure


# -- CSV -------------------------------------------------------------------------------------------------------------


def _read_csv(lines: _Lines, layout: FileLayout) -> tuple[str, Pairs]:
    csv.field_size_limit(LINE_BYTES_MAX)  # the default, 128 KiB, is less than a store's largest value
    padding = f'{BLANK}"{layout.delimiter or DELIMITERS}'  # a spreadsheet writes an empty row as its delimiters
    first = next((line for line in islice(lines, layout.skip_lines, None) if line.strip(padding)), "")
    if layout.no_header or not first:
        delimiter = layout.delimiter or _comma_unless_in_doubt(first)
        description = f"CSV, separated by {_shown(delimiter)}; the first line is data"
        lines.rewind()
        return description, _csv_pairs(lines, layout, delimiter, None, layout.skip_lines)
    delimiter, names = _header(first, lines, layout)
    description = f"CSV, separated by {_shown(delimiter)}"
    if others := [name for name in names if name not in ("", *(layout.columns or COLUMNS))]:
        description += f", without the column{'s' if len(others) > 1 else ''} {', '.join(map(repr, others))}"
    return f"{description}; the first line names the columns", _csv_pairs(lines, layout, delimiter, names, 0)


def _comma_unless_in_doubt(first_line: str) -> str:
    """Raises ValueError for a line such as `price;1,5`, which a comma may split wrongly."""
    if others := [other for other in DELIMITERS[1:] if other in first_line]:
        raise _delimiter_unclear([*others, ","])
    return ","


def _delimiter_unclear(delimiters: list[str]) -> ValueError:
    choices = ", or ".join(f"--delimiter {_shown(each)}" for each in delimiters)
    return ValueError(f"cannot tell which character separates the fields: pass {choices}")


def _shown(delimiter: str) -> str:
    return "tab" if delimiter == "\t" else f"'{delimiter}'"


def _names(fields: list[str], layout: FileLayout) -> list[str]:
    """Returns a header's fields in the form in which they are compared with the wanted columns."""
    return [name.strip(BLANK) if layout.columns else name.strip(BLANK).lower() for name in fields]


def _split(line: str, delimiter: str) -> list[str]:
    return next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])


def _header_delimiters(line: str, layout: FileLayout) -> list[str]:
    """Returns the delimiters under which the line has each wanted column once."""
    names = {each: _names(_split(line, each), layout) for each in layout.delimiter or DELIMITERS}
    return [each for each in names if all(names[each].count(name) == 1 for name in layout.columns or COLUMNS)]


def _header(line: str, lines: _Lines, layout: FileLayout) -> tuple[str, list[str]]:
    """Returns the delimiter and the names of the header, which was read last. Raises ValueError if it is none."""
    found = _header_delimiters(line, layout)
    if len(found) == 1:
        return found[0], _names(_split(line, found[0]), layout)
    if found:
        raise _delimiter_unclear(found)
    key, value = layout.columns or COLUMNS
    problem = f"expected a header with the columns {key!r} and {value!r}, and found {line.strip(BLANK)[:80]!r}"
    for count, later in enumerate(islice(iter(partial(lines.text.readline, 1000), ""), 100), lines.number):
        if _header_delimiters(later, layout):  # only advice: skipping the lines unasked could drop data
            raise ValueError(f"{problem}. Line {count + 1} has these columns: pass --skip-lines {count}")
    names = [
        name.strip(BLANK) for name in max((_split(line, each) for each in layout.delimiter or DELIMITERS), key=len)
    ]
    raise ValueError(
        f"{problem}. If that is the header, name its columns of keys and of values: pass --columns "
        f"{shell_words(*names) if len(names) == 2 and all(names) else 'KEY VALUE'}. If it is data, pass --no-header. "
        "If it is a title, pass --skip-lines COUNT. If no comma, semicolon, tab or vertical bar separates the fields, "
        "pass --delimiter CHARACTER"
    )


def _records(lines: _Lines, layout: FileLayout, delimiter: str, skip_lines: int) -> Iterator[tuple[list[str], str]]:
    """Yields the fields and the raw text of each record that is not empty."""
    consumed: list[str] = []  # the raw lines of the current record

    def remembered() -> Iterator[str]:
        for line in islice(lines, skip_lines, None):
            consumed.append(line)
            lines.place = f"{lines.file_name}:{lines.number + 1 - len(consumed)}"  # a quoted field may span lines
            yield line

    for fields in csv.reader(remembered(), delimiter=delimiter, strict=True, skipinitialspace=layout.blanks == "strip"):
        raw = "".join(consumed)
        consumed.clear()
        if any(fields) and raw.strip(BLANK + delimiter):
            yield fields, raw


def _csv_pairs(lines: _Lines, layout: FileLayout, delimiter: str, header: list[str] | None, skip_lines: int) -> Pairs:
    names = header or list(COLUMNS)
    key_column, value_column = map(names.index, layout.columns or COLUMNS)
    for fields, raw in _records(lines, layout, delimiter, skip_lines):
        if len(fields) != len(names):
            advice = (
                "put double quotes around a field that contains the delimiter, with no blank before them"
                if len(fields) > len(names)
                else "complete or delete the line, or pass --delimiter with the character that separates the fields"
            )
            raise ValueError(f"expected {len(names)} fields and found {len(fields)}: {advice}")
        if raw.startswith("\ufeff") or (header and _names(fields, layout) == header):
            raise ValueError(
                "a second header or byte order mark suggests that two files were joined: load one file at a time. To "
                "load a line like the header as data, pass --no-header and --skip-lines"
            )
        key, value = (_text_of(fields[column], raw, lines, layout.blanks) for column in (key_column, value_column))
        yield key, read_json(value) if layout.values_are_json else value


def _text_of(field: str, raw: str, lines: _Lines, blanks: str | None) -> str:
    """Returns a key or value. Raises ValueError if it has blanks around it, outside of quotes, and the caller has not
    chosen. Python's reader does not report quotes, so they are looked up in `raw`, the text of the field's record."""
    stripped = field.strip(BLANK)
    has_single_quotes = SINGLE_QUOTED.fullmatch(stripped)
    if (stripped == field and not has_single_quotes) or '"' + field.replace('"', '""') + '"' in raw:
        return field
    if has_single_quotes:
        lines.warn("single quotes are loaded as data: CSV uses double quotes")
    if stripped == field or blanks == "keep":
        return field
    if blanks is None:
        raise ValueError(
            "a key or value has blanks around it: pass --blanks strip, or --blanks keep to load them, and any quotes "
            "after them, as data"
        )
    if stripped.startswith('"'):
        raise ValueError("there is a tab before a quoted field: remove the tab")
    return stripped


# -- JSON and dumps --------------------------------------------------------------------------------------------------


def _json_lines(lines: _Lines, *, pickles: bool = False) -> Iterator[object]:
    return (read_json(line.rstrip(BLANK), pickles=pickles) for line in lines if line.strip(BLANK))


def _json_pair(record: Any, lines: _Lines, columns: tuple[str, str] | None) -> tuple[str, object]:
    """Returns a record's key and value. With `columns`, its other fields are ignored, as a CSV file's other columns."""
    if columns is None:
        return pair_of(record, lines.warn)
    key_field, value_field = columns
    if type(record) is not dict or key_field not in record or value_field not in record:
        raise ValueError(
            f"expected an object with the fields {key_field!r} and {value_field!r}, and found {record!r:.80}: correct "
            "the record, or pass --columns with the names of its fields"
        )
    if type(key := record[key_field]) not in (str, int):
        raise ValueError(f"a key must be a string or a whole number, and {key_field!r} is {key!r:.80}: correct it")
    return str(key), record[value_field]


def _read_jsonl(lines: _Lines, layout: FileLayout) -> tuple[str, Pairs]:
    return "JSON lines", (_json_pair(found, lines, layout.columns) for found in _json_lines(lines))


def _read_json_array(lines: _Lines, layout: FileLayout) -> tuple[str, Pairs]:
    def pairs() -> Pairs:
        try:
            elements = read_json(lines.text.read())
        except json.JSONDecodeError as failure:
            lines.place = f"{lines.file_name}:{failure.lineno}"
            raise
        for number, element in enumerate(elements, 1):
            lines.place = f"{lines.file_name}, element {number}"
            yield _json_pair(element, lines, layout.columns)

    return "a JSON array", pairs()


def _read_dump(lines: _Lines, layout: FileLayout) -> tuple[str, Pairs]:
    if layout.columns:
        raise ValueError("a dump has no columns to choose from: leave out --columns")
    documents: Iterator[Any] = _json_lines(lines, pickles=layout.allow_pickle)
    header = next(documents)
    check_version(header)
    return f"a dump of store {header.get('store')!r}", _dump_pairs(lines, documents)


def _dump_pairs(lines: _Lines, documents: Iterator[object]) -> Pairs:
    for found in documents:
        if found == END:
            if any(rest.strip(BLANK) for rest in lines):
                raise ValueError("there is more data after the end of the dump: load one file at a time")
            return
        yield pair_of(found, lines.warn)
    raise ValueError("the dump is truncated (its last line is missing): copy the file again, or create a new dump")
