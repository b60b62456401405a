"""The relays of a group. The keeper creates a relay on a node when a client asks for one.

A *relay* (relay/actor.py) is an actor that forwards the requests of one node's clients to the group.
For example, 16 busy processes run on a node other than the leader's. One of them asks the keeper for a relay, and all
then share the relay's calls to the leader. relay/route.py decides when a client asks.

A relay is not a detached actor, so Ray kills it when the keeper's process exits. Like the members, a relay inherits the
keeper's runtime environment.
"""

from __future__ import annotations

import threading
from typing import Any, Final, NamedTuple

import ray

from raft_actors.cluster.members.actors import from_fragments, launch, packed
from raft_actors.network.actors import begin, only_on
from raft_actors.network.priority import with_priority_if_needed
from raft_actors.relay.actor import Relay

RELAY: Final[Any] = ray.remote(num_cpus=0, max_restarts=0, max_pending_calls=64, enable_task_events=False)(
    from_fragments(Relay)
)

IDLE_S: Final = 30.0
"""A relay exits after this many seconds without a call, so that the autoscaler can remove its node."""


class _Running(NamedTuple):
    """A relay actor, and the reference to its `run` call, which completes when the relay exits."""

    actor: Any
    exit_ref: Any


class Relays:
    """At most one relay on each node. Thread-safe."""

    def __init__(self, group: str, release_key: str, idle_s: float = IDLE_S) -> None:
        self._group, self._release_key = group, release_key
        self._idle_s = idle_s
        self._lock = threading.Lock()
        self._by_node: dict[str, _Running] = {}

    def start(self, node_id: str, server: Any) -> None:
        """Asks this node's relay to forward requests to this server. Creates the relay first if the node has none."""
        with self._lock:
            self._forget_ended()
            if node_id not in self._by_node:
                made = RELAY.options(**with_priority_if_needed(only_on(node_id), node_id))
                actor = launch(made, self._release_key, packed(self._group, self._idle_s))
                self._by_node[node_id] = _Running(actor, actor.run.remote())
            begin(self._by_node[node_id].actor, "serve", server)

    def nodes(self) -> list[str]:
        """Returns the ids of the nodes on which a relay runs or is starting."""
        with self._lock:
            self._forget_ended()
            return sorted(self._by_node)

    def _forget_ended(self) -> None:
        exit_refs = [each.exit_ref for each in self._by_node.values()]
        ended = set(ray.wait(exit_refs, num_returns=len(exit_refs), timeout=0)[0] if exit_refs else ())
        self._by_node = {node_id: each for node_id, each in self._by_node.items() if each.exit_ref not in ended}
