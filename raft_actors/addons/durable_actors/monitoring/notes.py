"""Writes an actor's *notes*: its warnings, and the names of its unsaved attributes, in one key of the store.

`raft-kv doctor` and `raft-kv actor` read the notes, also when the actor is busy or dead. When Ray restarts the same
actor, the notes stay. When the user creates a new Ray actor on the state, its start deletes the notes
(start/loading.py). So the warnings go away once the user has corrected the class.

While the store is full, or if the process ends right after a warning, that warning reaches only the worker's log.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection
from itertools import islice
from typing import Final

from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.commit.owner import CurrentInstance
from raft_actors.addons.durable_actors.head import ActorHead
from raft_actors.addons.durable_actors.layout import ActorNotes, LoggedWarning
from raft_actors.addons.durable_actors.process import advice
from raft_actors.addons.durable_actors.state.changes.attributes import WHOLE
from raft_actors.addons.durable_actors.store import attributes_of, version_of

WARNINGS_KEPT: Final = 20
TEXT_CHARACTERS_MAX: Final = 1000
UNSAVED_KEPT: Final = 200


class NotesWriter:
    """Writes the notes of one process when they have changed. One thread of monitor.py calls `update`, after a new
    warning and every few seconds, without the actor's mutex."""

    def __init__(self, transient: Collection[str]) -> None:
        self._transient = transient
        self._written: tuple[object, ...] = ()
        """The object, its unsaved attributes and the warnings at the last write. Empty: nothing was written yet."""

    def update(self, live: LiveObject) -> bool:
        """Writes the notes if they have changed, and returns whether they had. Raises the store's errors, and the next
        call tries again."""
        unsaved = self._unsaved(live)
        logged = advice.FOR_DOCTOR.copy()  # the latest warning of each kind that this process has logged
        # A rebuilt object (another `live`) counts as a change. The object may have been rebuilt because the state was
        # deleted or restored, and the stored notes are then gone or out of date.
        present = weakref.ref(live), unsaved, logged
        has_never_had_notes = not (self._written or unsaved or logged)
        if present == self._written or has_never_had_notes:
            return False
        _write(live.current, unsaved, latest_warnings())
        self._written = present
        return True

    def _unsaved(self, live: LiveObject) -> dict[str, str]:
        """Returns the reason why each unsaved attribute is not saved, by the attribute's name."""
        saved = set(live.saved_names)
        if WHOLE in saved:  # `__getstate__` returns no dict of attributes, so it is unknown which attributes are saved
            return {}
        cls: type[object] = type(live.actor)
        has_getstate = cls.__getstate__ is not object.__getstate__
        reasons = {}
        for name in sorted(attributes_of(live.actor).keys() - saved):
            if name in self._transient:
                reasons[name] = "listed in transient="
            elif name in live.resource_attributes.names:
                reasons[name] = "a resource, which __init__ makes again"
            elif has_getstate:  # otherwise a running call has just created the attribute
                reasons[name] = "left out by __getstate__"
        return dict(islice(reasons.items(), UNSAVED_KEPT))


def latest_warnings() -> dict[str, LoggedWarning]:
    """Returns this process's last `WARNINGS_KEPT` warnings, in the form in which they are stored."""
    warnings = {}
    for name, (time_s, text, is_event) in advice.FOR_DOCTOR.copy().items():
        warnings[name] = LoggedWarning(time_s, _storable(text), is_event)
    return _latest(warnings)


def _latest(warnings: dict[str, LoggedWarning]) -> dict[str, LoggedWarning]:
    oldest_first = sorted(warnings, key=lambda name: warnings[name].time_s)
    return {name: warnings[name] for name in oldest_first[-WARNINGS_KEPT:]}


def _storable(text: str) -> str:
    return text[:TEXT_CHARACTERS_MAX].encode(errors="replace").decode()


def _write(current: CurrentInstance, unsaved: dict[str, str], warnings: dict[str, LoggedWarning]) -> None:
    """Adds the warnings to the stored notes, unless the state is no longer this process's.

    The head key names the process that owns the state. But every commit rewrites the head key, so a write that compared
    its version would keep failing in a busy actor. The write has two other conditions instead. The manifest must be
    unchanged, which excludes a later start, since each start rewrites the manifest. And the head key must exist, which
    excludes a deletion."""
    store = current.store
    keys = current.keys
    manifest = store.get_versioned(keys.manifest)
    stored_head = store.get_versioned(keys.head)
    if manifest is None or stored_head is None:
        return
    head = ActorHead.decode(stored_head)
    if head.instance != current.instance_id:
        return
    stored = ActorNotes.of_actor(head.actor, store.get(keys.notes, None))
    notes = ActorNotes(unsaved, _latest(stored.warnings | warnings))
    if notes != stored:
        conditions = [version_of(keys.manifest) == manifest.version, version_of(keys.head) > 0]
        store.commit(compare=conditions, then={keys.notes: notes.encode(head.actor)})
