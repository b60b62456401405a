"""The final flush of a group that is shutting down: uploads its last writes to the archive.

The *archive* is the bucket at `storage_path`. shutdown.py calls `end_archive` before it stops the members, so that a
restore on another cluster loses no write. peer/upload_daemon.py is the leader's side.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

import ray
from ray.exceptions import RayError, RayTaskError

from raft_actors.client.timeouts import finite_s
from raft_actors.core.types import MemberId
from raft_actors.errors import FlushFailed, Superseded
from raft_actors.network.actors import ANSWERED_S, begin

FLUSH_TIMEOUT_S: Final = 30.0
"""The default timeout of the final flush, in seconds."""
ROUND_S: Final = 30.0
"""The maximum length of one round of requests to the members. If a shutdown is interrupted, its last request therefore
expires soon and the members accept writes again, however long the shutdown's timeout was."""
CLOSED_S: Final = 60.0
"""Seconds after the end of a round for which the members still reject writes. A shutdown stops them much sooner."""
ERROR_GRACE_S: Final = 1.0
"""Extra seconds to wait after the deadline for the leader's error, which explains why the flush failed."""
POLL_S: Final = 0.05


def end_archive(
    peers: Mapping[MemberId, Any],
    timeout_s: float,
    on_round: Callable[[], object] = lambda: None,
    *,
    verifies: bool = False,
) -> None:
    """Makes the peers reject writes, and returns once a leader has uploaded its log and recorded a clean shutdown.

    Before the leader records the clean shutdown in the archive, it lists the objects that a restore needs, and also
    reads them if `verifies` is set. The leader replaces any that are lost.

    A long timeout is split into rounds, and `on_round` is called after each round except the last. The rounds have
    equal length, so that the last round is long enough to learn the cause of a failure.

    Call this only for a group that has an archive, and while its servers are running. Raises `FlushFailed` or
    `Superseded`.
    """
    deadline_s = time.monotonic() + finite_s(timeout_s)
    while True:
        left_s = deadline_s - time.monotonic()
        rounds_left = math.ceil(left_s / ROUND_S)
        if rounds_left <= 1:  # only the last round's `FlushFailed` is raised
            return _round(peers, left_s, verifies)
        with contextlib.suppress(FlushFailed):
            return _round(peers, left_s / rounds_left, verifies)
        on_round()


def _round(peers: Mapping[MemberId, Any], timeout_s: float, verifies: bool) -> None:
    """Asks every peer, since any may be the leader, and asks again until one has ended the archive. After the deadline
    no request is sent, and those in flight (`asked`) get `ERROR_GRACE_S` to answer."""
    deadline_s = time.monotonic() + timeout_s
    asked: dict[Any, MemberId] = {}
    while (left_s := deadline_s - time.monotonic()) > -ERROR_GRACE_S and (asked or left_s > 0):
        to_ask = set(peers).difference(asked.values()) if left_s > 0 else ()
        for member_id in to_ask:
            if (ref := begin(peers[member_id], "end_archive", left_s, left_s + CLOSED_S, verifies)) is not None:
                asked[ref] = member_id
        answered, _ = ray.wait(list(asked), num_returns=len(asked), timeout=POLL_S) if asked else ([], [])
        for ref in answered:
            del asked[ref]
            if _has_ended(ref):
                return
        if not asked:  # an election is under way
            time.sleep(POLL_S)
    raise FlushFailed(
        "no leader was found in time to upload the last writes to the archive: check with `raft-kv status` that a "
        "majority of the members is running"
    )


def _has_ended(ref: Any) -> bool:
    """Whether this answer says that the peer has ended the archive. Raises the peer's `FlushFailed` or `Superseded`."""
    with contextlib.suppress(RayError):
        try:
            return bool(ray.get(ref, timeout=ANSWERED_S))
        except RayTaskError as failure:
            if isinstance(failure.cause, FlushFailed | Superseded):
                raise failure.cause from None
    return False
