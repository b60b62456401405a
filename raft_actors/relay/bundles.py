"""The wire format between a relay and a server, and the relay's socket name.

A *relay* is an actor that forwards the calls of one node's clients to a server, many in one Ray call: a *bundle*. A
bundle is the relay's id, and then one frame for each call, under the relay's own number for the call. The server
replies with frames as soon as any of the calls has an answer:

    bundle                          reply
    SUBMIT 1, QUERY 2, QUERY 3  ->  ANSWER 2, COLLECT 3
    COLLECT 3                   ->  ANSWER 3
    COLLECT 1                   ->  ANSWER 1

The first reply does not mention call 1, which is still running. Its `COLLECT 3` says that the answer to call 3 is
ready, but did not fit. The relay asks for both answers with `COLLECT` frames in further bundles. `NO_ANSWER` in a reply
means that the call failed, and may have taken effect.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raft_actors.protocol.codec import version_mismatch
from raft_actors.protocol.frames import FrameReader, IpcFrame, IpcKind, encode_frame

RELAY_ID_BYTES: Final = 16
RELAYED_KINDS: Final = (IpcKind.SUBMIT, IpcKind.QUERY)
CALL_BYTES_MAX: Final = 64 * 1024
"""The largest call that a relay takes."""


def relay_address(server_address: str) -> str:
    """The socket at which a node's relay stands in for the server that listens at this address on its own node."""
    return f"{server_address}-relay"


def encode_frames(frames: Iterable[IpcFrame]) -> bytes:
    """The bytes of a reply, or of a bundle after the relay's id."""
    return b"".join([encode_frame(*frame) for frame in frames])


def decode_frames(data: bytes) -> list[IpcFrame]:
    """The reverse of `encode_frames`. Raises `Malformed`."""
    reader = FrameReader()
    frames = list(reader.feed(data))
    if not frames or reader.is_within_frame:
        raise version_mismatch(f"{len(data)} bytes between a relay and a server are not a sequence of complete frames")
    return frames
