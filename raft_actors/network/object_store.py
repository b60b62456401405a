"""Puts a *slice* (a byte range) of a snapshot into Ray's object store, and gets it in the receiving process.

A reference is a cache, and may be lost at any time: the Ray worker that owns it dies, the object is evicted, the store
is full. So every wait for a reference has a timeout, after which the receiver requests a smaller slice inline.
"""

from __future__ import annotations

import pickle
from typing import Any, Final, TypeAlias

import ray
from ray.exceptions import RayError

Bytes: TypeAlias = "bytes | list[Any]"
"""A slice's bytes, or a reference to them. The reference is in a list, so that Ray passes it on unresolved."""
GET_TIMEOUT_S: Final = 5.0
"""Timeout for fetching one slice."""


def share(data: bytes) -> list[Any] | None:
    """A reference to the bytes, in a list; None where the object store has no free space for them."""
    try:
        return [ray.put(pickle.PickleBuffer(data))]  # zero-copy; each reader would copy plain bytes
    except RayError:
        return None


def shared(data: Bytes, timeout_s: float) -> memoryview | None:
    """The bytes, in shared memory if they are on this node; None where they are lost, or late."""
    if isinstance(data, bytes):
        return memoryview(data)
    try:
        return memoryview(ray.get(data[0], timeout=timeout_s))
    except RayError:
        return None
