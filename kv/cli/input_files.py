"""Reads the input files of `raft-kv load`, and produces the lines of `raft-kv dump`.

The formats are CSV, JSON lines, the JSON array of `raft-kv scan`, and the *dump*: a whole store as JSON lines. load.py
iterates over an `InputFile` and writes its items to the store.

The format and the caller's options determine how a file is read. Where a CSV file can be read in two ways, the caller
has to choose: `price;1,5` needs a delimiter, a first line `id,name` may be a header or data, and the blank in `a, 1`
may be data or padding. Input that is loaded literally but may be a mistake, such as a repeated header, is reported in
`InputFile.warnings`.

A dump's first line identifies it, and its last line shows that it is complete. docs/internals/formats.md describes the
format. It depends on no other format, so a dump can carry data to a version in which the other formats have changed.

Any file can begin like a dump. So what the store's readers would unpickle is accepted only from a dump *and* with the
caller's consent (`FileLayout.allow_pickle`).
"""

from __future__ import annotations

import csv
import json
import re
import shlex
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import PurePath
from typing import TYPE_CHECKING, BinaryIO, Final, NamedTuple, TypeAlias

from raft_actors._version import __version__
from raft_actors.errors import RaftActorsError
from raft_actors.kv.admin.saved_names import ExpiringKey, QueueName, SettingsName
from raft_actors.kv.cli.render import CodeRejected, json_text, read_json, to_json_types
from raft_actors.kv.config import BATCH_BYTES_LARGEST
from raft_actors.kv.errors import ValueUnreadable
from raft_actors.kv.protocol.names import NameKind, check_settings
from raft_actors.kv.protocol.queues import TRIES_MAX, ItemDetails
from raft_actors.kv.protocol.requests import key_ttl_ms
from raft_actors.kv.protocol.values import opened
from raft_actors.network.names import shell_command
from raft_actors.recording.schema import DURABLE_KEYS

if TYPE_CHECKING:
    from raft_actors.kv.admin.backup import SavedStore

INPUT_FORMATS: Final = ("csv", "json", "jsonl")
SUFFIXES: Final = {".csv": "csv", ".json": "json", ".jsonl": "jsonl", ".ndjson": "jsonl"}
UNPICKLED_PREFIXES: Final = (DURABLE_KEYS, "serve/records/", "serve/tasks/")
"""Durable actors and Serve's tasks keep pickles under these prefixes, inside values that look like plain data."""

LINE_BYTES_MAX: Final = 8 * BATCH_BYTES_LARGEST
"""Fits the longest line of the largest store: JSON needs up to 7 bytes per byte of a value (`false, `)."""
OTHER_DELIMITERS: Final = (";", "\t", "|")
"""A CSV file with one of these in its first line is not read with the default delimiter, the comma."""
COLUMNS: Final = ("key", "value")
USUAL_NAMES: Final = frozenset({"code", "id", "k", "key", "name", "v", "val", "value"})
"""A first line made of two of these is ambiguous: probably a header, but possibly a key and its value."""
BLANK: Final = " \t\r\n"
"""White space, spelled out because Python's `strip` and `split` also match no-break spaces and more."""
BLANKS: Final = ("keep", "strip")
"""What may be done with blanks and tabs around a CSV field that is not quoted."""
SINGLE_QUOTED: Final = re.compile(r"\s*'.*'\s*")
JSON_TOKEN: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"?|[\[\]{},]|[^\[\]{}," \t\r\n]+')
"""Matches a string, a bracket, a comma, or a run of other characters without white space."""

Pairs: TypeAlias = Iterator[tuple[str, object]]
"""The (key, value) pairs of a file. A reader, such as `_read_csv`, returns a description of the format and these."""


class BadLine(RaftActorsError, ValueError):
    """A line that does not match its format. The message names the file and the line."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InputItem:
    """A key and its value, or a queue item, with its location in the file."""

    place: str
    """File and line."""
    key: str
    """The key, a `QueueName` for a queue item, or a `SettingsName`."""
    value: object
    size_bytes: int
    """Bytes of the file that were read for this item."""
    ttl_s: float | None = None
    """A key's time to live."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FileLayout:
    """The caller's description of a file. All but the first two fields are for CSV."""

    input_format: str | None
    """None if unknown; then the file must be a dump or a scan. A dump identifies itself and overrides this field."""
    allow_pickle: bool = False
    """Whether a dump may hold pickles, and keys under `UNPICKLED_PREFIXES`. No other format may."""
    delimiter: str | None = None
    """None: a comma, and a file with one of `OTHER_DELIMITERS` in its first line is rejected."""
    columns: tuple[str, str] | None = None
    """Names of the columns of keys and values in the first line. None: `key` and `value`, if they are there."""
    first_is_data: bool = False
    blanks: str | None = None
    """One of `BLANKS`. None: a key or value with such blanks is rejected."""
    values_are_json: bool = False


def input_format_of(file_name: str) -> str | None:
    """Returns the format that the file's suffix indicates, or None for an unknown suffix."""
    return SUFFIXES.get(PurePath(file_name).suffix.lower())


class FormatUnknown(RaftActorsError, ValueError):
    """Neither the caller nor the file names the file's format."""


class InputFile:
    """The keys and values of one file, read lazily."""

    def __init__(self, source: BinaryIO, layout: FileLayout, file_name: str) -> None:
        """Inspects the first line. Raises `FormatUnknown`, and `BadLine` if that line is ambiguous."""
        self._lines = _Lines(source)
        self._file_name = file_name
        self.first_line = self._lines.peek_bytes()
        """Except for CSV, this is all that the constructor reads of the source."""
        input_format = "dump" if self._lines.peek().startswith(f'{{"{MARK}"') else layout.input_format
        if input_format is None and self._lines.peek().strip(BLANK) in ("[", "[]"):  # how a scan begins
            input_format = "json"
        if input_format is None:
            raise FormatUnknown(
                f"Cannot tell the format of {file_name} from its suffix. Give --input-format csv, json or jsonl. For "
                "CSV whose fields are separated by one space, give --input-format csv --delimiter ' '."
            )
        self.is_dump = input_format == "dump"
        self.is_trusted = self.is_dump and layout.allow_pickle
        """Whether the file may hold pickles and durable states."""
        self._is_csv = input_format == "csv"
        self._values_are_json = layout.values_are_json and self._is_csv
        with self._errors_at_line(1):
            understood, self._pairs = _READERS[input_format](self._lines, layout)
        self.understood = understood
        """A short description of how the first line was interpreted."""
        self.count = 0
        """Key-value pairs read so far, including repeated keys."""
        self.keys: set[str] = set()
        """The distinct keys read so far. They take no more memory than the store needs for them anyway."""
        self.queued_count = 0
        """Queue items read so far."""

    @property
    def warnings(self) -> list[str]:
        """Returns one warning for each kind of input, read so far, that is loaded literally but may be a mistake."""
        return [
            f"{self._file_name}:{first}{f' and {count - 1:,} more' if count > 1 else ''}: {warning}"
            for warning, (first, count) in self._lines.warnings.items()
        ]

    def __iter__(self) -> Iterator[InputItem]:
        """Yields the items; the file can be iterated only once. Raises `BadLine` at the first bad line."""
        lines, before_bytes = self._lines, 0
        while True:
            # A quoted field may span lines, so an error names the record's first line.
            with self._errors_at_line(lines.number + 1 if self._is_csv else None):
                found = next(self._pairs, None)
                if found is None:
                    return
                key, value = found
                if not self.is_trusted:
                    _reject_unpickled_key(key)
                if self._values_are_json:
                    value = read_json(str(value))
            key, ttl_s = (str(key), key.ttl_s) if isinstance(key, ExpiringKey) else (key, None)
            if isinstance(key, QueueName):
                self.queued_count += 1
            elif not isinstance(key, SettingsName):
                self.count += 1
                self.keys.add(key)
            size_bytes, before_bytes = lines.read_bytes - before_bytes, lines.read_bytes
            yield InputItem(
                place=f"{self._file_name}:{lines.number}", key=key, value=value, size_bytes=size_bytes, ttl_s=ttl_s
            )

    @contextmanager
    def _errors_at_line(self, line: int | None) -> Iterator[None]:
        """Turns a parsing error in the block into a `BadLine` at `line`, or with None at the line read last."""
        try:
            yield
        except (ValueError, csv.Error, RecursionError) as failure:
            number = line or self._lines.number
            raise BadLine(
                f"{self._file_name}:{number}: {_why(failure)}", file=self._file_name, line=number
            ) from failure


def _reject_unpickled_key(key: str) -> None:
    if key.startswith(UNPICKLED_PREFIXES) and not isinstance(key, QueueName | SettingsName):
        prefix = next(filter(key.startswith, UNPICKLED_PREFIXES))
        raise CodeRejected(f"a value under {prefix}")


def _why(failure: Exception) -> str:
    match failure:
        case UnicodeDecodeError():
            return "the line is not UTF-8: save the file as UTF-8, or convert it with iconv"
        case json.JSONDecodeError():
            return f"not JSON: {failure.msg} at column {failure.colno}"
        case RecursionError():
            return "the JSON value is nested too deeply: flatten it, or store it as a string"
        case csv.Error() if "new-line character" in str(failure):
            return "the line has a carriage return outside of quotes: save the file with \\n or \\r\\n line endings"
        case _:
            return str(failure)


class _Lines:
    """The text lines of a binary file, numbered from 1. Raises ValueError for a line that is too long or not valid
    UTF-8."""

    def __init__(self, source: BinaryIO) -> None:
        self._source = source
        self._peeked = b""
        """The line that `peek` has read and that is not consumed yet; empty if there is none."""
        self.number = 0
        self.read_bytes = 0
        self.warnings: dict[str, tuple[int, int]] = {}
        """Maps each warning to the number of the first line that caused it, and to how many lines did."""

    def warn(self, warning: str) -> None:
        """Counts a warning about the current line."""
        first, count = self.warnings.get(warning, (self.number, 0))
        self.warnings[warning] = first, count + 1

    def __iter__(self) -> Iterator[str]:
        return self

    def __next__(self) -> str:
        data, self._peeked = self._peeked or self._read(), b""
        if not data:
            raise StopIteration
        self.number += 1
        self.read_bytes += len(data)
        if len(data) > LINE_BYTES_MAX:
            raise ValueError(
                f"the line has more than {LINE_BYTES_MAX} bytes, which is too large for any store: split the value"
            )
        text = data.decode("utf-8-sig" if self.number == 1 else "utf-8")
        if "\0" in text:
            raise ValueError(
                "the line contains a NUL character, so the file is probably UTF-16: save the file as UTF-8"
            )
        if text.startswith("\ufeff"):
            self.warn(
                "a byte order mark in the middle of the file is loaded as data; it may come from concatenating two "
                "files"
            )
        return text

    def peek(self) -> str:
        """Returns the next line without consuming it, or "" at the end. A bad line raises only when it is consumed."""
        return self.peek_bytes().decode("utf-8-sig", errors="replace")

    def peek_bytes(self) -> bytes:
        self._peeked = self._peeked or self._read()
        return self._peeked

    def _read(self) -> bytes:
        return self._source.readline(LINE_BYTES_MAX + 1)


# -- CSV -------------------------------------------------------------------------------------------------------------


def _read_csv(lines: _Lines, layout: FileLayout) -> tuple[str, Pairs]:
    csv.field_size_limit(LINE_BYTES_MAX)  # the default, 128 KiB, is less than a store's largest value
    while (first := lines.peek()) and not first.strip("\r\n"):  # skip empty lines before the first record
        next(lines)
    delimiter = layout.delimiter or _default_delimiter(first)
    names = _header(first, delimiter, layout.columns) if first and not layout.first_is_data else None
    records = _records(lines, delimiter, layout.blanks)
    description = f"CSV, separated by {_shown(delimiter)}"
    if names is None:
        return f"{description}; the first line is data", _csv_pairs(lines, records, None, (0, 1), layout.blanks)
    key, value = layout.columns or COLUMNS
    if others := [name for name in names if name not in (key, value)]:
        description += f", without the column{'s' if len(others) > 1 else ''} {', '.join(map(repr, others))}"
    header = next(records)
    if len(header) != len(names):  # `_header` skips blanks before a quote, and the reader of the records does not
        raise ValueError("a quoted column name has a space before it: pass --blanks strip")
    pairs = _csv_pairs(lines, records, header, (names.index(key), names.index(value)), layout.blanks)
    return f"{description}; the first line names the columns", pairs


class _Field(NamedTuple):
    """One field of a CSV record."""

    text: str
    is_quoted: bool


def _records(lines: _Lines, delimiter: str, blanks: str | None) -> Iterator[list[_Field]]:
    """Yields the records that are not empty, and tells for each field whether it was quoted.

    Python's reader does not report quotes. So this function keeps the record's raw text, and steps through it field by
    field.
    """
    consumed: list[str] = []  # the raw lines of the current record

    def remembered() -> Iterator[str]:
        for line in lines:
            consumed.append(line)
            yield line

    for texts in csv.reader(remembered(), delimiter=delimiter, strict=True, skipinitialspace=blanks == "strip"):
        raw, offset, fields = "".join(consumed), 0, []
        consumed.clear()
        for text in texts:
            while blanks == "strip" and raw.startswith(" ", offset):
                offset += 1
            is_quoted = raw.startswith('"', offset)
            # In the raw text, a quoted field has two enclosing quotes, and each quote inside it is doubled.
            offset += len(text) + (text.count('"') + 2 if is_quoted else 0) + len(delimiter)
            fields.append(_Field(text, is_quoted))
        if fields:
            yield fields


def _default_delimiter(first_line: str) -> str:
    """Returns the comma. Raises ValueError for a line such as `price;1,5`, which a comma may split wrongly."""
    if others := [_shown(other) for other in OTHER_DELIMITERS if other in first_line]:
        choices = ", or ".join(f"--delimiter {shown}" for shown in (*others, _shown(",")))
        raise ValueError(f"cannot tell which character separates the fields: pass {choices}")
    return ","


def _header(first_line: str, delimiter: str, columns: tuple[str, str] | None) -> list[str] | None:
    """Returns the names of the columns, or None if the first line is data.

    Raises ValueError if the line lacks the requested columns, or looks like a header with other names.
    """
    try:
        names = next(csv.reader([first_line], delimiter=delimiter, skipinitialspace=True))
    except csv.Error:  # reading the line as data gives the more exact error
        names = []
    as_written = names
    if columns is None:
        names = [name.strip(BLANK).lower() for name in names]
    if all(names.count(name) == 1 for name in columns or COLUMNS):
        return names
    if columns:
        raise ValueError(
            "the header (the first line) must contain each name given in --columns exactly once: check the names and "
            "--delimiter"
        )
    if len(names) == 2 and USUAL_NAMES.issuperset(names):
        raise ValueError(
            f"cannot tell whether the first line is a header or data: pass --columns {shlex.join(as_written)}, or "
            "--no-header"
        )
    return None


def _shown(delimiter: str) -> str:
    return "tab" if delimiter == "\t" else f"'{delimiter}'"


def _csv_pairs(
    lines: _Lines,
    records: Iterable[list[_Field]],
    header: list[_Field] | None,
    columns: tuple[int, int],
    blanks: str | None,
) -> Pairs:
    """Yields each record's key and value; `columns` are their indexes."""
    count = len(COLUMNS if header is None else header)
    for fields in records:
        if len(fields) != count:
            advice = (
                "put double quotes around a field that contains the delimiter"
                if len(fields) > count
                else "complete the line, or pass --delimiter with the character that separates the fields"
            )
            raise ValueError(f"expected {count} fields and found {len(fields)}: {advice}")
        if fields == header:
            lines.warn("a repeated header is loaded as a key and its value")
        key, value = (fields[column] for column in columns)
        if any(not each.is_quoted and SINGLE_QUOTED.fullmatch(each.text) for each in (key, value)):
            lines.warn("single quotes are loaded as data: CSV uses double quotes")
        yield _text_of(key, blanks), _text_of(value, blanks)


def _text_of(field: _Field, blanks: str | None) -> str:
    """Returns a key or value. Raises ValueError if it has blanks around it and the caller has not chosen."""
    stripped = field.text.strip(BLANK)
    if field.is_quoted or blanks == "keep" or stripped == field.text:
        return field.text
    if blanks is None:
        raise ValueError(
            "a key or value has blanks around it: pass --blanks strip, or --blanks keep to load them, and any quotes "
            "after them, as data"
        )
    if stripped.startswith('"'):
        raise ValueError("there is a tab before a quoted field: remove the tab")
    return stripped


# -- JSON lines and dumps --------------------------------------------------------------------------------------------


def _read_jsonl(lines: _Lines, _: FileLayout) -> tuple[str, Pairs]:
    return "JSON lines", (_json_pair(read_json(line), lines) for line in lines if line.strip(BLANK))


def _read_json_array(lines: _Lines, _: FileLayout) -> tuple[str, Pairs]:
    return "a JSON array", (_json_pair(_array_element(text), lines) for text in _element_texts(lines))


def _array_element(text: str) -> object:
    try:
        return read_json(text)
    except json.JSONDecodeError as failure:  # its column is not that of the file
        raise ValueError(f"the element that ends here is not JSON ({failure.msg}): correct it") from None


def _element_texts(lines: _Lines) -> Iterator[str]:
    """Yields the text of each element of a JSON array. Python's parser would need the whole file in memory."""
    tokens = (found[0] for line in lines for found in JSON_TOKEN.finditer(line))
    if next(tokens, None) != "[":
        raise ValueError("expected a JSON array: for a file with one object on each line, pass --input-format jsonl")
    text, ending = _next_element(tokens)
    if text or ending == ",":  # otherwise the array is empty
        yield text
    while ending == ",":
        text, ending = _next_element(tokens)
        yield text
    if next(tokens, None) is not None:
        raise ValueError("there is more data after the end of the array: load one file at a time")


def _next_element(tokens: Iterator[str]) -> tuple[str, str]:
    """Returns the text of an array's next element, and the comma or the bracket that follows the element."""
    element: list[str] = []
    depth = 0
    length = 0
    for token in tokens:
        if depth == 0 and token in (",", "]"):
            return " ".join(element), token
        if token in ("[", "{"):
            depth += 1
        elif token in ("]", "}"):
            depth -= 1
        element.append(token)
        length += len(token)
        if length > LINE_BYTES_MAX:
            raise ValueError("the element is too large for any store: check its brackets, or split the value")
    raise ValueError("the JSON array does not end: check its brackets and quotes, or copy the file again")


def _json_pair(found: object, lines: _Lines) -> tuple[str, object]:
    if type(found) is dict and "value" in found:
        if "version" in found:
            lines.warn("the version is not loaded: the store assigns a new one")
        fields = {name: field for name, field in found.items() if name not in ("version", "value")}
        match fields:
            case {"key": str(key), **rest} if not rest:
                return key, found["value"]
            case {"key": str(key), "ttl_s": ttl_s, **rest} if not rest:
                key_ttl_ms(ttl_s)  # only to reject an invalid time to live
                return ExpiringKey(key, ttl_s), found["value"]
            case {"queue": str(name), **rest} if rest.keys() <= set(ItemDetails._fields):
                return QueueName(name, _checked_details(ItemDetails(**rest))), found["value"]
            case {"settings": str(name), "kind": str(kind), **rest} if not rest:
                return _checked_settings(name, kind, found["value"]), found["value"]
    raise ValueError('expected {"key": "...", "value": ...} and nothing else')


def _checked_details(details: ItemDetails) -> ItemDetails:
    """Returns a queue item's details, after checking `tries` and `error`. The client checks the key and the delay."""
    if type(details.tries) is not int or not 0 <= details.tries <= TRIES_MAX:
        raise ValueError(f'"tries" must be a whole number from 0 to {TRIES_MAX}')
    if not isinstance(details.error, str | None):
        raise ValueError('"error" must be a string')
    return details


def _checked_settings(name: str, kind: str, settings: object) -> SettingsName:
    try:
        checked = SettingsName(name, NameKind[kind.upper()])
        check_settings(checked.kind, settings)  # type: ignore[arg-type]
    except (KeyError, AttributeError):
        raise ValueError(
            f"the value is not a valid set of settings for the kind {kind!r}: correct or remove the line"
        ) from None
    return checked


def _read_dump(lines: _Lines, layout: FileLayout) -> tuple[str, Pairs]:
    header = read_json(next(lines))
    if header[MARK] == 1:
        raise ValueError(
            "the dump has format 1, from before raft-actors 1.0.0, which this version cannot read: load it into a "
            "store with 1.0.0, and dump that store"
        )
    if header[MARK] != VERSION:
        raise ValueError(
            f"the dump has format {header[MARK]!r}, but this version reads only formats up to {VERSION}: upgrade "
            "raft-actors"
        )
    return f"a dump of store {header.get('store')!r}", _dump_pairs(lines, pickles=layout.allow_pickle)


def _dump_pairs(lines: _Lines, *, pickles: bool) -> Pairs:
    for line in lines:
        found = read_json(line, pickles=pickles)
        if found == END:
            if any(rest.strip(BLANK) for rest in lines):
                raise ValueError("there is more data after the end of the dump: load one file at a time")
            return
        yield _json_pair(found, lines)
    raise ValueError("the dump is truncated (its last line is missing): copy the file again, or create a new dump")


_READERS: Final[dict[str, Callable[[_Lines, FileLayout], tuple[str, Pairs]]]] = {
    "csv": _read_csv,
    "dump": _read_dump,
    "json": _read_json_array,
    "jsonl": _read_jsonl,
}


# -- dumps ------------------------------------------------------------------------------------------------------------

MARK: Final = "raft-kv dump"
"""The first field of a dump's first line, where its value is the format's version, and of its last line (`END`)."""
VERSION: Final = 2
END: Final = {MARK: "end"}


def dump_lines(store: SavedStore) -> Iterator[str]:
    """Yields the dump's lines, with newlines. Raises `BackupError`, and `ValueUnreadable`, which names the key."""
    limits = store.limits
    header = {
        MARK: VERSION,
        "written_by": __version__,
        "store": store.name,
        "index": store.index,
        "newest_version": store.write_count,
        "limits": {name: getattr(limits, name) for name in ("key_bytes_max", "value_bytes_max", "batch_bytes_max")},
    }
    yield f"{json_text(header)}\n"
    for key, found in store.items():
        try:
            value = opened(found.value)
        except ValueUnreadable as broken:
            raise ValueUnreadable(
                f"the export stopped, because the value of key {key!r} cannot be decoded: {broken}. To export the "
                f"other keys, delete this key with {shell_command(store.name, 'delete --', key)}"
            ) from broken
        yield f"{json_text({**_identifying_fields(key), 'version': found.version, 'value': to_json_types(value)})}\n"
    yield f"{json_text(END)}\n"


def _identifying_fields(key: str) -> dict[str, object]:
    """Returns the fields of a line that say what its value is."""
    if isinstance(key, QueueName):
        details = key.details._asdict().items()
        return {"queue": key} | {name: field for name, field in details if field != ItemDetails._field_defaults[name]}
    if isinstance(key, SettingsName):
        return {"settings": key, "kind": key.kind.name.lower()}
    if isinstance(key, ExpiringKey):
        return {"key": key, "ttl_s": key.ttl_s}
    return {"key": key}
