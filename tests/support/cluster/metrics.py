"""Sample status answers of members, and the names and labels of the metrics that the keeper derives from them."""

from __future__ import annotations

from typing import Any

from raft_actors.cluster.keeper import metrics
from raft_actors.cluster.keeper.metrics import keeper_samples, samples
from raft_actors.cluster.keeper.state import KeeperState
from raft_actors.cluster.members.actors import MemberAnswers
from raft_actors.config import ArchiveOptions
from raft_actors.core.types import MemberId
from raft_actors.storage.wal import FileStorage
from tests.support.cluster.options import options_of

REQUESTS = {"counts": [0, 2, *[0] * 10, 1], "seconds": 7.5, "operations": 40}


def answers(member: int, role: str | None, state: str = "running", **peer: Any) -> MemberAnswers:
    base: Any = {"member_id": member, "state": state, "role": role, "term": 3, "commit_index": 9, "voters": [0, 1, 2]}
    server: Any = {"state_bytes": 64, "state_bytes_max": 1024, "gauges": {"keys": 5}, "requests": {"submit": REQUESTS}}
    return MemberAnswers(member_id=MemberId(member), peer=base | {"node": f"10.0.0.{member}"} | peer, server=server)


def labels_by_name() -> dict[str, set[str]]:
    """Returns the labels of each metric that the keeper exports for a leader."""
    disk = {"node": "10.0.0.1", "path": "/data/kv/0", "pressure": "ok", "disk_free_bytes": 1, "disk_total_bytes": 2}
    archive = {
        "archive_path": "s3://b/kv",
        "archive_owner": 1,
        "archive_lag_s": 0.5,
        "archive_error": None,
        "superseded": None,
    }
    full = answers(0, "leader", stall_ms_max=5, **disk, **archive, **dict.fromkeys(metrics._OF_PEER.values(), 7))
    state = KeeperState(options=options_of(1, archive=ArchiveOptions(storage_path="/a"), open_storage=FileStorage.open))
    return {
        name: {"group", *labels}
        for name, labels, _ in (
            *keeper_samples(state, {"move": 1}, 0.0),
            *metrics.restart_samples([]),
            *samples([full]),
        )
    }
