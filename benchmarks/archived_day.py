"""One side of the archive's benchmark: a day of one small put every 5 s to a store of 250 MB, and its restore.

The real uploader and the real state machine run on a simulated clock, and fill a bucket in memory. A real store is then
restored from a copy of that archive. archiving.py runs this file once for each commit.
"""

from __future__ import annotations

import os
import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random
from typing import Final

from benchmarks.distant_bucket import distant_bucket
from benchmarks.moved import product_module
from benchmarks.shapes.side import main, wait_until_calm
from raft_actors import kv
from raft_actors.archive.bucket import Listed, complete
from raft_actors.archive.uploader import Uploader
from raft_actors.archive.uploading.inputs import Context, EndCheck
from raft_actors.core.entries import Command, Entry, Genesis, SnapshotMeta
from raft_actors.core.types import GENESIS_ID, EntryId, LogIndex, Term
from raft_actors.kv import config
from raft_actors.kv.cli.demo_setup import ended_afterwards
from raft_actors.kv.protocol.commands import encode_put
from raft_actors.kv.protocol.values import encode
from raft_actors.kv.server.machine import KVMachine
from raft_actors.kv.testing.group import MemoryGroup
from raft_actors.protocol.application_messages import Provenance
from raft_actors.protocol.batches import Batch, ClientId, encode_batch, join_batches
from raft_actors.protocol.entries import cluster_id_of
from tests.support.archive import rig
from tests.support.archive.memory_bucket import MemoryBucket
from tests.support.bucket_servers import BUCKET
from tests.support.s3 import CREDENTIALS, options_for

NAME: Final = "day"
DAY_S: Final = 24 * 3600
PUT_EVERY_S: Final = 5
KEYS: Final = 250_000
VALUE_BYTES: Final = 980
"""With its key and its version, a value takes 1 kB of the snapshot."""
PART_BYTES: Final = 4 * 1024 * 1024
TIMEOUT_S: Final = 300.0


@dataclass(frozen=True, slots=True)
class _StateInMemory:
    """A `SnapshotSource`."""

    meta: SnapshotMeta
    state: bytes

    def chunks(self) -> Iterator[bytes]:
        return (self.state[at : at + PART_BYTES] for at in range(0, len(self.state), PART_BYTES))

    def close(self) -> None:
        """There is no file to close."""


class _SimulatedMember(rig.History):
    """The uploader's `Source`: a log of puts, with snapshots of the store that they build."""

    def __init__(self) -> None:
        super().__init__()
        self._limits = config.Limits()
        server = product_module("server", "settings")
        self._group = MemoryGroup([KVMachine(self._limits)], server.SessionLimits())
        machine = config.encode_settings(self._limits)
        settings = server.encode_settings(server.ApplicationSettings(sessions=server.SessionLimits(), machine=machine))
        cluster_id = cluster_id_of(NAME, rig.CONFIGURATION.members, settings)
        self.genesis = Genesis(cluster_id=cluster_id, group=NAME, configuration=rig.CONFIGURATION, settings=settings)
        self.takes_snapshots = True

    def put(self, values: dict[str, object], now_s: float) -> None:
        encoded = {key: encode(value, value_bytes_max=self._limits.value_bytes_max) for key, value in values.items()}
        commands = [encode_put(key, value, limits=self._limits) for key, value in encoded.items()]
        number, group = len(self.entries), self._group
        batch = Batch(ClientId(b"c" * 16), number, acked_below=number, opens=None if number else 0, commands=commands)
        group.stamp_ms = round(now_s * 1000)
        group.append(command := Command(data=join_batches([encode_batch(batch)])))
        self.entries.append(Entry(id=EntryId(group.term, group.index), payload=command, stamp_ms=group.stamp_ms))

    def open_snapshot(self, at_least: LogIndex) -> _StateInMemory | None:  # type: ignore[override]
        if not self.takes_snapshots:
            return None
        last, (member,) = self.entries[-1], rig.CONFIGURATION.members
        meta = SnapshotMeta(
            last=last.id, stamp_ms=last.stamp_ms, configuration_id=GENESIS_ID, configuration=rig.CONFIGURATION
        )
        fragments = self._group.appliers[0].snapshot(Provenance(computed_by=member.directory_id, agreed=None))
        return _StateInMemory(meta, b"".join(fragments))


class _CountingBucket(MemoryBucket):
    """Counts the uploaded bytes. Of older snapshots it keeps only the parts' names, as a restore lists them."""

    uploaded_bytes = 0

    def __init__(self, path: rig.Path) -> None:
        super().__init__(path.bucket.clock)
        self._owners = MemoryBucket(self.clock)  # listed after each upload, so kept apart from the many segments
        self._parts: list[str] = []

    async def create(self, name: str, data: bytes) -> bool:
        await self.put(name, data)  # there is only one writer
        return True

    async def put(self, name: str, data: bytes) -> None:
        self.uploaded_bytes += len(data)
        await super().put(name, data)
        if name.startswith("owners/"):
            await self._owners.put(name, data)
        elif ".part-" in name:
            if name.endswith(".part-000001"):
                self.objects.update((older, b"-") for older in self._parts if older in self.objects)
            self._parts.append(name)

    async def list(self, folder: str = "", start_after: str = "") -> Sequence[Listed]:
        return await (self._owners if folder == "owners" else super()).list(folder, start_after)


class ArchivedDay:
    """Call `simulate` first. Each restore then begins from the same archive, and returns its seconds."""

    def __init__(self, folder: Path, _: ExitStack) -> None:
        self._folder = folder
        self._objects: dict[str, bytes] = {}
        self._last_put = 0

    def simulate(self) -> float:
        """Writes for a day, and on until the next snapshot is due. Returns the bytes uploaded per day.

        The run covers whole periods between snapshots, so the result does not depend on where a day begins.
        """
        # The periodic listings upload nothing, and would take most of the simulation's time.
        path = rig.Path(inspect_every_s=DAY_S, survey_every_s=DAY_S / 24)
        path.clock_ahead_s = time.time() - 2 * DAY_S - rig.NOW_US / 1e6
        path.bucket = bucket = _CountingBucket(path)
        member, rng = _SimulatedMember(), Random(0)
        for first in range(0, KEYS, 1000):
            member.put({f"{at:06}": rng.randbytes(VALUE_BYTES) for at in range(first, first + 1000)}, path.now_s)
        options = path.options()
        complete(path.plan(options).begin_generation(member.genesis.cluster_id))
        context = Context(
            bucket=bucket,
            source=member,
            options=options,
            genesis=member.genesis,
            wall_clock_us=path.now_us,
            **path.environment,
        )
        uploader = Uploader(context, Term(1))
        while member.takes_snapshots or not uploader.status.snapshot_pending:
            member.takes_snapshots = path.now_s < DAY_S
            self._last_put += 1
            member.put({"small": self._last_put}, path.now_s)
            while (due_s := path.now_s + complete(uploader.step())) < self._last_put * PUT_EVERY_S:
                path.now_s = due_s
            path.now_s = self._last_put * PUT_EVERY_S
            assert uploader.status.error is None, uploader.status.error
        per_day = bucket.uploaded_bytes * DAY_S / path.now_s
        while not uploader.status.ended:  # or else each restore would first wait for this owner's silence
            path.now_s += complete(uploader.step(len(member.entries), ending=EndCheck.LISTED))
        self._objects = bucket.objects
        return per_day

    def restore_from_bucket(self) -> float:
        with distant_bucket({f"archive/{NAME}/{name}": data for name, data in self._objects.items()}) as endpoint:
            return self._restore(f"s3://{BUCKET}/archive", options_for(endpoint))

    def restore_from_folder(self) -> float:
        root = self._folder / "archive" / NAME
        for name, data in self._objects.items():
            if not (file := root / name).exists():
                file.parent.mkdir(0o700, parents=True, exist_ok=True)
                file.write_bytes(data)
        for file in list(root.rglob("*")):  # what the previous turn's store has uploaded
            if file.is_file() and str(file.relative_to(root)) not in self._objects:
                file.unlink()
        os.sync()
        return self._restore(str(root.parent), None)

    def _restore(self, storage_path: str, options: dict[str, str] | None) -> float:
        """Returns the seconds from a start on an empty disk until a `get` is answered."""
        # With the longer retention, the restored store deletes nothing, as a store whose archive is still recent.
        archive = kv.ArchiveConfig(storage_options=options, retain_s=7 * DAY_S)
        data_dir, began_s = self._folder / "member", time.monotonic()
        start = partial(kv.start, NAME, members=1, data_dir=str(data_dir), start_timeout_s=TIMEOUT_S)
        with ended_afterwards(NAME), start(storage_path=storage_path, archive=archive) as store:
            assert (store.began, store.get("small", timeout_s=TIMEOUT_S)) == ("restored", self._last_put)
            took_s = time.monotonic() - began_s
            assert store.get(f"{KEYS - 1:06}", timeout_s=TIMEOUT_S) is not None
        shutil.rmtree(data_dir)
        wait_until_calm()
        return took_s


if __name__ == "__main__":
    os.environ.update(CREDENTIALS)  # before Ray starts: the member has the credentials of its node
    main(Connection(int(sys.argv[1])), int(sys.argv[2]), ArchivedDay)
