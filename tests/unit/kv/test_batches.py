"""A property test: `KVMachine.apply_batch` gives the same results and state as applying the commands one by one."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors.kv.config import Limits
from raft_actors.kv.protocol.commands import encode_append, encode_delete, encode_put, encode_put_many, encode_skip
from raft_actors.kv.protocol.encoded import Encoded, ValueKind
from raft_actors.kv.server.machine import KVMachine

LIMITS = Limits(key_bytes_max=4, value_bytes_max=8, batch_bytes_max=100)
WIDER = Limits(key_bytes_max=5, value_bytes_max=9, batch_bytes_max=120)
"""Wider limits for encoding, so that some commands are rejected by the machine."""

KEYS = st.sampled_from(["a", "b", "c", "dd", "é", "large"])
VALUES = st.builds(lambda kind, body: Encoded(bytes((kind,)) + body), st.sampled_from(ValueKind), st.binary(max_size=9))
VERSIONS = st.none() | st.integers(0, 12)
COMMANDS = st.one_of(
    st.builds(lambda key, value: encode_put(key, value, limits=WIDER), KEYS, VALUES),
    st.builds(
        lambda key, value, version: encode_put(key, value, if_version=version, limits=WIDER), KEYS, VALUES, VERSIONS
    ),
    st.builds(lambda key, value: encode_append(key, value, limits=WIDER), KEYS, VALUES),
    st.builds(lambda key, version: encode_delete(key, if_version=version, limits=WIDER), KEYS, VERSIONS),
    st.builds(lambda values: encode_put_many(values, limits=WIDER), st.dictionaries(KEYS, VALUES, max_size=4)),
    st.builds(lambda now_us: encode_skip(now_us, from_a_state=False), st.integers(0, 20)),
    st.binary(max_size=20),
)


class Reader:
    """Reads a snapshot, a few fragments at a time, while the machine continues."""

    def __init__(self, machine: KVMachine) -> None:
        self._fragments: Iterator[bytes] = machine.snapshot()
        self._read = [next(self._fragments)]

    def go_on(self, fragments: int) -> None:
        self._read += islice(self._fragments, fragments)

    def all(self) -> bytes:
        return b"".join([*self._read, *self._fragments])


def state(machine: KVMachine) -> tuple[bytes, int, int, int]:
    return b"".join(machine.snapshot()), machine.write_count, machine.size_bytes, len(machine)


@pytest.mark.long
@settings(max_examples=150)
@given(st.lists(st.lists(COMMANDS, max_size=8), max_size=6), st.integers(0, 3))
def test_a_batch_is_its_commands_one_by_one(batches: list[list[bytes]], fragments: int) -> None:
    batched, single = KVMachine(LIMITS), KVMachine(LIMITS)
    readers: list[tuple[Reader, bytes]] = []
    for index, commands in enumerate(batches, 1):
        whole = b"".join(single.snapshot())
        readers += [(Reader(machine), whole) for machine in (batched, single)]
        assert batched.apply_batch(commands) == [single.apply(index, command) for command in commands]
        assert state(batched) == state(single)
        for reader, _ in readers:
            reader.go_on(fragments)
    for reader, whole in readers:
        assert reader.all() == whole
