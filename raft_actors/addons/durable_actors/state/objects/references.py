"""Saves each `ObjectRef` in a state as its value or error, without letting a dirty check wait for a task.

For example, a method runs `self.open.append(work.remote())`. While the task runs, the reference is pending, and is
pickled as lost: after a restart, `ray.get` would raise an error for it. Once `poll` finds that the task has finished,
the reference is pickled as the task's value or error. `ReferenceOutcome` represents these three cases.

A ready value that is slow to arrive from another node stays pending, and so lost, until it has arrived. A value that
cannot be pickled is saved as lost permanently, with a warning.

A `SavedReference` holds its `ObjectRef`, and so keeps Ray from freeing the value. Therefore this file's long-lived
collections are weak. Only the last dirty check keeps a `SavedReference` alive: pickling adds each one to the list
`SavedReferences.met`, and the change tracker (state/changes/) keeps those until it pickles the same attributes or table
entry again. So Ray can free the value as soon as the state has dropped the reference.

A pending reference is saved about a second after it becomes ready, once no method is running alone. A rejected commit
loses the pending references, as a crash does. For `ray.wait`, a lost reference is ready.
"""

from __future__ import annotations

import hashlib
import operator
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, Final

from raft_actors.addons.durable_actors.process import ray_objects
from raft_actors.addons.durable_actors.process.advice import warn_once
from raft_actors.addons.durable_actors.process.ray_objects import ReferenceOutcome
from raft_actors.addons.durable_actors.state.objects.unsaveable import Unsaveable
from raft_actors.addons.durable_actors.stored_names import load_outcome

FIRST_TRANSFER_S: Final = 5.0
"""The most seconds that a dirty check waits for the ready value of a new reference to arrive from another node."""
LATE_TRANSFER_S: Final = 0.2
"""The most seconds that a dirty check waits for the value of a reference that was pending."""


@dataclass(eq=False)
class SavedReference:
    """One `ObjectRef`, and what a dirty check saves of it. A reference passes through these states:

    state                                 `outcome`  `transfer`  `is_unsaved`  is pickled as
    its task is running                   None       None        True          lost
    ready, but slow to arrive (rare)      None       a future    True          lost
    fetched                               set        None        True          its outcome
    known to be committed                 set        None        False         its outcome

    A reference that was loaded, or is fetched at its first pickle, begins with the values of the last row."""

    reference: Any
    token: bytes
    """Is the same in every pickle of the reference, so that equal references are equal again after a load."""
    outcome: ReferenceOutcome | None = None
    """None: the reference is pending."""
    transfer: Future[Any] | None = None
    """A fetch in the background. Set if Ray has reported the value as ready and not delivered it in time, as when the
    value's node has died. The future's result is never read: polls merely skip this reference until it is done."""
    is_unsaved: bool = False
    """Whether the store may have the reference as lost: from its first pickle as pending, until the timer that saves
    background work has seen its outcome committed (commit/live.py)."""


class SavedReferences:
    """Pickles, polls and loads the `ObjectRef`s in the state of one durable object."""

    def __init__(self, class_name: str | None, timeout_s: float, try_to_save: Callable[[Any], object]) -> None:
        """`class_name`: for warnings. None if the state is read without its actor, as by `raft-kv actor`.
        `timeout_s`: for the transfer of a value that is ready.
        `try_to_save`: raises `Unsaveable` if its argument cannot be saved."""
        self.met: Final[list[SavedReference]] = []
        """The references that were pickled or loaded since the end of the last dirty check."""
        self.pending: Final[weakref.WeakSet[SavedReference]] = weakref.WeakSet()
        self._class_name = class_name
        self._first_transfer_s = min(timeout_s, FIRST_TRANSFER_S)
        self._waited_s = 0.0
        """The seconds spent on transfers that timed out, since the end of the last dirty check. Later waits are shorter
        by this time."""
        self._try_to_save = try_to_save
        self._by_id: weakref.WeakValueDictionary[bytes, SavedReference] = weakref.WeakValueDictionary()
        """All known references, by Ray's id."""
        self._loaded: weakref.WeakValueDictionary[tuple[bytes, str], SavedReference] = weakref.WeakValueDictionary()
        """The references that `load` has made, by their token and the kind of their outcome."""

    def reduce(self, reference: Any) -> tuple[Any, ...]:
        """Returns a reduction that loads the reference's outcome. A new reference that is ready is fetched first."""
        ray_id = reference.binary()
        saved = self._by_id.get(ray_id)
        if saved is None:
            token = hashlib.sha256(f"{ray_objects.cluster_name()}".encode() + ray_id).digest()[:16]
            saved = self._by_id[ray_id] = SavedReference(reference, token)
            self.pending.add(saved)
            self._fetch_ready([saved], self._first_transfer_s)
            saved.is_unsaved = saved.outcome is None
        self.met.append(saved)
        if reference is not saved.reference:
            # Two `ObjectRef` objects have the same id, and the value should be written only once. A reduction must be a
            # call, so pickle this one as `[saved.reference][0]`, which loads as the same object as `saved.reference`.
            return operator.getitem, ([saved.reference], 0)
        if saved.outcome is None:
            return load_outcome, (saved.token, "lost", "its task had not finished")
        return load_outcome, (saved.token, *saved.outcome)

    def poll(self, *, everywhere: bool) -> bool:
        """Fetches the pending references that are ready, and returns whether there were any. commit/live.py calls this
        after a dirty check, and runs a second dirty check if there were.

        `everywhere`: poll all pending references of the state, as the timer that saves background work does. Otherwise
        only those that this dirty check has pickled or loaded (`met`) are polled."""
        candidates = set(self.pending if everywhere else self.met)
        pending = [saved for saved in candidates if not saved.outcome]
        self._fetch_ready(pending, LATE_TRANSFER_S)
        return any(saved.outcome for saved in pending)

    def unsaved(self) -> list[SavedReference]:
        """Returns the references that a load might find as lost. While there are any, the timer that saves background
        work keeps running. An entity's host asks too, before the entity moves to another host.

        Any thread may ask, because `valuerefs` makes a copy."""
        known = [weak() for weak in self._by_id.valuerefs()]
        return [saved for saved in known if saved is not None and saved.is_unsaved]

    def end_dirty_check(self) -> None:
        self.met.clear()
        self._waited_s = 0.0

    def _fetch_ready(self, pending: list[SavedReference], transfer_s: float) -> None:
        """Fetches the outcomes of those references that are ready. Skips a reference whose transfer is still open."""
        asked = {saved.reference: saved for saved in pending if saved.transfer is None or saved.transfer.done()}
        if asked:
            for reference in ray_objects.ready_among(list(asked)):
                self._fetch(asked[reference], transfer_s)

    def _fetch(self, saved: SavedReference, transfer_s: float) -> None:
        """Sets the outcome of a ready reference. After a timeout, the transfer continues in the background instead."""
        timeout_s = max(0, transfer_s - self._waited_s)
        outcome = ray_objects.outcome_of(saved.reference, timeout_s)
        if outcome is None:
            self._waited_s += timeout_s
            saved.transfer = saved.reference.future()
            return
        try:
            self._try_to_save(outcome)
        except Unsaveable as failure:
            # Only warn: the call that has stored the reference may have been answered long ago, and cannot fail now.
            outcome = "lost", f"its value could not be saved ({failure.reason})"
            warn_once(
                "%s holds an ObjectRef whose value cannot be saved (%s), so a restart will lose it: let the task "
                "return plain data",
                str(self._class_name),
                failure.reason,
            )
        saved.outcome = outcome
        saved.transfer = None
        self.pending.discard(saved)

    def load(self, token: bytes, outcome: ReferenceOutcome) -> Any:
        """Returns an `ObjectRef` with the saved outcome."""
        kind, content = outcome
        saved = self._loaded.get((token, kind))
        if saved is None:
            saved = SavedReference(ray_objects.reference_to(outcome), token, outcome)
            self._loaded[token, kind] = self._by_id[saved.reference.binary()] = saved
        if kind == "lost" and self._class_name is not None:
            warn_once(
                "%s has lost an ObjectRef in a restart, because %s: ray.wait counts such a reference as ready, and "
                "ray.get raises kv.errors.DurableActorError; submit the task again when it does",
                self._class_name,
                content,
            )
        self.met.append(saved)
        return saved.reference
