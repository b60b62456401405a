"""At a start, nodes write and read probe objects to check that the storage path can hold an archive.

An unsuitable path is rejected with the node's name, and the probes are removed. `check` probes from nodes "a" and "b".
"""

from __future__ import annotations

import pickle
from pathlib import Path

import pytest

from raft_actors.archive import probes
from raft_actors.archive.bucket import Bucket, complete
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.errors import BucketForbidden, BucketUnsupported
from tests.support.archive.memory_bucket import MemoryBucket
from tests.support.s3 import S3


def check(first: Bucket, other: Bucket) -> None:
    try:
        complete(probes.place_probe(first, "id", "a"))
        complete(probes.answer_probe(other, "id", "b"))
        complete(probes.check_answers(first, "id", "a", ["b"]))
    finally:
        complete(probes.remove_probes(first, "id", "a"))


def test_a_shared_folder_passes(tmp_path: Path) -> None:
    check(open_bucket(f"{tmp_path}/run/jobs"), open_bucket(f"{tmp_path}/run/jobs"))
    assert list(tmp_path.iterdir()) == []


def test_a_folder_that_the_nodes_do_not_share_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(BucketUnsupported, match=r"^on node b: .* a folder that all nodes share") as caught:
        check(open_bucket(f"{tmp_path}/of-a/jobs"), open_bucket(f"{tmp_path}/of-b/jobs"))
    assert pickle.loads(pickle.dumps(caught.value)).node == "b"
    assert list(tmp_path.iterdir()) == []


def test_a_node_whose_writes_others_cannot_see_is_rejected() -> None:
    """As behind an overlay, or a mount that caches writes."""
    first, other = MemoryBucket(), MemoryBucket()
    other.before = lambda *_: other.objects.update(first.objects)
    with pytest.raises(BucketUnsupported, match=r"^on node b: a file that node b wrote .* is not visible on node a"):
        check(first, other)
    assert first.objects == {}


def test_s3_passes(s3: S3) -> None:
    bucket = open_bucket(s3.uri, s3.options)
    check(bucket, bucket)
    assert complete(bucket.list()) == []


def test_a_server_that_ignores_create_if_absent_is_rejected(s3: S3) -> None:
    bucket = open_bucket(s3.uri, s3.options)
    with s3.fault("ignores conditions"), pytest.raises(BucketUnsupported, match="ignores create-if-absent"):
        check(bucket, bucket)
    assert complete(bucket.list()) == []


def test_a_node_that_may_only_read_is_named(s3: S3, s3_endpoint: str) -> None:
    bucket = open_bucket(s3.uri, s3.options)
    with S3(s3_endpoint) as of_b, of_b.fault("forbidden", ("PUT",)), pytest.raises(BucketForbidden, match="on node b"):
        check(bucket, open_bucket(s3.uri, of_b.options))
    assert complete(bucket.list()) == []


def test_old_probes_are_removed_and_recent_ones_stay() -> None:
    now_s = 0.0
    bucket = MemoryBucket(lambda: now_s)
    complete(probes.place_probe(bucket, "0123456789abcdef", "a"))
    complete(bucket.put("probes/results.csv", b"of another program"))
    now_s += probes.ABANDONED_AFTER_S
    complete(probes.place_probe(bucket, "id2", "a"))
    now_s += 1
    check(bucket, bucket)
    assert list(bucket.objects) == ["probes/results.csv", "probes/probe-id2"]
