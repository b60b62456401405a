"""The wire format between a relay and a server, and the relay's socket name.

A *relay* is an actor that forwards the calls of one node's clients to a server, many in one Ray call: a *bundle*.

A bundle is the relay's id, then frames: the calls of its clients under the relay's own numbers, or `COLLECT` for a call
of an earlier bundle. The reply is frames too: `ANSWER`, `NO_ANSWER`, or `COLLECT` for an answer that did not fit.
A call that the reply does not mention is still running.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raft_actors.protocol.codec import Malformed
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
        raise Malformed(
            f"{len(data)} bytes between a relay and a server are not a sequence of complete frames: "
            "check that both sides run the same version of raft-actors"
        )
    return frames
