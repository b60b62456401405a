"""Writes a durable actor's changes atomically, even if they are too large for one commit.

`write_atomically` first tries a single commit. A change that does not fit, such as a new model of 100 MB, is written in
three steps:

1. The new values are written under a staging prefix, in several commits. So are lists of the keys to remove.
2. One commit writes a *marker* key, and also makes the writes outside the state, such as queue items. From here on the
   change has taken effect.
3. Each value moves to its place, the listed keys are removed, and the marker is removed last. None of this grows the
   store, so a full store cannot reject it.

A start that finds the marker does step 3 before anything else, and otherwise removes what step 1 has left. A process
that only reads the state does the same in its own memory (reading.py).

Each of these commits requires that the *head* key still names this process as the state's writer (owner.py). If not,
the commit raises `HeadChanged`, after which this process loads the state again. The *manifest* is the key that names
the state's class and its key prefixes. Each such prefix is a *subtree* (layout.py).
"""

from __future__ import annotations

import json
import re
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from raft_actors.addons.durable_actors.commit.outgoing import Outgoing
from raft_actors.addons.durable_actors.commit.owner import OUTAGES, CurrentInstance, HeadChanged, OutageWait
from raft_actors.addons.durable_actors.layout import KEYS_AT_ONCE, RESULTS, ActorKeys, Changes, damaged
from raft_actors.addons.durable_actors.process import probing
from raft_actors.addons.durable_actors.store import BATCH_TOO_LARGE, CALL_KEYS_MAX, MISSING, Expiring, key_bytes_max
from raft_actors.errors import OperationError, RaftActorsError
from raft_actors.kv.errors import InvalidArgument, SizeLimitExceeded

BATCH_BYTES: Final = 2 * 1024 * 1024
"""The size at which `in_batches` ends one commit, and begins the next."""
COMMIT_KEYS_MAX: Final = CALL_KEYS_MAX - 100
"""The most keys and items in one commit, with a margin for the head and the marker."""
LIST_KEYS_MAX: Final = 20_000
"""The most keys in one list of removals. Part of the stored format: a reader takes a longer list for damage."""
LIST_PART_BYTES: Final = 64 * 1024
"""How much of a list of removals is decompressed at a time."""
_LISTED_NAME: Final = re.compile(rb'(?:\[|, )("(?:[^"\\]++|\\.)*+")')
"""A string of a JSON list, with the bracket or the comma before it."""
_STAGED: Final = "staged/"


def is_staged(path: str) -> bool:
    return path.startswith(_STAGED)


class StagingArea:
    """The keys under which the changes of one subtree are staged."""

    def __init__(self, keys: ActorKeys, subtree: str) -> None:
        self._data = keys.data
        self._prefix = keys.prefix(subtree) + _STAGED
        self.marker: Final = self._prefix + "marker"
        self._values = self._prefix + "values/"
        self._lists = self._prefix + "removals/"
        """The prefix of the lists of keys to remove."""

    def staged(self, key: str) -> str:
        """Returns where the new value of this key waits between steps 1 and 3."""
        return self._values + key.removeprefix(self._data)

    def stage(self, values: Mapping[str, Any], removals: Sequence[str]) -> Changes:
        """Returns the writes of step 1."""
        staged = {self.staged(key): value for key, value in values.items()}
        for start in range(0, len(removals), LIST_KEYS_MAX):
            names = [key.removeprefix(self._data) for key in removals[start : start + LIST_KEYS_MAX]]
            staged[f"{self._lists}{start}"] = zlib.compress(json.dumps(names).encode())
        return staged

    def remaining_batches(self, stored: Mapping[str, Any], key_bytes_max: int) -> Iterator[Changes]:
        """Yields the commits of step 3 if the marker is among the `stored` keys. Otherwise yields the commits that
        remove what an interrupted step 1 has left. `key_bytes_max`: the store's limit. Raises `ValueUnreadable`."""
        staged = {key: value for key, value in stored.items() if key.startswith(self._prefix)}
        if self.marker not in staged:
            yield from in_batches((key, MISSING) for key in staged)
            return
        list_keys = [key for key in staged if key.startswith(self._lists)]
        for key in list_keys:  # so that a damaged list is found before anything changes
            deque(_names_in(staged[key], key_bytes_max), maxlen=0)
        values = [(key, value) for key, value in staged.items() if key.startswith(self._values)]
        for batch in in_batches(values):
            moved = {self._data + key.removeprefix(self._values): value for key, value in batch.items()}
            yield moved | dict.fromkeys(batch, MISSING)
        for key in list_keys:
            yield from in_batches((self._data + name, MISSING) for name in _names_in(staged[key], key_bytes_max))
        yield dict.fromkeys([self.marker, *list_keys], MISSING)


def _names_in(stored: bytes, key_bytes_max: int) -> Iterator[str]:
    """Yields the names in a list of removals. Raises `ValueUnreadable`.

    A valid list of long names may take gigabytes, so no limit on its size would help. Instead, only about one name is
    decompressed at a time."""
    name_bytes_max = len(r"\u0000") * (key_bytes_max + 1)  # JSON's longest escape for each byte, and the punctuation
    decompressor = zlib.decompressobj()
    text = b""
    count = 0
    try:
        while part := decompressor.decompress(stored, max(LIST_PART_BYTES, len(text))):
            stored = decompressor.unconsumed_tail
            text += part
            end = 0
            while found := _LISTED_NAME.match(text, end):
                yield json.loads(found[1])
                end = found.end()
                count += 1
            text = text[end:]
            if count > LIST_KEYS_MAX or len(text) > name_bytes_max:
                break
        is_whole = decompressor.eof and text == b"]" and count <= LIST_KEYS_MAX
    except TypeError, ValueError, zlib.error:
        is_whole = False
    if not is_whole:
        raise damaged("staged change")


def apply_changes(stored: dict[str, Any], changes: Changes) -> None:
    """Does to the dict `stored` what a commit of the changes does to the store."""
    for key, value in changes.items():
        if value is MISSING:
            stored.pop(key, None)
        else:
            stored[key] = value


def in_batches(changes: Iterable[tuple[str, Any]]) -> Iterator[Changes]:
    """Splits the changes into batches, each of which fits into one commit."""
    batch: Changes = {}
    size_bytes = 0
    for key, value in changes:
        batch[key] = value
        size_bytes += len(key) + _size_bytes(value)
        if len(batch) >= KEYS_AT_ONCE or size_bytes >= BATCH_BYTES:
            yield batch
            batch = {}
            size_bytes = 0
    if batch:
        yield batch


def _size_bytes(value: object) -> int:
    """An estimate, which is enough because `BATCH_BYTES` is only a quarter of what a commit may hold."""
    if isinstance(value, dict):
        return _size_bytes([*value, *value.values()])
    if isinstance(value, list | tuple):
        return sum(map(_size_bytes, value))
    return len(value) if isinstance(value, bytes | str) else 0


def write_atomically(
    current: CurrentInstance, area: StagingArea, changes: Changes, outgoing: Sequence[Outgoing], *, may_overdraw: bool
) -> None:
    """Commits changes of any size and the `outgoing` writes, all or nothing, provided that this process still owns the
    state. `outgoing`: the writes outside the state. `may_overdraw`: whether the commits may exceed the store's quota.
    Raises `HeadChanged`, or an `OperationError` after which the change has not taken effect.

    The committer and a start call this. `current`: makes single commits, each of which compares the head key. In
    `changes`, the value `MISSING` removes a key."""
    probing.probe.before_commit()
    _write(current, area, changes, outgoing, may_overdraw=may_overdraw)
    probing.probe.after_commit()


def _write(
    current: CurrentInstance, area: StagingArea, changes: Changes, outgoing: Sequence[Outgoing], *, may_overdraw: bool
) -> None:
    """Tries a single commit, and stages the change if that commit is too large."""
    is_few = len(changes) + len(outgoing) <= COMMIT_KEYS_MAX
    if is_few and write_if_it_fits(current, changes, outgoing, may_overdraw=may_overdraw):
        return
    staged = _commit_staged(current, area, changes, outgoing, may_overdraw=may_overdraw)
    outage = OutageWait(current.store.group)
    for batch in area.remaining_batches(staged, key_bytes_max(current.store)):
        _write_batch(current, batch, outage)


def write_if_it_fits(
    current: CurrentInstance, changes: Changes, outgoing: Sequence[Outgoing], *, may_overdraw: bool
) -> bool:
    """Like `current.write`, but returns False if one commit cannot hold so many keys or bytes."""
    try:
        current.write(changes, outgoing, may_overdraw=may_overdraw)
    except (SizeLimitExceeded, InvalidArgument) as rejection:
        has_too_many_keys = getattr(rejection, "count_max", None) == CALL_KEYS_MAX
        if rejection.code != BATCH_TOO_LARGE.code and not has_too_many_keys:
            raise
        return False
    return True


def _commit_staged(
    current: CurrentInstance, area: StagingArea, changes: Changes, outgoing: Sequence[Outgoing], *, may_overdraw: bool
) -> Changes:
    """Steps 1 and 2. Returns the staged keys.

    An `Expiring` value has a time to live, and is written straight to its place. There are two kinds: an entity's
    *record*, which lists committed calls, and a call's *result* that is too large for its record, and so has keys of
    its own."""
    removals = [key for key, value in changes.items() if value is MISSING]
    results: Changes = {}
    with_marker: Changes = {area.marker: True}
    to_stage: Changes = {}
    for key, value in changes.items():
        if type(value) is Expiring and _is_result(current.keys, key):
            # The results of calls need no staging: no retry reads a result until the record of its call is committed.
            results[key] = value
        elif type(value) is Expiring or key == current.keys.manifest:
            # The manifest is not staged either, and neither are an entity's records, which expire. They are written in
            # the same commit as the marker. If a record were written before the marker, and the process crashed in
            # between, the record would answer the retry of a call whose changes are lost.
            with_marker[key] = value
        elif value is not MISSING:
            to_stage[key] = value
    staged = area.stage(to_stage, removals)
    batches = list(in_batches((results | staged).items()))
    # The last batch of step 1 shares its commit with the marker, unless the outgoing writes leave no space for it.
    last = batches.pop() if batches else {}
    # The marker's commit also removes as many keys as fit. In a full store, that frees space for the lists of removals.
    # `with_marker` is not counted, and has to fit into the margin of `COMMIT_KEYS_MAX`.
    spare_key_count = max(0, COMMIT_KEYS_MAX - len(last) - len(outgoing))
    early_removals = dict.fromkeys(removals[:spare_key_count], MISSING)
    written: list[str] = []
    try:
        for batch in batches:
            current.write(batch, may_overdraw=may_overdraw)
            written.extend(batch.keys())
        if not write_if_it_fits(current, last | early_removals | with_marker, outgoing, may_overdraw=may_overdraw):
            current.write(last, may_overdraw=may_overdraw)
            written.extend(last.keys())
            current.write(with_marker, outgoing, may_overdraw=may_overdraw)
    except OUTAGES:  # no usable answer: nothing more is written before the next load, which deals with the staged keys
        raise
    except OperationError:  # the store has rejected a commit
        _remove(current, written)
        raise
    return staged | {area.marker: True}


def _is_result(keys: ActorKeys, key: str) -> bool:
    _subtree, _, path = key.removeprefix(keys.data).partition("/")
    return path.startswith(RESULTS)


def _remove(current: CurrentInstance, keys: list[str]) -> None:
    """Removes the staged keys of a change that has failed. If they stayed, the marker of a later change would make them
    take effect too."""
    try:
        for batch in in_batches((key, MISSING) for key in keys):
            current.write(batch)
    except OUTAGES:
        raise
    except OperationError:
        # `HeadChanged` forces a load, which removes the staged keys before anything else is written.
        raise HeadChanged from None


def _write_batch(current: CurrentInstance, batch: Changes, outage: OutageWait) -> None:
    """Makes one commit of step 3. The change has already taken effect, so no error may report "not done".

    An outage is waited out. Any other failure forces a load, which finishes step 3."""
    while True:
        try:
            current.write(batch)
            return
        except OUTAGES as failure:
            outage.pause(failure)
        except HeadChanged, RaftActorsError:
            raise HeadChanged(is_in_doubt=True) from None
