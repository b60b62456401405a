"""Checks clients' appends of unique tokens against the lists that the store holds afterwards.

An acknowledged append must appear exactly once, one of unknown outcome at most once, and a "not done" one never.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

WriteOutcome: TypeAlias = Literal["ok", "not_done", "unknown"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Write:
    """One write of one client."""

    client: int
    key: str
    token: str
    """The value that was written; no two writes have the same."""
    outcome: WriteOutcome


def append_faults(writes: Sequence[Write], found: Mapping[str, Sequence[str]]) -> list[str]:
    """Each key's list holds every acknowledged token once, in the order in which its client wrote them.

    `writes`: all appends; those of one client in the order in which it wrote them, one after the other. `found`: the
    lists as they were read.
    """
    return [fault for key, own in _by_key(writes, found) for fault in _list_faults(key, own, found.get(key, ()))]


def _list_faults(key: str, writes: Sequence[Write], tokens: Sequence[str]) -> Iterator[str]:
    times = Counter(tokens)
    for write in writes:
        if write.outcome == "ok" and not times[write.token]:
            yield f"{key}: the acknowledged append {write.token} is lost"
        if write.outcome == "not_done" and times[write.token]:
            yield f"{key}: the append {write.token} ended as not done and is there"
    for token, count in times.items():
        if count > 1:
            yield f"{key}: the append {token} is there {count} times"
    for token in times.keys() - {write.token for write in writes}:
        yield f"{key}: nobody appended {token}"
    place = {token: position for position, token in enumerate(tokens)}
    latest: dict[int, Write] = {}
    for write in writes:
        if write.outcome == "ok" and write.token in place:
            before = latest.get(write.client)
            if before is not None and place[before.token] > place[write.token]:
                yield f"{key}: {write.token} was appended after {before.token} was acknowledged and stands before it"
            latest[write.client] = write


def _by_key(writes: Iterable[Write], found: Iterable[str]) -> list[tuple[str, list[Write]]]:
    grouped: defaultdict[str, list[Write]] = defaultdict(list, {key: [] for key in found})
    for write in writes:
        grouped[write.key].append(write)
    return sorted(grouped.items())
