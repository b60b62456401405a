"""Judges a world's history by a plain model: for each entity a list, and for each sent message a promise.

The model replays the store's commits. A receipt (accounts.py) appends its entry to the model's list, and a removed
manifest empties the list. A transfer is an entry of the sender, whose message adds an entry to the receiver. So no
money is lost or made if each message takes effect once, or is removed by a `delete`, which logs it.

From a "leave" to its deletion, no message may take effect, and no other call that has made an entry may succeed.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from concurrent.futures import CancelledError
from itertools import combinations, pairwise
from typing import NamedTuple

from raft_actors import kv
from raft_actors.addons.durable_actors.collection_keys import state_prefix
from raft_actors.addons.durable_actors.layout import MANIFESTS, MESSAGES
from raft_actors.addons.durable_actors.messages.stored import is_failed_message, target_of_message
from raft_actors.errors import RaftActorsError
from tests.campaigns.addons.life_cycle.accounts import AUDITOR, COLLECTION
from tests.campaigns.addons.life_cycle.history import (
    Declined,
    Errand,
    LedgerEffect,
    MethodRun,
    Occurrence,
    StoreWrite,
    WorldHistory,
)

_STATES = state_prefix(COLLECTION)


class StateDeletion(NamedTuple):
    tick: int
    leavers: set[Errand]
    """The errands that had asked this state to delete itself."""


class LedgerModel:
    """Each check raises `AssertionError`."""

    def __init__(self, history: WorldHistory, *, is_calm: bool, is_async: bool) -> None:
        self._history, self._is_calm, self._is_async = history, is_calm, is_async
        self._calls = [each for each in history.occurrences if each.errand is not None]
        self._ledgers: dict[str, list[tuple[int, tuple[str, ...]]]] = defaultdict(lambda: [(0, ())])
        """By entity: each value that its ledger has had, with the tick from which it had that value."""
        self._changed_s: dict[str, float] = {}
        """By existing entity: the earliest time of the test's clock at which its last entry can have been committed."""
        self._committed: dict[LedgerEffect, int] = {}
        self._promised: set[Errand] = set()
        """The messages that have to take effect."""
        self._received: dict[str, Errand] = {}
        """By key: the stored messages of other senders, waiting or failed."""
        self._leavers: dict[str, set[Errand]] = defaultdict(set)
        self._deletions: dict[str, list[StateDeletion]] = defaultdict(list)
        self._cases = Counter[str]()

    @staticmethod
    def has_waiting_messages(store: kv.Client) -> bool:
        return any(_target_of(key) != AUDITOR and not is_failed_message(key) for key in store.scan(MESSAGES))

    def judge(self) -> Counter[str]:
        """Returns how often each notable case has occurred."""
        for tick, writes in self._history.commits:
            self._replay(tick, writes)
        assert not self._promised, f"these messages never took effect: {[each.name for each in self._promised]}"
        for each in self._history.occurrences:
            self._check_call(each, each.errand) if each.errand else self._check_operation(each)
        self._check_order()
        self._check_statuses()
        self._check_hooks()
        logged = sum(line.startswith("the deletion of") for _, line in self._history.log)
        lost = self._cases["message removed by delete"]
        # A deletion whose answer is lost does not know what it has removed.
        assert logged == lost if self._is_calm else logged <= lost, f"{lost} messages were removed, and {logged} logged"
        return self._cases

    # -- the commits --------------------------------------------------------------------------------------------------

    def _replay(self, tick: int, writes: list[StoreWrite]) -> None:
        manifests = {x.key.removeprefix(MANIFESTS + _STATES): x.is_put for x in writes if x.key.startswith(MANIFESTS)}
        messages = [each for each in writes if each.key.startswith(MESSAGES)]
        for entity in (each for each, is_put in manifests.items() if is_put and each not in self._changed_s):
            self._create(tick, entity)
        effects = [self._history.effects[str(x.label)] for x in messages if _target_of(x.key) == AUDITOR]
        delivered = {effect.run.errand for effect in effects}
        for errand in delivered - {call.errand for call in self._calls}:
            assert errand in self._promised, f"the message {errand.name} took effect, but was not waiting"
            self._promised.remove(errand)
            self._cases["delivered message"] += 1
            for run in {effect.run for effect in effects if effect.run.errand is errand}:
                assert not self._follows_leave(run, run.began), f"the message {errand.name} ran after a leave"
        for effect in effects:
            self._apply(tick, effect)
        for entity in (each for each, is_put in manifests.items() if not is_put):
            self._delete(tick, entity, delivered)
        for errand in delivered:
            if "leave" in errand.verbs and all(call.errand is not errand for call in self._calls):
                assert manifests.get(errand.entity) is False, f"the message {errand.name} has not deleted its entity"
                self._cases["deletion by a message"] += 1
        for write in (each for each in messages if "/o/" in each.key and _target_of(each.key) != AUDITOR):
            if write.is_put:
                self._received[write.key] = self._history.errands[str(write.label)]
            elif (errand := self._received.pop(write.key)) not in delivered:
                assert any(self._running("delete", tick, errand.entity)), f"the message {errand.name} is lost"
                self._promised.discard(errand)
                self._cases["message removed by delete"] += 1

    def _create(self, tick: int, entity: str) -> None:
        has_message = any(x.entity == entity and not is_failed_message(key) for key, x in self._received.items())
        has_call = any(self._may_create(call, tick) for call in self._calls if call.entity == entity)
        assert has_message or has_call, f"{entity} was created at {tick}, without a new call or a stored message"
        self._changed_s[entity] = -math.inf
        self._cases["entity created again"] += bool(self._deletions[entity])

    def _may_create(self, call: Occurrence, tick: int) -> bool:
        assert call.errand is not None
        runs = [run for run in call.errand.runs if run.began < tick]
        # After a fault, a host cannot know that a call has begun elsewhere, unless the call has committed something.
        has_begun = runs if self._is_calm else any(each in self._committed for run in runs for each in run.effects)
        # A load continues after its call has been cancelled, or has given up.
        return call.began < tick and not has_begun and (tick < call.ended or not _has_own_answer(call))

    def _apply(self, tick: int, effect: LedgerEffect) -> None:
        errand = effect.run.errand
        assert all(each.name != effect.name for each in self._committed), f"{effect.name} took effect twice"
        _, ledger = self._ledgers[errand.entity][-1]
        assert effect.before == ledger, f"{effect.name} was appended to {effect.before}, but the ledger was {ledger}"
        assert errand.entity in self._changed_s, f"{effect.name} took effect on a deleted entity"
        self._committed[effect], self._changed_s[errand.entity] = tick, effect.clock_s
        self._ledgers[errand.entity].append((tick, (*ledger, effect.name)))
        if effect.verb == "leave":
            self._leavers[errand.entity].add(errand)
        if effect.verb == "send" and (message := errand.message) is not None:
            if message.timer is not None:
                self._promised -= {x for x in self._promised if (x.entity, x.timer) == (message.entity, message.timer)}
            self._promised.add(message)

    def _delete(self, tick: int, entity: str, authors: set[Errand]) -> None:
        """`authors`: the errands with an effect in the deleting commit."""
        leavers, changed_s = self._leavers.pop(entity, set()), self._changed_s.pop(entity)
        # Another call's commit may carry the "leave" of a call that is still open, and a prune may then come first.
        if leavers and not leavers & authors and any(self._running("prune", tick, None)):
            leavers = set()
            self._cases["deletion by the entity or by prune"] += 1
        elif leavers:
            self._cases["deletion by the entity"] += 1
        elif any(self._running("delete", tick, entity)):
            self._cases["deletion from outside"] += 1
        else:
            prunes = list(self._running("prune", tick, None))
            assert prunes, f"{entity} was deleted at {tick}, and nothing had asked for that"
            assert any(x.ended_s - changed_s >= (x.unchanged_s or 0) for x in prunes), f"{entity} was pruned too early"
            kept_by = [each.name for each in self._received.values() if each.entity == entity]
            assert not kept_by, f"{entity} was pruned, although it had the messages {kept_by}"
            self._cases["deletion by prune"] += 1
        self._promised -= {
            x.message for x in self._history.errands.values() if x.message and x.entity == x.message.entity == entity
        }
        self._ledgers[entity].append((tick, ()))
        self._deletions[entity].append(StateDeletion(tick, leavers))

    def _follows_leave(self, run: MethodRun, tick: float) -> bool:
        """Whether another run had asked this run's object to delete itself, before the tick."""
        leaves = [each for each in self._history.effects.values() if each.verb == "leave" and each.made < tick]
        return any(each.run is not run and each.run.built is run.built for each in leaves)

    def _running(self, kind: str, tick: int, entity: str | None) -> Iterator[Occurrence]:
        return (
            x for x in self._history.occurrences if (x.kind, x.entity) == (kind, entity) and x.began < tick < x.ended
        )

    # -- the answers --------------------------------------------------------------------------------------------------

    def _check_operation(self, operation: Occurrence) -> None:
        error = operation.error
        is_exempt = isinstance(error, RaftActorsError) and not self._is_calm
        assert error is None or is_exempt, f"{operation.kind} has raised {error!r}"
        self._cases[operation.kind] += 1

    def _check_call(self, call: Occurrence, errand: Errand) -> None:
        name, error = f"{errand.name} {errand.verbs}", call.error
        committed = [each for run in errand.runs for each in run.effects if each in self._committed]
        self._cases["method run again"] += len(errand.runs) > 1
        assert not self._is_calm or len(errand.runs) <= 1, f"{name} has run {len(errand.runs)} times without a fault"
        assert call.items == list(range(len(call.items))), f"the stream {name} has yielded {call.items}"
        if call.kind == "stream":
            acknowledged = {f"{errand.name}.{x}" for x in call.items if errand.verbs[x] != "pause"}
            assert acknowledged <= {each.name for each in committed}, f"{name} has yielded an item that is not saved"
            late = {each.name for each in committed if self._follows_leave(each.run, each.made)}
            assert not acknowledged & late, f"{name} has yielded an item for a change after a leave"
            assert error or len(call.items) == len(errand.verbs), f"the stream {name} has ended early"
        if _has_own_answer(call):
            self._cases["answered call"] += 1
            if (answer := error.args if error else call.result) is not None:
                self._check_answer(call, errand, committed, *answer)
        elif isinstance(error, CancelledError):
            assert call.is_cancelled, f"{name} was cancelled, but not by its caller"
            self._cases["cancelled call"] += 1
        else:
            assert isinstance(error, RaftActorsError), f"{name} has raised {error!r}"
            assert error.outcome != "not_done" or not committed, f"{name} took effect, but has raised {error!r}"
            follows_leave = any(self._follows_leave(run, call.ended) for run in errand.runs)
            has_met_deletion = follows_leave or self._has_met_deletion(call, errand)
            is_deleted = isinstance(error, kv.errors.Interrupted) and has_met_deletion
            self._cases["call interrupted after a leave"] += is_deleted and follows_leave
            assert is_deleted or not self._is_calm, f"{name} has raised {error!r} without a fault"
            self._cases[f"call that raised {type(error).__name__}"] += 1

    def _check_answer(
        self, call: Occurrence, errand: Errand, committed: list[LedgerEffect], number: int, ledger: tuple[str, ...]
    ) -> None:
        """The answer names its run. No other run may take effect, not even by a dead host's delayed commit."""
        [run] = [each for each in errand.runs if each.number == number]
        assert committed == run.effects, f"{errand.name} has not committed just the effects of the run that answered"
        self._cases["retry that raised after a lost change"] += "raise at a repeat" in errand.verbs and not committed
        last = max((self._committed[each] for each in committed), default=0)
        assert last < call.ended, f"{errand.name} was answered before its commit"
        values = pairwise([*self._ledgers[errand.entity], (math.inf, ())])
        during = [value for (since, value), (until, _) in values if since < call.ended and call.began < until]
        assert ledger in during, f"{errand.name} has read {ledger}, but during the call the ledger was {during}"
        if "leave" in errand.verbs:
            is_deleted = any(last <= each.tick < call.ended for each in self._deletions[errand.entity])
            assert is_deleted, f"{errand.name} has returned without deleting its entity"
        elif committed:
            assert not self._follows_leave(run, run.ended), f"{errand.name} has succeeded after a leave"

    def _has_met_deletion(self, call: Occurrence, errand: Errand) -> bool:
        """A call's own deletion does not count. One from outside lasts from its mark until it has told the host."""
        spans: list[tuple[int, float]] = [
            (x.began, x.ended) for x in self._history.occurrences if (x.kind, x.entity) == ("delete", errand.entity)
        ]
        for tick, leavers in self._deletions[errand.entity]:
            spans += [(tick, each.ended) for each in self._running("prune", tick, None) if not leavers]
            spans += [(tick, tick)] if leavers - {errand} else []
        return any(began < call.ended and call.began < ended for began, ended in spans)

    def _check_order(self) -> None:
        """One thread makes all single calls, so a sync entity has to apply those that it answers in their order, and
        before the rows of a later map. Any entity has to apply the rows of one map in their order."""
        positions = {effect.run.errand: position for position, effect in enumerate(self._committed)}
        applied = [(x, x.errand) for x in self._calls if x.errand and x.errand in positions and not x.is_cancelled]
        for (earlier_call, earlier), (later_call, later) in combinations(applied, 2):
            is_ordered = not self._is_async if earlier_call.map is None else earlier_call.map is later_call.map
            if is_ordered and earlier.entity == later.entity:
                assert positions[earlier] < positions[later], f"{later.name} has overtaken {earlier.name}"

    def _check_statuses(self) -> None:
        applied = {effect.run.errand for effect in self._committed}
        for row in (each for each in self._calls if each.map is not None):
            name = f"the row {row.errand and row.errand.name}, which is marked as {row.status},"
            assert _has_own_answer(row) == (row.status in ("answered", "raised")), f"{name} has got {row.error!r}"
            assert row.status != "not_applied" or row.errand not in applied, f"{name} took effect"
            self._cases[f"row marked as {row.status}"] += 1

    def _check_hooks(self) -> None:
        last: dict[str, int] = {}
        for each in sorted(self._history.objects, key=lambda x: x.built):
            name = f"the object of {each.entity} from {each.built}"
            assert len(each.hooks) == 1, f"{name} had its hook called {len(each.hooks)} times"
            assert not self._is_calm or last.get(each.entity, 0) < each.built, f"{name} preceded the last one's hook"
            last[each.entity] = each.hooks[0]
            self._cases["hook"] += 1


def _has_own_answer(call: Occurrence) -> bool:
    """Whether the caller has got the method's result or exception."""
    return call.error is None or isinstance(call.error, Declined)


def _target_of(message_key: str) -> str:
    return target_of_message(message_key).removeprefix(_STATES)
