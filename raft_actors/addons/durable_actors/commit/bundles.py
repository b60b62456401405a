"""Stores the attributes of an entity in a few compressed keys, its *bundles*.

For example, a chat has three small attributes, and seven turns in a `kv.Table`. The dirty check gives each of them a
*path* (layout.py). A key for each path would waste the quota: a key costs about 300 bytes, and the turns repeat each
other's words. So the chat is stored in two keys:

    b/0     index, a/user, a/tokens, a/turns
    b/1     t/0/0, t/0/1, ... t/0/6

The *index* lists the attributes, "a/user" is the pickle of `self.user`, and "t/0/1" is an entry of table 0.

A path is in exactly one bundle, or has a key of its own (`_choose_bundle`). A commit rewrites each bundle in which a
path has changed, so a removed value leaves the store with that commit.

The dirty check compares uncompressed bytes, and knows nothing of bundles. So it does not matter if another version of
zlib compresses differently. Staging, copies and deletions see only keys, and know nothing of bundles either.

A small state, such as a counter's, has no bundles. The first commit that finds the state larger *converts* it: that
commit bundles all paths, and raises the manifest's format, so that an earlier release rejects the state.

A full store still takes a commit that does not grow the state, out of the *overdraft*: some space beyond the quota.
`Bundles.growth_bytes` decides what counts as growth when values are compressed.

The file has three sections: reading bundles, the rules for which paths share a bundle, and writing (`Bundles`).
`Changes` is a dict of new values, in which `MISSING` stands for a removal.

In a full store, a value that compresses worse can raise `StoreFull`, even if it replaces a text of the same length, or
is appended to a `kv.List` that has reached its `maxlen`. Removals still work. The quota and `size_bytes` count
compressed bytes, whereas the sizes of attributes and the metrics count uncompressed ones.

The entity updates its map of paths only once it knows that the commit applied, and reloads if the outcome stays
unknown.

*Lost compression is growth*, or replacing zeros by random bytes could use the overdraft. So that trimming and counting
work in a full store, two kinds are excused: that of a bundle which only loses paths, and 2 % of the rewritten bundles,
between 64 bytes and 1 KiB per commit. Many calls can add these amounts up, as far as the values' uncompressed size.

*Decompression stops at 256 KiB.* A larger or damaged bundle, or a path stored twice, raises `ValueUnreadable`.
"""

from __future__ import annotations

import itertools
import math
import zlib
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple, TypeAlias

import msgpack

from raft_actors.addons.durable_actors.commit.staging import apply_changes
from raft_actors.addons.durable_actors.layout import (
    ATTRIBUTES,
    BUNDLED_FORMAT,
    BUNDLES,
    CHUNKS,
    CONTAINERS,
    INDEX,
    TABLES,
    ActorKeys,
    ActorManifest,
    Changes,
    damaged,
)
from raft_actors.addons.durable_actors.state.changes.pages import PAGE
from raft_actors.addons.durable_actors.state.changes.pieces import CHUNK_BYTES
from raft_actors.addons.durable_actors.store import MISSING

PATHS_MAX: Final = 32
STORED_BYTES_MAX: Final = 16 * 1024
"""Only a bundle of one path may be larger. These two limits bound what the change of one path costs."""
RAW_BYTES_MAX: Final = 256 * 1024
"""The largest bundle before compression. Part of the stored format: a reader takes a larger bundle for damage."""
VALUE_LIMIT_BYTES_MIN: Final = 128 * 1024
"""A store with a lower `value_bytes_max` gets no bundles: it could reject a bundle of values that it accepts singly."""
FULL_BYTES: Final = 12 * 1024
"""A bundle of this stored size takes no further entry, so that its entries can grow without splitting it."""
ATTRIBUTES_BUNDLE: Final = BUNDLES + "0"
"""The bundle that takes the small attributes. The index is either here or under its own key."""
SMALL_ATTRIBUTE_BYTES_MAX: Final = 512
SMALL_STATE_BYTES_MAX: Final = 2048
"""Up to this size, with `KEY_BYTES` for each key, bundles would save too little to be worth a call's time."""
KEY_BYTES: Final = 300
"""Roughly what a key takes of the quota, without its value."""
PATH_CHARACTERS_MAX: Final = 256
"""A longer path is not bundled. A value has at most 64 KiB (chunks.py), so any one path fits into a bundle."""
SAMPLED_BYTES_MIN: Final = 1024
"""A smaller value is bundled even if it does not compress, because that saves its key."""
SAMPLE_SLICES: Final = 8
SLICE_BYTES: Final = 128
COMPRESSIBLE_RATIO_MAX: Final = 7 / 8
"""A larger value is bundled if a sample of it, 8 slices of 128 bytes, compresses to this share of the sample's size."""
JITTER_BYTES_MIN: Final = 64
JITTER_SHARE: Final = 0.02
JITTER_BYTES_MAX: Final = 1024
"""Even `count += 1` can lengthen a bundle, and such a call must succeed in a full store. So a commit may add
`JITTER_SHARE` to the bundles that it replaces, within these bounds, without counting as growth."""
LEVEL: Final = 6
CHUNK_LEVEL: Final = 1
"""zlib's fastest level, because one commit may write thousands of chunks."""

_Contents: TypeAlias = dict[str, bytes]
"""The values of a bundle, by path."""


class _Bundle(NamedTuple):
    paths: tuple[str, ...]
    data: bytes
    """The stored value."""


# -- reading ----------------------------------------------------------------------------------------------------------


def open_bundles(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the values by path. `stored`: the keys of the attributes' subtree, without its prefix. Raises
    `ValueUnreadable`."""
    values, _ = _open(stored)
    return values


def _open(stored: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, _Bundle]]:
    """Returns the values by path, and the bundles by name."""
    values = dict(stored)
    bundles = {}
    for name, data in stored.items():
        if name.startswith(BUNDLES):
            contents = _decode(data)
            if any(path in values for path in contents):
                raise damaged("bundles")
            del values[name]
            values.update(contents)
            bundles[name] = _Bundle(tuple(contents), data)
    return values, bundles


def _decode(data: bytes) -> _Contents:
    """Returns the contents of a stored bundle, which is a msgpack map compressed by zlib. Raises `ValueUnreadable`."""
    decompressor = zlib.decompressobj()
    try:
        raw = decompressor.decompress(data, RAW_BYTES_MAX + 1)
        contents = msgpack.unpackb(raw, unicode_errors="surrogatepass")
    except TypeError, ValueError, zlib.error:
        raise damaged("bundles") from None
    is_whole = decompressor.eof and not decompressor.unused_data and len(raw) <= RAW_BYTES_MAX
    if not is_whole or type(contents) is not dict or not contents:
        raise damaged("bundles")
    if not all(type(path) is str and type(value) is bytes for path, value in contents.items()):
        raise damaged("bundles")
    return contents


def _number_of(name: str) -> int:
    """Returns 26 for the bundle "b/1a"."""
    try:
        return int(name.removeprefix(BUNDLES), 16)
    except ValueError:
        raise damaged("bundles") from None


# -- which paths share a bundle ---------------------------------------------------------------------------------------


def _has_own_key(path: str, value: object, bundled_bytes: int) -> bool:
    """Whether the value is stored outside any bundle. `bundled_bytes`: the size of the path's present value if that is
    in a bundle, and otherwise 0."""
    if type(value) is not bytes or len(path) > PATH_CHARACTERS_MAX:  # a list of chunks is no `bytes`
        return True
    if path == INDEX:  # a listing must find the index without opening every bundle
        return not _is_small_attribute(path, len(value))
    if len(value) < bundled_bytes:  # a value that shrinks must not lose its compression to an unlucky sample
        return False
    # A journal holds the diffs of a large container, and each call rewrites the journal's last segment.
    is_journal = path.startswith(CONTAINERS) and path.count("/") > 1
    return is_journal or not _is_worth_bundling(value)


def _is_small_attribute(path: str, size_bytes: int) -> bool:
    return size_bytes <= SMALL_ATTRIBUTE_BYTES_MAX and (path == INDEX or path.startswith(ATTRIBUTES))


def _table_of(path: str) -> str | None:
    """Returns "t/0" for the entry "t/0/5". None: the path is no entry, or is a *page*: one value that holds 32 entries
    already (state/changes/pages.py)."""
    table, _, entry = path.rpartition("/")
    return table if path.startswith(TABLES) and not entry.startswith(PAGE) else None


def _is_worth_bundling(value: bytes) -> bool:
    """Judges a large value by a sample, so that an image is not compressed in vain."""
    if len(value) < SAMPLED_BYTES_MIN:
        return True
    step = math.ceil(len(value) / SAMPLE_SLICES)
    sample = b"".join(value[start : start + SLICE_BYTES] for start in range(0, len(value), step))
    return len(zlib.compress(sample, zlib.Z_BEST_SPEED)) <= COMPRESSIBLE_RATIO_MAX * len(sample)


def _pack(contents: _Contents) -> Iterator[_Bundle]:
    """Yields as many bundles as the limits require. The first has the index, if the contents have it."""
    paths = sorted(contents, key=lambda path: path != INDEX)  # moves the index to the front
    for start in range(0, len(paths), PATHS_MAX):
        yield from _pack_by_size(paths[start : start + PATHS_MAX], contents)


def _pack_by_size(paths: list[str], contents: _Contents) -> Iterator[_Bundle]:
    """Yields one bundle of these paths. If that would be too large, splits the paths, and packs each share."""
    raw = msgpack.packb({path: contents[path] for path in paths}, unicode_errors="surrogatepass")
    if len(raw) > RAW_BYTES_MAX:
        bundle_count = math.ceil(len(raw) / RAW_BYTES_MAX)
    else:
        data = zlib.compress(raw, CHUNK_LEVEL if paths[0].startswith(CHUNKS) else LEVEL)
        if len(data) <= STORED_BYTES_MAX or len(paths) == 1:
            yield _Bundle(tuple(paths), data)
            return
        bundle_count = math.ceil(len(data) / FULL_BYTES)
    step = math.ceil(len(paths) / bundle_count)
    for start in range(0, len(paths), step):
        yield from _pack_by_size(paths[start : start + step], contents)


def _size_bytes(value: object) -> int:
    return len(value) if type(value) is bytes else 0


def _repeated_bytes(value: object) -> int:
    """A large value's path holds a list of the value's chunks. Estimates the bytes that such a list saves by naming one
    chunk several times, as for an array of zeros."""
    if type(value) is not list:
        return 0
    distinct_chunks = set(map(str, value))
    return CHUNK_BYTES * (len(value) - len(distinct_chunks))


def _is_small_state(values: Mapping[str, object]) -> bool:
    return KEY_BYTES * len(values) + sum(map(_size_bytes, values.values())) <= SMALL_STATE_BYTES_MAX


# -- writing ----------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class AttributesUpdate:
    """What one commit does to the keys of the attributes."""

    changes: Changes
    """The new values by path, uncompressed."""
    own_keys: Changes
    """The writes and removals of the keys that are no bundles, by path."""
    bundles: dict[str, _Bundle | None] = field(default_factory=dict)
    """The bundles to write, by name. None removes the bundle."""
    converts: bool = False
    """Whether these are the state's first bundles."""
    removals_growth_bytes: int = 0
    """The growth of the bundles that only lose paths. Such a bundle can compress worse than before, if its other values
    repeated the removed one. `Bundles.growth_bytes` does not count this growth."""

    def writes(self, keys: ActorKeys, manifest: ActorManifest) -> Changes:
        """Returns the writes by key. `manifest`: the state's manifest as of this commit, apart from its format."""
        prefix = keys.prefix(manifest.attributes_subtree)
        writes = {prefix + path: value for path, value in self.own_keys.items()}
        for name, bundle in self.bundles.items():
            writes[prefix + name] = MISSING if bundle is None else bundle.data
        if self.converts:
            writes[keys.manifest] = replace(manifest, format=BUNDLED_FORMAT).encode()
        return writes


class Bundles:
    """Knows which key has each path of one state, as of the last commit.

    `prepare` changes nothing, and `apply` follows once the commit is known to be applied. So a rejected commit can be
    prepared again with fewer changes. One thread at a time uses this object: the one that loads, and then the one that
    commits.

        the state                                      _is_converted    _values_to_convert
        stays without bundles, as a durable actor's    False            None
        gets bundles once it is no longer small        False            all its values, by path
        has bundles                                    True             None
    """

    def __init__(self) -> None:
        self._is_converted = False
        self._values_to_convert: dict[str, Any] | None = None
        # The rest is empty until the state is converted.
        self._bundles: dict[str, _Bundle] = {}
        self._bundle_of: dict[str, str] = {}
        """The name of each bundled path's bundle."""
        self._sizes: dict[str, int] = {}
        """The uncompressed bytes of every path, bundled or not."""
        self._repeated: dict[str, int] = {}
        """The `_repeated_bytes` of each path that has any."""
        self._newest_bundle_of_table: dict[str, str] = {}
        """The name of each table's newest bundle, which takes its new entries."""
        self._next_number = 1

    def load(self, manifest: ActorManifest, stored: Mapping[str, Any], *, may_convert: bool) -> dict[str, Any]:
        """Does what `open_bundles` does, and notes where each path is. A state that has bundles keeps them whatever
        `may_convert` says, as when an entity's state was copied to a durable actor."""
        values, bundles = _open(stored)
        if bundles or manifest.is_bundled:
            # Fill the fields as if one commit had just written the whole state.
            self.apply(AttributesUpdate(values, own_keys={}, bundles=dict(bundles), converts=True))
        elif may_convert:
            self._values_to_convert = dict(values)
        return values

    def forgo_conversion(self) -> None:
        """Leaves a state that has no bundles without them, until its next load. A start calls this if the store is too
        full for the conversion."""
        self._values_to_convert = None

    def count_touched(self, changes: Changes) -> int:
        """Estimates how many bundles `prepare` would compress. committer.py keeps a commit with many of them out of a
        shared commit, whose other entities would have to wait for zlib."""
        if not self._is_converted:
            return 0
        return len({self._bundle_of.get(path) or _table_of(path) or path for path in changes})

    def prepare(self, changes: Changes) -> AttributesUpdate:
        """Returns the writes that store these changes of paths."""
        if self._is_converted:
            return self._place_changes(changes, self._sizes)
        if self._values_to_convert is not None:
            values = self._values_to_convert | changes
            if not _is_small_state(values):
                return self._convert(values, self._values_to_convert, changes)
        return AttributesUpdate(changes, own_keys=changes)

    def _convert(
        self, values: Changes, stored_paths: Container[str], changed_paths: Container[str]
    ) -> AttributesUpdate:
        """Returns the update that gives a state its first bundles. `values`: the whole state after the commit."""
        # A scan has "t/0/10" before "t/0/2". Entries of one age belong together, because they are trimmed together.
        in_order = {path: values[path] for path in sorted(values, key=len)}
        update = self._place_changes(in_order, stored_paths)
        # An unchanged value that keeps its own key need not be written again.
        update.own_keys = {
            path: value for path, value in update.own_keys.items() if value is MISSING or path in changed_paths
        }
        update.converts = True
        return update

    def _place_changes(self, changes: Changes, stored_paths: Container[str]) -> AttributesUpdate:
        """Takes each changed path out of its old place, and puts the new value into a bundle or under its own key.
        `stored_paths`: the paths that exist before the commit.

        If the new place is the old one, the new value overwrites the `MISSING` that has taken the path out."""
        update = AttributesUpdate(changes, own_keys={})
        # The changes of each bundle. A bundle that has no name yet is listed under its table, or under its only path.
        edits = defaultdict[str, Changes](dict)
        for path, value in changes.items():
            old = self._bundle_of.get(path)
            new = self._choose_bundle(path, value)
            if old is not None:
                edits[old][path] = MISSING
            elif path in stored_paths:
                update.own_keys[path] = MISSING
            if new is not None:
                edits[new][path] = value
            elif value is not MISSING:
                update.own_keys[path] = value
        self._repack(edits, update)
        return update

    def _repack(self, edits: Mapping[str, Changes], update: AttributesUpdate) -> None:
        """Adds the edited bundles to the update. If a bundle has to be split, the first of the results keeps the
        name."""
        new_names = (f"{BUNDLES}{number:x}" for number in itertools.count(self._next_number))
        for name, edit in edits.items():
            packed = list(_pack(self._edited(name, edit)))
            if all(value is MISSING for value in edit.values()):
                new_bytes = sum(len(bundle.data) for bundle in packed)
                update.removals_growth_bytes += max(0, new_bytes - len(self._bundles[name].data))
            # Any other `name` is a stand-in of `_choose_bundle`, such as "t/0", whose bundles all need new names.
            if name.startswith(BUNDLES):
                update.bundles[name] = packed.pop(0) if packed else None
            for bundle in packed:
                update.bundles[next(new_names)] = bundle

    def _choose_bundle(self, path: str, value: object) -> str | None:
        """Returns the name of the bundle for this value. A new bundle gets its name only in `_repack`, so a stand-in is
        returned: the table for an entry, such as "t/0", and otherwise the path. None: the value is not bundled.

        The small attributes share bundles, and so do the entries of one table. Any other path is alone in its bundle.
        So `self.tokens += 1` does not compress a history again."""
        bundled_bytes = self._sizes[path] if path in self._bundle_of else 0
        if value is MISSING or _has_own_key(path, value, bundled_bytes):
            return None
        is_small_attribute = _is_small_attribute(path, _size_bytes(value))
        # A path stays in its bundle, unless it is an attribute that has crossed `SMALL_ATTRIBUTE_BYTES_MAX`.
        if path in self._bundle_of and is_small_attribute == _is_small_attribute(path, bundled_bytes):
            return self._bundle_of[path]
        if is_small_attribute:
            return ATTRIBUTES_BUNDLE
        table = _table_of(path)
        if table is None:
            return path
        name = self._newest_bundle_of_table.get(table)
        if name is not None:
            last = self._bundles[name]
            if len(last.paths) < PATHS_MAX and len(last.data) < FULL_BYTES:
                return name
        return table

    def _edited(self, name: str, edit: Changes) -> _Contents:
        """Returns the contents of a bundle after these changes."""
        old = self._bundles.get(name)
        # Decompress the old bundle only if one of its values stays.
        if old is not None and not all(path in edit for path in old.paths):
            edit = _decode(old.data) | edit
        return {path: value for path, value in edit.items() if value is not MISSING}

    def growth_bytes(self, update: AttributesUpdate, pickles_growth_bytes: int) -> int:
        """Returns the growth by which a full store judges an update that is not applied yet.

        That is at least the growth of the pickles, as the dirty check has found it. But lost compression is growth too.
        Otherwise calls that replace zeros by noise could use up the overdraft, which all actors share.

        Suppose that a bundle has 1,000 bytes, so that its jitter is 64 bytes, and that its pickles keep their size:

            the call                   the new bundle    growth
            raises a counter           1,003 bytes       0
            replaces zeros by text     9,000 bytes       9,000 - 1,000 - 64
        """
        if not self._is_converted:  # there is no compression to lose
            return pickles_growth_bytes
        old_bytes = sum(len(self._bundles[name].data) for name in update.bundles if name in self._bundles)
        new_bytes = sum(len(bundle.data) for bundle in update.bundles.values() if bundle is not None)
        jitter_bytes = min(max(int(JITTER_SHARE * old_bytes), JITTER_BYTES_MIN), JITTER_BYTES_MAX)
        # Add the paths with keys of their own, because a value may move between a bundle and such a key.
        old_bytes += sum(self._sizes.get(path, 0) for path in update.own_keys if path not in self._bundle_of)
        new_bytes += sum(map(_size_bytes, update.own_keys.values()))
        # The paths can grow by more than the pickles, even without bundles: by a diff that removes an item, or by the
        # changes that a start has deferred (live.py). That is no lost compression.
        overhead_bytes = max(0, self._uncompressed_growth_bytes(update.changes) - pickles_growth_bytes)
        exempt_bytes = jitter_bytes + overhead_bytes + update.removals_growth_bytes
        return max(pickles_growth_bytes, new_bytes - old_bytes - exempt_bytes)

    def _uncompressed_growth_bytes(self, changes: Changes) -> int:
        old_bytes = sum(self._sizes.get(path, 0) + self._repeated.get(path, 0) for path in changes)
        new_bytes = sum(_size_bytes(value) + _repeated_bytes(value) for value in changes.values())
        return new_bytes - old_bytes

    def apply(self, update: AttributesUpdate) -> None:
        """Notes that the store has applied the update."""
        if update.converts:
            self._is_converted = True
            self._values_to_convert = None
        if self._values_to_convert is not None:
            apply_changes(self._values_to_convert, update.changes)
        if not self._is_converted:
            return
        for path, value in update.changes.items():
            self._bundle_of.pop(path, None)
            self._repeated.pop(path, None)
            if repeated_bytes := _repeated_bytes(value):
                self._repeated[path] = repeated_bytes
            if value is MISSING:
                self._sizes.pop(path, None)
            else:
                self._sizes[path] = _size_bytes(value)
        for name in sorted(update.bundles, key=_number_of):  # a table's newest bundle has to come last
            bundle = update.bundles[name]
            if bundle is None:
                self._note_removed(name)
            else:
                self._note_written(name, bundle)

    def _note_written(self, name: str, bundle: _Bundle) -> None:
        if name not in self._bundles:
            self._next_number = max(self._next_number, _number_of(name) + 1)
            table = _table_of(bundle.paths[0])
            if table is not None:
                self._newest_bundle_of_table[table] = name
        self._bundles[name] = bundle
        self._bundle_of.update(dict.fromkeys(bundle.paths, name))

    def _note_removed(self, name: str) -> None:
        table = _table_of(self._bundles.pop(name).paths[0])
        if table is not None and self._newest_bundle_of_table.get(table) == name:
            del self._newest_bundle_of_table[table]
