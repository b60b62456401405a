"""Checks that all nodes see the same bucket, that they may use it, and that it honours create-if-absent.

1. One node runs `place_probe`.
2. Every other node runs `answer_probe`. A node that does not find the probe writes nothing, so it leaves no files in a
   wrong location.
3. The first node runs `check_answers`, and then `remove_probes` whatever the outcome.

Each function raises a `BucketError` that names the node. `probe_id` is random, and the same in all calls of one check.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

import xxhash

from raft_actors.archive.bucket import Bucket, Listed
from raft_actors.archive.layout import GENERATIONS, PROBES, Listing
from raft_actors.errors import BucketError, BucketUnreachable, BucketUnsupported

ABANDONED_AFTER_S: Final = 3600.0
"""A probe of this age was left by a start that was killed."""

_OURS: Final = re.compile(rf"{PROBES}/(clock|probe-[0-9a-f]{{16}}(\.[0-9a-f]{{16}})?)")
"""The names that probes use. Another program may keep its own files in a folder called `probes`."""
_SHARE_IT: Final = "use a bucket, or a folder that all nodes share"


async def place_probe(bucket: Bucket, probe_id: str, node: str) -> None:
    """Writes the probe, and checks that a second create does not replace it."""
    name = _probe_name(probe_id)
    with on_node(node):
        await bucket.create(name, probe_id.encode())  # may return False if the response to a first attempt was lost
        if await bucket.create(name, b"replaced") or await bucket.get(name) != probe_id.encode():
            raise BucketUnsupported(
                f"{bucket.uri} ignores create-if-absent, so two clusters could both own it: use a server that honours "
                "If-None-Match"
            )


async def answer_probe(bucket: Bucket, probe_id: str, node: str) -> None:
    """Reads the probe and writes an answer. Also tests listing, which any member needs when it becomes leader."""
    with on_node(node):
        if await bucket.get(_probe_name(probe_id)) != probe_id.encode():
            raise BucketUnsupported(
                f"{bucket.uri} lacks a test object that another node has just written there: {_SHARE_IT}"
            )
        await bucket.put(_answer_name(probe_id, node), probe_id.encode())
        await _list_probes(bucket, probe_id)


async def check_answers(bucket: Bucket, probe_id: str, node: str, others: Sequence[str]) -> None:
    """Checks that the listing has the answer of each of the other nodes."""
    with on_node(node):
        names = await _list_probes(bucket, probe_id)
    for other in others:
        if _answer_name(probe_id, other) not in names:
            with on_node(other):
                raise BucketUnsupported(
                    f"a file that node {other} wrote to {bucket.uri} is not visible on node {node}: {_SHARE_IT}"
                )


async def remove_probes(bucket: Bucket, probe_id: str, node: str) -> None:
    """Deletes the objects of this check, and those that killed starts have left."""
    with on_node(node):
        listed: Sequence[Listed] = []
        with suppress(BucketError):  # the probe itself can be deleted without permission to list
            listed = await bucket.list(PROBES)
        own = _probe_name(probe_id)
        now_s = max((modified_s for _, _, modified_s in listed), default=0.0)  # by the bucket's clock
        abandoned = {name for name, _, at_s in listed if now_s - at_s > ABANDONED_AFTER_S and _OURS.fullmatch(name)}
        names = abandoned | {name for name, _, _ in listed if name.startswith(f"{own}.")}
        await bucket.delete(sorted({own, *names}))


async def confirm_snapshots(bucket: Bucket, listing: Listing) -> None:
    """Raises `BucketUnreachable` unless `listing` has every snapshot that a provably complete listing has.

    The proof is a probe that sorts after all snapshots. A proxy's web page in place of a listing cannot show it.
    """
    probe = f"{GENERATIONS}/probe"  # a fixed name, so that failed attempts leave at most one object
    await bucket.put(probe, b"")
    listed = await bucket.list(GENERATIONS)
    with suppress(BucketError):
        await bucket.delete([probe])
    if probe not in {each.name for each in listed} or not all(name in listing for name in Listing(listed).manifests):
        raise unlisted(bucket.uri)


@contextmanager
def on_node(node: str) -> Iterator[None]:
    """Adds the node's name to a `BucketError` raised in the block, both in the message and as the detail `node`."""
    try:
        yield
    except BucketError as failure:
        raise type(failure)(f"on node {node}: {failure}", **{**failure.details, "node": node}) from None


def unlisted(uri: str) -> BucketUnreachable:
    """Returns the error for a listing that lacks an object which is known to exist, and so proves nothing."""
    return BucketUnreachable(
        f"{uri} does not list an object that it holds: check that no proxy answers in its place, and that "
        "the server's listings are strongly consistent"
    )


async def _list_probes(bucket: Bucket, probe_id: str) -> set[str]:
    names = {each.name for each in await bucket.list(PROBES)}
    if _probe_name(probe_id) not in names:
        raise unlisted(bucket.uri)
    return names


def _probe_name(probe_id: str) -> str:
    return f"{PROBES}/probe-{probe_id}"


def _answer_name(probe_id: str, node: str) -> str:
    return f"{_probe_name(probe_id)}.{xxhash.xxh64_hexdigest(node.encode())}"
