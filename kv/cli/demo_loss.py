"""The last step of `demo --all`: the store loses its processes and its disks, and is restored from its archive."""

from __future__ import annotations

import os
import shutil
import time

import ray

from raft_actors.cluster.caller.lifecycle import members_of
from raft_actors.cluster.caller.shutdown import POLL_S, end_keeper
from raft_actors.cluster.nodes import live_nodes
from raft_actors.common.clock import TimeLimit
from raft_actors.core.types import MemberId
from raft_actors.kv.cli.demo_steps import STALL_S, NotInTime
from raft_actors.network.actors import find_actor
from raft_actors.network.names import keeper_name, peer_name, server_name
from raft_actors.storage.inspection import member_path


def folder_for_the_archive(data_dir: str) -> str | None:
    """Returns a storage path next to the data; None on a cluster of several machines, which may not share that path."""
    return os.path.join(data_dir, "archive") if len({node.address for node in live_nodes()}) == 1 else None


def lose(name: str, data_dir: str) -> None:
    """Kills the store's actors without warning, and deletes its directories on this machine."""
    end_keeper(name, find_actor(keeper_name(name)))  # first, or the keeper would recreate the members
    actors = [find_actor(naming(name, member)) for member in members_of(name) for naming in (peer_name, server_name)]
    for actor in filter(None, actors):
        ray.kill(actor)
    limit = TimeLimit(STALL_S)
    while members_of(name):
        if limit.has_passed:
            raise NotInTime(f"Ray has not ended the killed members within {STALL_S:.0f} s")
        time.sleep(POLL_S)
    shutil.rmtree(os.path.dirname(member_path(data_dir, name, MemberId(0))))
