"""Finds the problems of a store's durable actors, as sentences for `raft-kv doctor` and `raft-kv actor`.

There are two sources, and neither needs the actors to answer. `start_findings` reads the restarts that the actors have
reported to Ray's head, and finds crash loops and failed loads. `stored_findings` reads what the actors have written
to the store: their warnings, which release they run, and the messages that have failed or cannot be delivered.

A crash loop is a `PROBLEM`, and drops to a `RISK` if the actor is dead, or has not restarted for three minutes. A
failed load is a `PROBLEM` until a load succeeds, or a `RISK` for a day if the actor is dead. For entities, each host
reports its last failed load of the past hour, and a message is overdue after a minute.

An actor keeps its last 20 warnings in the store. `raft-kv doctor` reports:

- **A crash loop:** five restarts within ten minutes.
- **A state that could not be loaded**, until a load succeeds.
- **A warning about a class**, until you create the actor again. Examples are a call that runs for 10 s without a
  commit, a thread that outlives its call in a class without `__setstate__`, and a saved `api_key`.
- **An event**, for an hour after it happens. Examples are answered write-behind calls that may be lost, background
  changes that were undone, a restored state, and new values of `__init__` that the saved state overrides.
- **For entities:** dead hosts, failed loads, calls that hang or pile up, and messages that are overdue, failing, or
  addressed to a collection or method that does not exist.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from raft_actors._version import __version__
from raft_actors.addons.durable_actors.admin.listing import (
    ListedActor,
    ListedCollection,
    listed_actors,
    listed_collections,
    running_other_releases,
)
from raft_actors.addons.durable_actors.admin.repairing import DurableMessage, scan_messages
from raft_actors.addons.durable_actors.collection_keys import PROTOCOL, CollectionPlan
from raft_actors.addons.durable_actors.head import ActorHead
from raft_actors.addons.durable_actors.layout import DELETE_IF_UNUSED, ENTITIES, ActorKeys, ActorNotes, LoggedWarning
from raft_actors.addons.durable_actors.process.ray_process import is_running
from raft_actors.addons.durable_actors.store import Client, connect
from raft_actors.cluster.start_reports import WINDOW_S, StartReport, read_reports
from raft_actors.common.clock import TimeLimit
from raft_actors.errors import HeadUnreachable, RaftActorsError, UnsupportedEnvironment
from raft_actors.kv.cli.render import ago, cell
from raft_actors.network.actors import head_timeout
from raft_actors.network.names import shell_command

EVENT_S: Final = 3600
"""Seconds for which a warning about a one-time event is still shown. A warning about a class does not expire."""
DEAD_S: Final = 86_400
"""Seconds for which the failed load of an actor that is now dead is still shown: long enough for a nightly job."""
KEYS_NAMED: Final = 3
MESSAGE_KINDS_NAMED: Final = 10
_FAILED: Final = "They have failed after a change, and do not run again: repeat or remove them"
_RAISING: Final = "They raise, and will run again: look for the cause in the actor's log, or remove them"
_NO_COLLECTION: Final = "That collection does not exist: create it with kv.entities, or remove them"
_NO_METHOD: Final = "The deployed class has no such ordinary method: deploy a class that has it, or remove them"


def examine(group: str, has_keys: bool, timeout_s: float) -> tuple[list[str], list[str]]:
    """Returns the problems and the risks from both sources. `has_keys`: whether the store's keys can be read."""
    limit, problems, risks = TimeLimit(timeout_s), list[str](), list[str]()
    with suppress(UnsupportedEnvironment):  # the doctor reports each lost private API itself
        problems, risks = start_findings(group, timeout_s)
    if not has_keys:
        return problems, risks
    stored_problems, stored_risks = stored_findings(group, limit.left_s)
    return problems + stored_problems, risks + stored_risks


def start_findings(group: str, timeout_s: float) -> tuple[list[str], list[str]]:
    """Returns the problems (crash loops, and actors without their state) and the risks (loops that have ended, dead
    actors that could not load, and a check that did not finish in time)."""
    limit, problems, risks = TimeLimit(timeout_s), list[str](), list[str]()
    with suppress(HeadUnreachable), head_timeout(timeout_s):
        # The reports that need the store come last, so that a store which is down hides no crash loop.
        for report in sorted(read_reports(group), key=_advises_deletion):
            if (left_s := limit.left_s) <= 0:
                break
            is_outdated = _advises_deletion(report) and _is_used_by_another(group, report, left_s)
            _add_findings(report._replace(failure=None) if is_outdated else report, problems, risks)
        else:  # all reports were read in time
            return problems, risks
    return problems, [*risks, "Ray's head did not answer in time, so a durable actor's crash loop may be missing here"]


def _advises_deletion(report: StartReport) -> bool:
    return DELETE_IF_UNUSED in (report.failure or "")


def _is_used_by_another(group: str, report: StartReport, timeout_s: float) -> bool:
    """Whether another actor is running with the report's state, as after the user has followed the report's advice.
    False if the store does not say: the advice itself names that condition."""
    with suppress(RaftActorsError), connect(group, connect_timeout_s=timeout_s, allow_pickle=False) as store:
        head = store.get_versioned(ActorKeys(report.key).head, timeout_s=timeout_s)
        return head is not None and (owner := ActorHead.decode(head).actor) != report.actor_id and is_running(owner)
    return False


def _add_findings(report: StartReport, problems: list[str], risks: list[str]) -> None:
    actor = f"durable actor {report.key!r} ({report.class_name})"
    if report.failure is not None and not report.is_dead():
        problems.append(f"{actor} could not load its state, and tries again at each call: {cell(report.failure)}")
    elif report.failure is not None and report.time_s > time.time() - DEAD_S:
        risks.append(f"{actor} could not load its state {ago(report.time_s)}, and is dead: {cell(report.failure)}")
    if report.is_looping():
        problems.append(f"{actor} is in a crash loop: {_loop_text(report)}")
    elif report.has_looped:
        risks.append(f"{actor} {'is dead after' if report.is_dead() else 'was in'} a crash loop: {_loop_text(report)}")


def _loop_text(report: StartReport) -> str:
    cause = "the actor restarts itself after a rejected commit, as in a full store; " if report.was_planned else ""
    return (
        f"{report.restart_count} restarts in the last {WINDOW_S // 60} minutes, the latest "
        f"{ago(report.restarts_s[-1])}; {cause}look for the cause in the logs of its workers"
    )


def stored_findings(group: str, timeout_s: float) -> tuple[list[str], list[str]]:
    """Returns the problems (actors of another release, dead hosts, and messages that are overdue or have no target) and
    the risks (failing and failed messages, the actors' warnings, and a check that did not finish in time)."""
    limit = TimeLimit(timeout_s)
    actors, collections, unread = list[ListedActor](), list[ListedCollection](), []
    messages = _MessageFindings(group)
    try:
        with connect(group, connect_timeout_s=timeout_s, allow_pickle=False) as store, head_timeout(timeout_s):
            actors += listed_actors(store, until=limit)  # an error keeps those that were read before it
            collections += listed_collections(store, until=limit)
            if not messages.read(store, {each.name: each.plan for each in collections}, limit):
                unread = [
                    f"there are too many messages to check in time: run {shell_command(group, 'messages')} to see the "
                    "failed ones"
                ]
    except RaftActorsError as failure:
        unread = [f"the warnings and messages of some durable actors could not be read: {failure}"]
    with head_timeout(limit.next_timeout_s):
        problems, risks = other_release_problems(running_other_releases(group, actors)), list[str]()
    for collection in collections:
        _add_collection_findings(group, collection, problems, risks)
    notes = [(x.key, x.notes) for x in actors] + [(x.key, host.notes) for x in collections for host in x.hosts]
    return [*problems, *messages.problems()], [*risks, *messages.risks(), *_sentences(notes), *unread]


class _MessageFindings:
    """Counts the messages that need an operator, by their collection or actor, their method and their fault."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._counts = Counter[tuple[str, str, str]]()
        self._examples: dict[tuple[str, str, str], DurableMessage] = {}

    def read(self, store: Client, plans: Mapping[str, CollectionPlan], limit: TimeLimit) -> bool:
        """Returns whether all messages were read in time. `plans`: by the collection's name."""
        for message in scan_messages(store, None, timeout_s=limit.next_timeout_s):
            if limit.has_passed:
                return False
            name = message.target.split("/")[1] if message.target.startswith(ENTITIES) else None
            if (fault := _fault_of(message, name, plans)) is not None:
                kind = message.target if name is None else ENTITIES + name, message.method, fault
                self._counts[kind] += message.count
                self._examples.setdefault(kind, message)
        return True

    def problems(self) -> list[str]:
        return self._sentences((_NO_COLLECTION, _NO_METHOD))

    def risks(self) -> list[str]:
        return self._sentences((_FAILED, _RAISING))

    def _sentences(self, faults: tuple[str, ...]) -> list[str]:
        kinds = [kind for kind, _ in self._counts.most_common() if kind[2] in faults]
        sentences = []
        for key, method, fault in kinds[:MESSAGE_KINDS_NAMED]:
            example, count = self._examples[key, method, fault], self._counts[key, method, fault]
            error = "" if example.last_error is None else f", with {cell(example.last_error)}"
            sentences.append(
                f"{key!r} has messages to {cell(method)}, {count} in all, such as for {example.target!r}{error}. "
                f"{fault} with {shell_command(self._group, 'messages', key)}"
            )
        if len(kinds) > MESSAGE_KINDS_NAMED:
            sentences.append(
                f"{len(kinds) - MESSAGE_KINDS_NAMED} more methods have such messages: see "
                f"{shell_command(self._group, 'messages')}"
            )
        return sentences


def _fault_of(message: DurableMessage, collection: str | None, plans: Mapping[str, CollectionPlan]) -> str | None:
    if message.is_failed:
        return _FAILED
    if collection is None:  # a collection's hosts count their own failing messages
        return _RAISING if message.attempts else None
    if collection not in plans:
        return _NO_COLLECTION
    # A plan lists no private methods. The hosts log a message to a missing one.
    is_known = plans[collection].methods.get(message.method) == "call" or message.method.startswith("_")
    return None if is_known else _NO_METHOD


def _add_collection_findings(group: str, collection: ListedCollection, problems: list[str], risks: list[str]) -> None:
    name, has_hosts = f"collection {collection.name!r} ({collection.plan.class_name})", collection.status != "dead"
    cure = "look for the cause in the logs of its hosts" if has_hosts else "call kv.entities to start its hosts"
    if collection.dead:
        lost = ", ".join(f"host {index}" for index in collection.dead)
        problems.append(f"{name} has lost {len(collection.dead)} of its {collection.plan.hosts} hosts ({lost}): {cure}")
    if has_hosts and collection.plan.protocol != PROTOCOL:
        problems.append(f"{name} has hosts of another release of raft-actors: call its stop(), and then kv.entities")
    mismatches = {host.class_mismatch for host in collection.hosts if host.class_mismatch is not None}
    problems += (f"{name} has a host that {cell(mismatch)}" for mismatch in sorted(mismatches))
    risks += (
        f"{name} has a call of {cell(method)} of the entity {entity_id!r} that has given no answer or item for over a "
        "minute. If the call hangs, delete the entity, or deploy a fixed class with kv.entities(..., replace=True) and "
        "call the entity again"
        for host in collection.hosts
        for entity_id, method in host.hanging
    )
    risks += (
        f"{name} has {count:,} open calls of the entity {entity_id!r}. If that entity cannot keep up, spread its work "
        "over several entities, or limit each caller with kv.entities(..., max_pending_calls=, replace=True)"
        for host in collection.hosts
        for entity_id, count in host.overloaded
    )
    if collection.overdue:
        problems.append(
            f"{name} has messages that have been due for over a minute, {collection.overdue} in all: {cure}"
        )
    if collection.failing:
        risks.append(
            f"{name} has messages that have raised and will run again, {collection.failing} in all: look for the "
            f"cause in the logs of its hosts, or remove them with {shell_command(group, 'messages', collection.key)}"
        )


def other_release_problems(keys: Sequence[str]) -> list[str]:
    """Returns one sentence that names all these actors, with the cure; none if there are no keys."""
    sentence = (
        f"durable actors still run another release of raft-actors than the store's {__version__}, so their calls may "
        f"fail: {', '.join(map(repr, keys))}. End each with ray.kill, and create it again with {__version__}, the same "
        "namespace and name or the same key=, as the page Upgrade in the manual shows"
    )
    return [sentence] if keys else []


def current_warnings(notes: ActorNotes) -> dict[str, LoggedWarning]:
    """Returns an actor's warnings by name, without those about events that are older than `EVENT_S`."""
    since_s = time.time() - EVENT_S
    return {name: each for name, each in notes.warnings.items() if not each.is_event or each.time_s > since_s}


def _sentences(notes_by_key: Iterable[tuple[str, ActorNotes]]) -> list[str]:
    """Returns a sentence for each distinct warning, so that 100 actors with the same warning share one sentence."""
    # The actors' warnings by actor key, grouped by the text of an event or by the name of any other warning.
    alike = defaultdict[str, dict[str, LoggedWarning]](dict)
    for key, notes in notes_by_key:
        for name, warning in current_warnings(notes).items():
            alike[warning.text if warning.is_event else name][key] = warning
    sentences = []
    for by_key in alike.values():
        latest, keys = max(by_key.values()), ", ".join(map(repr, list(by_key)[:KEYS_NAMED]))
        more = f" and {len(by_key) - KEYS_NAMED} more" if len(by_key) > KEYS_NAMED else ""
        noun = "actors" if len(by_key) > 1 else "actor"
        sentences.append(f"durable {noun} {keys}{more} logged {ago(latest.time_s)}: {cell(latest.text)}")
    return sentences
