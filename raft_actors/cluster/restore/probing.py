"""Checks that the members' nodes can use a `storage_path`, by running the probe (archive/probes.py) on those nodes.

The *probe* tests that these nodes see the same bucket, and that create-if-absent works there.
No other node needs access to the `storage_path`.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import ray
from ray.exceptions import RayTaskError

from raft_actors.archive.bucket import Bucket, complete
from raft_actors.archive.probes import answer_probe, check_answers, on_node, place_probe, remove_probes
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.cluster.nodes import TASK, RayNode, run_on
from raft_actors.config import ArchiveOptions
from raft_actors.errors import BucketError, BucketUnreachable
from raft_actors.network.actors import answers_of

CALL_S: Final = 15.0
"""The timeout of one call to the bucket, in seconds. It is short because a probe object has only a few bytes."""
PROBE_S: Final = 4 * CALL_S
"""Seconds that a node may take for its part of the probe."""


def name_of(node: RayNode) -> str:
    """Names a node in an error message. Includes the node id, because several nodes may share one address."""
    return f"{node.address} ({node.node_id[:8]})"


def probe_from(here: RayNode, others: Sequence[RayNode], archive: ArchiveOptions, group: str) -> None:
    """Checks that the nodes `here` and `others` all see the same storage at the archive's path. Must run on `here`.

    Removes its probe objects afterwards. Raises `BucketError`, which names the failing node, or `RayError` if a node
    does not answer.
    """
    probe_id, bucket = os.urandom(8).hex(), _open(here, archive, group)
    try:
        complete(place_probe(bucket, probe_id, name_of(here)))
        try:
            ray.get([run_on(node, _answer, node, archive, group, probe_id) for node in others], timeout=PROBE_S)
        except RayTaskError as remote:
            raise remote.cause if isinstance(remote.cause, BucketError) else remote from None
        complete(check_answers(bucket, probe_id, name_of(here), [name_of(node) for node in others]))
    except BaseException as failure:
        if isinstance(failure, BucketUnreachable) and failure.details.get("node") == name_of(here):
            raise  # further calls would time out too; a later probe removes the leftover objects
        with suppress(BucketError):
            complete(remove_probes(bucket, probe_id, name_of(here)))
        raise
    complete(remove_probes(bucket, probe_id, name_of(here)))


def any_passes(nodes: Sequence[RayNode], archive: ArchiveOptions, group: str) -> bool:
    """Whether at least one of these nodes passes the probe on its own."""
    refs = {node.node_id: run_on(node, _probe, node, (), archive, group) for node in nodes}
    return None in answers_of(refs, PROBE_S, "silent").values()  # `_probe` returns None for a pass


def begin_check(node: RayNode, witness: RayNode, archive: ArchiveOptions, group: str) -> Any:
    """Starts a probe between a new member's `node` and `witness`, the node of a running member.

    Returns an object reference. Pass its result to `why_unfit`.
    """
    return run_on(witness, _probe, witness, [node], archive, group)


def why_unfit(node: RayNode, failure: BucketError | None) -> str | None:
    """Returns the error message if the probe failed on `node` itself, otherwise None.

    If the probe failed on the witness, the bucket is at fault. That must not prevent the group from replacing a member.
    """
    return str(failure) if failure is not None and failure.details.get("node") == name_of(node) else None


def _open(node: RayNode, archive: ArchiveOptions, group: str) -> Bucket:
    with on_node(name_of(node)):
        return open_bucket(archive.uri(group), archive.storage_options, timeout_s=CALL_S)


@TASK
def _probe(here: RayNode, others: Sequence[RayNode], archive: ArchiveOptions, group: str) -> BucketError | None:
    try:
        probe_from(here, others, archive, group)
    except BucketError as failure:
        return failure
    return None


@TASK
def _answer(here: RayNode, archive: ArchiveOptions, group: str, probe_id: str) -> None:
    complete(answer_probe(_open(here, archive, group), probe_id, name_of(here)))
