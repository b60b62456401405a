"""When a follower restarts, the leader stops counting its open calls to that follower against the `CallWindow`.

A peer announces each start (incarnation) in a hello, with its directory id and start count. The group is simulated.
"""

from __future__ import annotations

from raft_actors.core.events import HelloReceived
from raft_actors.core.types import DirectoryId, Incarnation, MemberId, RpcId
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.replication.window import CallKind
from tests.simulation.rig.rig import Group
from tests.support.peer.window import open_calls_to
from tests.support.storage.disks import directory_id

LEADER, FOLLOWER = 1, 2
OLD_DISK, NEW_DISK = directory_id(FOLLOWER), directory_id(FOLLOWER, wipes=1)


def leader_with_a_call_open() -> PeerEngine:
    """Returns the engine of a leader with an unanswered call to a follower that is in its first start."""
    group = Group(3)
    group.elect(LEADER)
    group.isolate(FOLLOWER)
    group.beat(LEADER)
    engine = group.members[MemberId(LEADER)].running()
    assert open_calls_to(engine.window, MemberId(FOLLOWER)) > 0
    return engine


def open_calls_after_hello(engine: PeerEngine, directory: DirectoryId, start_count: int) -> int:
    """Delivers the follower's hello, and returns the number of calls to it that are still open."""
    engine.handle(
        HelloReceived(
            now_ms=engine.state.last_heard_ms or 0,
            cluster_id=engine.genesis.cluster_id,
            sender=MemberId(FOLLOWER),
            incarnation=Incarnation(directory_id=directory, start_count=start_count),
        )
    )
    return open_calls_to(engine.window, MemberId(FOLLOWER))


def test_a_hello_from_a_new_start_ends_the_open_calls() -> None:
    assert open_calls_after_hello(leader_with_a_call_open(), OLD_DISK, 2) == 0


def test_a_hello_from_a_new_disk_ends_the_open_calls() -> None:
    assert open_calls_after_hello(leader_with_a_call_open(), NEW_DISK, 1) == 0


def test_a_hello_from_the_same_start_ends_no_call() -> None:
    assert open_calls_after_hello(leader_with_a_call_open(), OLD_DISK, 1) > 0


def test_a_late_hello_from_the_replaced_disk_ends_no_call() -> None:
    engine = leader_with_a_call_open()
    open_calls_after_hello(engine, NEW_DISK, 1)
    others = len(engine.window)
    assert engine.window.admit(RpcId(10**6), MemberId(FOLLOWER), CallKind.BEAT, 0)
    assert open_calls_after_hello(engine, OLD_DISK, 1) == 1, "the call to the new process is still under way"
    assert len(engine.window) == others + 1
    assert open_calls_after_hello(engine, NEW_DISK, 1) == 1
