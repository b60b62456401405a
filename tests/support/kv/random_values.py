"""Random values for the store's encoding, and damaged copies of their bytes.

tests/campaigns/values.py runs this file as a script with another checkout's package, so it imports nothing from
`tests`.
"""

from __future__ import annotations

import hashlib
import logging
import math
import pickle
import random
import struct
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np

import raft_actors
from raft_actors.kv.protocol.encoded import Encoded, ValueKind
from raft_actors.kv.protocol.values import decode, encode

LENGTHS: Final = (0, 1, 2, 9, 15, 16, 17, 18, 40, 130, 130, 400)
"""Around the lengths at which a list's header changes. Most of the longest exceed `SHORT_BYTES_MAX`."""
LONG_LENGTHS: Final = (1536, 65_535, 65_536)
LEAVES: Final[tuple[Callable[[random.Random], Any], ...]] = (
    lambda rng: rng.gauss(0, 1),
    lambda rng: struct.unpack("d", rng.randbytes(8))[0],
    lambda rng: rng.randrange(100_000),
    lambda rng: rng.randrange(-(2**63), 2**63) >> rng.randrange(64),
    lambda rng: rng.choice((None, True, False, -0.0, math.nan, math.inf, 0xCB, 0xDC, 2**63 - 1, -(2**63))),
    lambda rng: "aé\U0001f600"[rng.randrange(3)] * rng.choice((0, 1, 8, 40)),
    lambda rng: rng.choice((b"\xcb", b"\xc0", b"\xdc", b"\xdd")) * rng.choice((0, 1, 7, 40)),
)
ODD: Final = (2**63, -(2**63) - 1, 2**64, "\ud800", 1j, bytearray(1), {1: 2}, np.float32(0.1), np.uint64(2**63))
"""Elements that a quick way must not overlook in a long list."""
DTYPES: Final[tuple[Any, ...]] = (
    *"?bhilqBHILQefdgFDG",
    *(">f4", ">i8", "U3", "S3", "O", "M8[s]", "i4,f4"),
    np.dtype("f4", metadata={"unit": ValueError("m")}),
    np.dtype((np.int32, {"low": (np.int16, 0, ValueError("title")), "high": (np.int16, 2)})),
)
MARKERS: Final = b"\x00\x80\x81\x90\x91\x9f\xa1\xc0\xc1\xc4\xc7\xca\xcb\xcf\xd4\xd6\xd9\xdc\xdd\xde\xdf\xff"
SMALL_BYTES_MAX: Final = 40
"""A value up to this size is cut at every byte."""


def random_list(rng: random.Random, depth: int = 0) -> list[Any]:
    """Returns a list of random values from one generator in `LEAVES`, with up to three other values inserted."""
    leaf = rng.choice(LEAVES)
    elements = [leaf(rng) for _ in range(rng.choice(LONG_LENGTHS if rng.random() < 0.002 else LENGTHS))]
    for _ in range(rng.choice((0, 0, 1, 3))):
        elements.insert(rng.choice((0, len(elements), rng.randint(0, len(elements)))), _other(rng, depth))
    return elements


def _other(rng: random.Random, depth: int) -> Any:
    if rng.random() < 0.1:
        return rng.choice(ODD)
    if depth == 2 or rng.random() < 0.5:
        return rng.choice(LEAVES)(rng)
    inner = random_list(rng, depth + 1)
    return rng.choice((inner, tuple(inner), {"id": 1, "embedding": inner}))


def random_array(rng: random.Random) -> Any:
    """Some arrays exceed the 64 KiB of a pickle's frame."""
    shape = rng.choice(((), (0,), (1,), (1536,), (3, 4), (2, 0), (128, 128), (130, 130)))
    array = np.arange(math.prod(shape)).astype(rng.choice(DTYPES)).reshape(shape)
    if array.dtype.char in "gG":
        array = np.zeros(shape, array.dtype)  # a conversion leaves random bytes in the padding of a long double
    if rng.random() < 0.3:
        array = pickle.loads(pickle.dumps(array, 5))  # as in a task that got it through Ray
    if shape and array.dtype.char not in "gG":
        array = rng.choice((array, array.T, array[::2], array[::-1]))
    if rng.random() < 0.3:
        array.flags.writeable = False
    return array


def damaged(rng: random.Random, data: bytes) -> Iterator[bytes]:
    """Yields cut and changed copies of an encoded value. Its first byte, the kind, stays."""
    size = len(data)
    for end in range(1, size) if size <= SMALL_BYTES_MAX else (size - 1, size - 8, size - 9, rng.randrange(1, size)):
        yield data[:end]
    for at in (1, size, rng.randint(1, size), 1 + 9 * rng.randint(0, size // 9)):
        marker = bytes([rng.choice(MARKERS)])
        yield data[:at] + marker + data[at + 1 :]
        yield data[:at] + rng.choice((marker, rng.randbytes(2), b"\xdc\x00\x10", b"\xdc\x03\xff" * 9)) + data[at:]


def exactly(value: Any) -> Any:
    """A form of a decoded value whose `repr` shows every type, and every bit of a float or an array."""
    if type(value) is float:
        return float, struct.pack("d", value)
    if type(value) in (list, tuple, dict):
        return type(value), [*map(exactly, value.items() if type(value) is dict else value)]
    if type(value) is np.ndarray:
        content = value.tolist() if value.dtype.hasobject else value.tobytes().hex()
        return value.dtype, value.shape, value.strides, value.flags.writeable, content
    return (type(value), str(value)) if isinstance(value, Exception) else value


def _attempt(call: Callable[[], Any]) -> Any:
    try:
        return call()
    except Exception as failure:
        return failure


def _outcomes(seed: int) -> Iterator[tuple[str, Any]]:
    """Yields each step with one random value, and the step's result or exception."""
    rng = random.Random(seed)
    value = random_array(rng) if rng.random() < 0.15 else random_list(rng) if rng.random() < 0.8 else _other(rng, 0)
    limit = rng.choice((20, 200, *[1 << 20] * 8))
    encoded = _attempt(partial(encode, value, allow_pickle=rng.random() < 0.9, value_bytes_max=limit))
    if isinstance(encoded, Exception):
        yield "encode", encoded
        return
    yield f"encode {encoded.kind.name}", encoded.data
    yield "decode", _attempt(partial(decode, encoded))
    if encoded.kind is not ValueKind.OPAQUE:  # a changed pickle could run any code
        for data in damaged(rng, encoded.data):
            yield "decode damaged", _attempt(partial(decode, Encoded(data)))


def _print_outcomes(tree: Path, count: int) -> None:
    assert Path(raft_actors.__file__).is_relative_to(tree), f"{raft_actors.__file__} is not of {tree}"
    logging.disable(logging.WARNING)  # the one about a pickled value
    for seed in range(count):
        for step, outcome in _outcomes(seed):
            label = f"{step}: {type(outcome).__name__}" if isinstance(outcome, Exception) else step
            print(seed, hashlib.sha1(ascii(exactly(outcome)).encode()).hexdigest(), label)


if __name__ == "__main__":
    _print_outcomes(Path(sys.argv[1]), int(sys.argv[2]))
