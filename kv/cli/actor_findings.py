"""What `raft-kv doctor` and `raft-kv actor` say about durable actors: crash loops, and their logged warnings."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from raft_actors import kv
from raft_actors.errors import RaftActorsError
from raft_actors.kv.cli.render import ago, cell
from raft_actors.kv.durable_actors.layout import LoggedWarning
from raft_actors.kv.durable_actors.listing import ListedActor, listed_actors
from raft_actors.network.restarts import WINDOW_S, RestartedActor, recent_restarts

EVENT_S: Final = 3600
"""Seconds for which an error is repeated. Unlike a warning about the class, an error needs no new actor to pass."""
KEYS_NAMED: Final = 3


def crash_loops(group: str) -> tuple[list[str], list[str]]:
    """Returns a sentence for each crash loop: those that continue, and those whose actor is dead."""
    continuing, ended = [], []
    for actor in (each for each in recent_restarts(group) if each.is_looping):
        if actor.has_ended():
            ended.append(_loop_text(actor, "is dead after a crash loop"))
        else:
            continuing.append(_loop_text(actor, "is in a crash loop") + ", and ray.kill the actor to end the loop")
    return continuing, ended


def _loop_text(actor: RestartedActor, verdict: str) -> str:
    return (
        f"durable actor {actor.key!r} ({actor.class_name}) {verdict}: {len(actor.times_s)} restarts in the last "
        f"{WINDOW_S // 60} minutes, the latest {ago(actor.times_s[-1])}; look for the cause in the logs of its workers"
    )


def logged_warnings(group: str, timeout_s: float) -> list[str]:
    """Returns a sentence for each warning of the store's actors, and one if they could not all be read in time."""
    until_s, actors = time.monotonic() + timeout_s, []
    try:
        with kv.connect(group, connect_timeout_s=timeout_s, timeout_s=timeout_s, allow_pickle=False) as store:
            for actor in listed_actors(store):
                actors.append(actor)
                if time.monotonic() > until_s:
                    raise kv.Timeout("allow a longer --timeout")
    except RaftActorsError as failure:
        return [*_sentences(actors), f"the warnings of some durable actors could not be read: {failure}"]
    return _sentences(actors)


def current_warnings(actor: ListedActor) -> dict[str, LoggedWarning]:
    since_s = time.time() - EVENT_S
    return {name: each for name, each in actor.notes.warnings.items() if not each.is_event or each.time_s > since_s}


def _sentences(actors: Iterable[ListedActor]) -> list[str]:
    """A pool of 100 actors of one class gets one sentence for each warning, not 100."""
    alike = defaultdict[str, dict[str, LoggedWarning]](dict)
    for actor in actors:
        for name, warning in current_warnings(actor).items():
            alike[warning.text if warning.is_event else name][actor.key] = warning
    sentences = []
    for by_key in alike.values():
        latest, keys = max(by_key.values()), ", ".join(map(repr, list(by_key)[:KEYS_NAMED]))
        more = f" and {len(by_key) - KEYS_NAMED} more" if len(by_key) > KEYS_NAMED else ""
        noun = "actors" if len(by_key) > 1 else "actor"
        sentences.append(f"durable {noun} {keys}{more} logged {ago(latest.time_s)}: {cell(latest.text)}")
    return sentences
