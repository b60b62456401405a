"""Checks the ids of entities."""

from __future__ import annotations

import math
from collections.abc import Sequence
from numbers import Integral, Number
from typing import Final

from raft_actors.common.checks import plain
from raft_actors.kv.errors import InvalidArgument

ID_BYTES_MAX: Final = 200


def is_valid_id(text: object) -> bool:
    """Whether this is a str of 1 to `ID_BYTES_MAX` bytes that UTF-8 can encode without loss."""
    if type(text) is not str:
        return False
    data = text.encode(errors="ignore")
    return 0 < len(data) <= ID_BYTES_MAX and data.decode() == text


def checked_id(entity_id: str) -> str:
    """Returns the id as a plain str, even if it was a NumPy string. Raises `InvalidArgument`."""
    text: str = plain(entity_id)
    if not is_valid_id(text):
        raise InvalidArgument(
            f"this {type(text).__name__} is no id of an entity, so nothing was done: pass a str of 1 to "
            f"{ID_BYTES_MAX} bytes of UTF-8"
        )
    return text


def checked_ids(column: Sequence[object]) -> list[str]:
    """Like `checked_id`, for the ids of a map. The error names a row, and not its id, which may be personal data."""
    ids = [plain(each) for each in column]
    invalid_rows = [row for row, entity_id in enumerate(ids) if not is_valid_id(entity_id)]
    if not invalid_rows:
        return ids
    # A missing id comes first: converting the numbers before it would turn it into the valid id "None" or "nan".
    row = next((row for row in invalid_rows if _is_missing(ids[row])), invalid_rows[0])
    problem, cure = _problem_and_cure(ids[row])
    raise InvalidArgument(f"the id in row {row} of this map {problem}, so nothing was done: {cure}")


def _is_missing(value: object) -> bool:
    if isinstance(value, float):
        return math.isnan(value)
    if isinstance(value, str):
        return not value
    return value is None or type(value).__name__ in ("NAType", "NaTType")  # by name, because pandas is optional


def _problem_and_cure(value: object) -> tuple[str, str]:
    if _is_missing(value):
        return "is missing", "leave out the rows without an id, or give each of them one"
    if isinstance(value, Integral):
        return "is a number", "convert the ids to strings, as with [str(each) for each in ids]"
    if isinstance(value, Number):
        return f"is a {type(value).__name__}", (
            'read the column as strings, as with dtype={"user": str} in pandas. Do not convert it now, because "7.0" '
            'and "7" are different entities'
        )
    return f"is an invalid {type(value).__name__}", f"pass a str of 1 to {ID_BYTES_MAX} bytes of UTF-8"
