"""Steps of the tests in which another program changes the files of a running store."""

from __future__ import annotations

import ray

from raft_actors import kv
from raft_actors.core.types import MemberId
from raft_actors.network.names import NAMESPACE, peer_name
from tests.support.cluster.world import actors_of, eventually


def save_twice(group: str, member_id: int) -> None:
    """Leaves an idle log that ends at the newest snapshot, and is of no use without one."""
    peer = ray.get_actor(peer_name(group, MemberId(member_id)), namespace=NAMESPACE)
    for number in range(2):
        kv.connect(group).put("a", number)
        index = max(member.commit_index or 0 for member in kv.status(group).members)
        eventually(lambda: ray.get(peer.save_snapshot.remote()) >= index)  # noqa: B023


def crash(group: str) -> None:
    """Ends the group's actors without a shutdown, as the end of Ray does."""
    for actor in [ray.get_actor(name, namespace=NAMESPACE) for name in actors_of(group)]:  # the keeper first
        ray.kill(actor)
    eventually(lambda: not actors_of(group))


def errors_of(group: str) -> list[str]:
    return [member.error for member in kv.status(group).members if member.error]
