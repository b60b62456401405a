"""A side with Restate's server, one service process and the caller: `python -m ...restate_side DESCRIPTOR CPUS`.

Restate's server tries an outside connection at its start, even without telemetry. So comparison.py starts this module
in a network namespace that has only the loopback interface.
"""

from __future__ import annotations

import asyncio
import fcntl
import itertools
import re
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import uvloop

from benchmarks.addons.durable.rivals.restate_object import HOST, serving
from benchmarks.addons.entities.workloads import ENTITY_COUNT, OPEN_CALLS, during, timed
from benchmarks.shapes.side import Turn

SIOCSIFFLAGS: Final = 0x8914
IFF_UP: Final = 1
SETTINGS: Final = 'log-filter = "warn"\ndefault-num-partitions = 4'
"""Restate takes less CPU time with these settings than with its defaults, the level info and 24 partitions."""
ANSWER_HEAD: Final = re.compile(rb"HTTP/1.1 200 .*\r\ncontent-length: (\d+)\r\n", re.DOTALL)


class RestateCalls:
    """The workload of `workloads.Calls`. An HTTP library would take CPU time from Restate, so this class uses none."""

    def __init__(self, port: int, versions: str) -> None:
        self._versions, self._loop = versions, uvloop.new_event_loop()
        self._streams = [self._loop.run_until_complete(asyncio.open_connection(HOST, port)) for _ in range(OPEN_CALLS)]
        self._ids, self._counts = itertools.cycle(range(ENTITY_COUNT)), [0] * ENTITY_COUNT
        self._call_each(iter(range(ENTITY_COUNT)))

    def versions(self) -> str:
        return self._versions

    def turn(self, candidate: str, seconds: float) -> Turn:
        return timed(lambda: self._call_each(during(seconds, self._ids)))

    def _call_each(self, ids: Iterator[int]) -> int:
        """Returns the number of calls. Fails unless each call took effect once."""
        before = sum(self._counts)
        callers = [self._loop.create_task(self._call_in_turn(reader, writer, ids)) for reader, writer in self._streams]
        calls: int = sum(self._loop.run_until_complete(asyncio.gather(*callers)))
        assert sum(self._counts) - before == calls
        return calls

    async def _call_in_turn(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, ids: Iterator[int]
    ) -> int:
        calls = 0
        for number in ids:
            writer.write(b"POST /Counter/%d/call HTTP/1.1\r\nhost: restate\r\ncontent-length: 0\r\n\r\n" % number)
            found = ANSWER_HEAD.match(head := await reader.readuntil(b"\r\n\r\n"))
            assert found is not None, head
            count = int(await reader.readexactly(int(found[1])))
            self._counts[number] = max(self._counts[number], count)
            calls += 1
        return calls

    def close(self) -> None:
        for _, writer in self._streams:
            writer.close()
        self._loop.close()


def main(connection: Connection) -> None:
    """Calls the methods of `RestateCalls` that arrive, until the connection ends."""
    with socket.socket() as any_socket:  # a new namespace's loopback interface is down
        fcntl.ioctl(any_socket, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    (directory := Path("restate").resolve()).mkdir()
    with (
        serving(directory, f"{__package__}.restate_service", SETTINGS) as started,
        closing(RestateCalls(*started)) as calls,
        suppress(EOFError),
    ):
        while True:
            method, arguments = connection.recv()
            connection.send(getattr(calls, method)(*arguments))


if __name__ == "__main__":
    main(Connection(int(sys.argv[1])))
