"""Keeps a load from bringing a deleted entity back.

Suppose that a load of Ann finds no state. What happens depends on why she is being loaded:

    the load is for                                     what happens
    an activation that has had a state before           the activation ends (`admit`)
    a message that is no longer stored                  the load raises `KeyChanged` (`before_start_commit`)
    a call that may have run before a deletion          the call raises, and does not run (`before_start_commit`)
    any other call or message                           the state is created

The base class lets any host take an existing state over (start/succession.py). Each activation has its own
`EntitySuccession`, which also logs the new values of `__init__` that a saved state overrides (`note_ignored`).
"""

from __future__ import annotations

from collections.abc import Sequence

from raft_actors.addons.durable_actors.calls.decision import may_have_run
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.commit.outgoing import Outgoing
from raft_actors.addons.durable_actors.commit.owner import CurrentInstance
from raft_actors.addons.durable_actors.entities.host.context import Cause, EntityContext
from raft_actors.addons.durable_actors.entities.host.expiring_calls import ExpiringCalls
from raft_actors.addons.durable_actors.entities.host.shared_services import SharedServices
from raft_actors.addons.durable_actors.entities.present_call import NO_CALL
from raft_actors.addons.durable_actors.errors import KeyChanged
from raft_actors.addons.durable_actors.head import ActorHead
from raft_actors.addons.durable_actors.layout import ActorManifest
from raft_actors.addons.durable_actors.messages.dispatcher import is_waiting
from raft_actors.addons.durable_actors.messages.init_messages import prepare_messages
from raft_actors.addons.durable_actors.process.advice import WARNINGS_MAX, warn_of_event
from raft_actors.addons.durable_actors.start.loading import StoredState
from raft_actors.addons.durable_actors.start.succession import StateSuccession
from raft_actors.addons.durable_actors.store import MISSING
from raft_actors.kv.errors import ActorReplaced


class EntitySuccession(StateSuccession):
    """Decides whether a missing state may be created, and logs the values of `__init__` that a saved state ignores."""

    def __init__(self, context: EntityContext, shared: SharedServices) -> None:
        super().__init__(context)
        self.deployment = shared.deployment
        """This host's deployment. The manifest of a new state names it, for `note_ignored`."""
        self._context = context
        self._shared = shared
        self.creator = NO_CALL
        """The call for which the object is being built. call_hooks.py sets this before `__init__`."""
        self._has_had_state = False

    def note_start(self, current: CurrentInstance, *, has_state: bool) -> None:
        """Called after the activation's first load. A state exists now, whether that load has found or created it."""
        self._has_had_state = True

    def admit(self, current: CurrentInstance, head: ActorHead | None, manifest: ActorManifest | None) -> None:
        """Called by a load before it takes the head key. Ends an activation whose state is gone, even if the deletion
        could not tell the host. `manifest` is None if no state is stored."""
        if manifest is None and self._has_had_state:
            self._context.end(Cause.DELETED)
            raise ActorReplaced(f"the entity {current.key!r} was deleted: call it to create it anew")

    def before_start_commit(
        self, live: LiveObject, stored: StoredState, sent: Sequence[Outgoing], manifest: ActorManifest
    ) -> ActorManifest:
        """Called before the commit that ends a load, and that creates the state if there is none.

        Only a new call or a stored message may create the state: a retry from before Ann's deletion must not bring her
        back. The head key is taken by now, so a deletion that this check misses also fails that commit.

        `sent`: the messages and queue items of `__init__`. Returns the manifest to commit, in which `prepare_messages`
        has listed the methods to which `__init__` sends."""
        if not stored.exists:
            objection = self._objection(live, stored)
            if objection is not None:
                live.current.write({live.current.keys.head: MISSING})  # deletes the head key that this load has taken
                raise objection
        return prepare_messages(live, stored, sent, manifest)

    def _objection(self, live: LiveObject, stored: StoredState) -> Exception | None:
        """Returns why the `creator` must not create the state, or None if it may."""
        call = self.creator
        # A deletion removes the entity's messages, but the dispatcher may have read this one before.
        if call.message is not None and not is_waiting(live.current.store, call.message):
            return KeyChanged("the message was removed with its entity: send it again if it is needed")
        # A call without `sent_s` has certainly not been tried before. Any other call may have run on a deleted state. A
        # deletion leaves the ids of that state's calls in `stored.records` for ten minutes, so `may_have_forgotten` is
        # true if the call is listed there, or is too old to tell. The two zeros play no part in that answer.
        if call.id is not None and call.sent_s is not None:
            records = ExpiringCalls(
                self._shared.time_of_day_s, self._shared.settings, stored.records, now_s=0, committed_s=None, loaded_s=0
            )
            if records.may_have_forgotten(call.id, call.sent_s):
                return may_have_run(f"{type(live.actor).__name__}.{call.method}")  # an `Interrupted`
        return None

    def note_ignored(self, manifest: ActorManifest, names: list[str]) -> None:
        """Logs the attributes whose saved values replace other values of `__init__`, once for each host.

        The entities of this deployment are left out, or `self.created = time.time()` would be logged although no code
        has changed."""
        if manifest.deployment == self.deployment:
            return
        logged = self._shared.logged_attributes
        for name in names:
            if len(logged) >= WARNINGS_MAX:
                return
            token = object()
            is_first = logged.setdefault(name, token) is token  # atomic, so only one of several threads is the first
            if is_first:
                warn_of_event(
                    "an entity of an earlier deployment continues from its saved state, and ignores the new value that "
                    "__init__ gave to %s.%s. If the new value should apply, list the attribute in transient=, or raise "
                    "version= and reset it in a migrate= function",
                    manifest.class_name,
                    name,
                )
