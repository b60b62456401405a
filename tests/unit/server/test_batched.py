"""`BatchMachine` passes a batch to a state machine's `apply_batch` if it has one, and otherwise to `apply`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from raft_actors.server.machine import BatchMachine


class Plain:
    def __init__(self) -> None:
        self.told: list[object] = []

    def apply(self, index: int, command: bytes) -> bytes:
        self.told.append((index, command))
        return command.upper()

    def query(self, request: bytes) -> bytes:
        return request

    def snapshot(self) -> Iterator[bytes]:
        yield b""

    def restore(self, chunks: Iterator[memoryview]) -> None: ...


class WithApplyBatch(Plain):
    def begin_entry(self, index: int, stamp_ms: int) -> None:
        self.told.append(("entry", index, stamp_ms))

    def apply_batch(self, commands: Sequence[bytes]) -> list[bytes]:
        self.told.append(tuple(commands))
        return [command.upper() for command in commands]


def test_a_plain_machine_gets_the_commands_one_by_one() -> None:
    machine = Plain()
    calls = BatchMachine(machine)
    calls.begin_entry(7, 1000)
    assert calls.apply_batch([b"a", b"b"]) == [b"A", b"B"]
    assert machine.told == [(7, b"a"), (7, b"b")]


def test_a_machine_that_takes_batches_gets_them() -> None:
    machine = WithApplyBatch()
    calls = BatchMachine(machine)
    calls.begin_entry(7, 1000)
    assert calls.apply_batch([b"a", b"b"]) == [b"A", b"B"]
    assert machine.told == [("entry", 7, 1000), (b"a", b"b")]
