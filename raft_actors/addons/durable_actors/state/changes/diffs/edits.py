"""Computes the difference between two lists, by the identity of their items.

container.py uses it to store only the changes of a large container.

An edit is (position, number of items to remove, items to insert). From `[a, b, c]` to `[b, c, d]`, the smallest edits
are `(0, 1, [])` and `(2, 0, [d])`.

`find_edits` walks both lists. At each difference it looks for the next range whose items are identical in
both lists. What comes before that matching range is one edit. The search is a heuristic, so the edits may be larger
than necessary. They are never wrong: each item that they keep has been compared.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Iterable
from operator import is_not, length_hint
from typing import Any, Final, TypeAlias

Edit: TypeAlias = tuple[int, int, list[Any]]
"""A position in the list after the earlier edits, how many items to remove there, and the items to insert."""

_Match: TypeAlias = tuple[int, int, int]
"""A matching range: its start in the old list, its start in the new list, and its length."""

MATCH_MIN: Final = 16
"""The least length of a matching range. A shorter range may match by chance, as in a list of bools."""
EDIT_COST: Final = 16
"""An edit counts as this many changed items, for the time that its search takes."""


def find_edits(old: list[Any], new: list[Any], cost_max: int) -> tuple[list[Edit], list[Any]] | None:
    """Returns the edits, and the items that they remove. None: more than `cost_max` items have changed."""
    edits: list[Edit] = []
    removed: list[Any] = []
    cost = 0
    old_at = new_at = _match_length(old, new, old_at=0, new_at=0)
    while old_at < len(old) or new_at < len(new):
        match = _likely_match(old, new, old_at, new_at)
        if match is None:
            match = _next_match(old, new, old_at, new_at, cost_max - cost)
        old_end, new_end, length = match  # the edit ends where the match starts
        removed_count = old_end - old_at
        inserted_count = new_end - new_at
        cost += EDIT_COST + max(removed_count, inserted_count)
        if cost > cost_max:
            return None
        edits.append((new_at, removed_count, new[new_at:new_end]))
        removed += old[old_at:old_end]
        old_at = old_end + length
        new_at = new_end + length
    return edits, removed


def apply_edits(items: list[Any], edits: Iterable[Edit]) -> None:
    """Applies the edits to the list, in place."""
    # Each removal from the front would move the whole list. So `start` only counts those items, and one `del` follows.
    start = 0
    for position, count, inserted in edits:
        if position or inserted:
            items[start + position : start + position + count] = inserted
        else:
            start += count
    del items[:start]


def inserted_items(edits: Iterable[Edit]) -> list[object]:
    return [item for _, _, inserted in edits for item in inserted]


def count_shifts(edits: Iterable[Edit]) -> int:
    """Counts the edits that move the rest of the list, which is what takes time in `apply_edits`."""
    return sum(count != len(inserted) for _, count, inserted in edits)


def are_identical(old: Collection[Any], new: Collection[Any]) -> bool:
    return len(old) == len(new) and not any(map(is_not, old, new, strict=True))


def _match_length(old: list[Any], new: list[Any], old_at: int, new_at: int) -> int:
    """Counts the identical items from these positions on. A dirty check spends its time here, so the loop runs in C."""
    old_items: Any = iter(old)
    new_items: Any = iter(new)
    old_items.__setstate__(old_at)  # moves a list's iterator to a position, without a copy
    new_items.__setstate__(new_at)
    if any(map(is_not, old_items, new_items, strict=False)):
        differs_at = len(old) - length_hint(old_items) - 1  # the iterator has stopped just after that item
        return differs_at - old_at
    return min(len(old) - old_at, len(new) - new_at)


def _likely_match(old: list[object], new: list[object], old_at: int, new_at: int) -> _Match | None:
    """Tries four common edits: removing or inserting the difference of the lengths, and replacing, removing or
    inserting one item. Returns where the best match begins in each list, and its length. None: all are too short."""
    # By how many items the rest of `old` is longer than the rest of `new`.
    surplus = (len(old) - old_at) - (len(new) - new_at)
    # Each guess is a count of removed items and a count of inserted items.
    guesses = [(max(surplus, 0), max(-surplus, 0)), (1, 1), (1, 0), (0, 1)]
    best = None
    best_length = 0
    for removed, inserted in dict.fromkeys(guesses):  # without repeats
        old_end = old_at + removed
        new_end = new_at + inserted
        length = _match_length(old, new, old_end, new_end)
        old_rest = len(old) - old_end - length
        new_rest = len(new) - new_end - length
        ends_both = old_rest == 0 and new_rest == 0
        ends_one = old_rest == 0 or new_rest == 0
        # Take a match at once if it leaves no further edit, or if it is long and leaves only one edit at the end.
        if ends_both or (length >= MATCH_MIN and ends_one):
            return old_end, new_end, length
        if length > best_length:
            best = old_end, new_end, length
            best_length = length
    return best if best_length >= MATCH_MIN else None


def _next_match(old: list[object], new: list[object], old_at: int, new_at: int, distance_max: int) -> _Match:
    """Returns where the next match begins in each list, and its length.

    Takes `MATCH_MIN` items of the new list, 2, 4, 8, ... items ahead, and looks for their ids in the old list. If
    that fails, the empty range at the end of both lists is the match. Either match is then extended backwards."""
    old_end = len(old)
    new_end = len(new)
    distance = 2
    while distance <= 2 * distance_max and new_at + distance + MATCH_MIN <= len(new):
        wanted = array("Q", map(id, new[new_at + distance : new_at + distance + MATCH_MIN]))
        window = array("Q", map(id, old[old_at : old_at + 2 * distance + MATCH_MIN]))
        # Try the same offset in `old` first, as after a replacement of items. Otherwise search the ids as bytes.
        is_in_place = window[distance : distance + MATCH_MIN] == wanted
        found = distance if is_in_place else window.tobytes().find(wanted) // wanted.itemsize  # -1: not found
        if found >= 0:
            old_end = old_at + found
            new_end = new_at + distance
            break
        distance *= 2
    while old_end > old_at and new_end > new_at and old[old_end - 1] is new[new_end - 1]:
        old_end -= 1
        new_end -= 1
    return old_end, new_end, _match_length(old, new, old_end, new_end)
