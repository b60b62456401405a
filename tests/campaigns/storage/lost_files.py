"""Another program changes the files of a running member, between writes, snapshots and crashes.

A real peer, the only member of its group, runs on real files. The rule: whenever its status has been clean for two
checks since the last change, a start finds every acknowledged write. A seed decides the steps, but the peer's threads
run in real time, so a finding may need several runs to repeat.
"""

from __future__ import annotations

import logging
import os
import random
import shutil
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from raft_actors.core.types import EntryId
from raft_actors.errors import OperationError, PeerFailed
from raft_actors.peer.daemons import file_check
from raft_actors.peer.environment import PeerOptions
from raft_actors.peer.maintenance import MaintainablePeer
from raft_actors.peer.snapshots import manager
from raft_actors.protocol.application_messages import Attach
from raft_actors.protocol.entries import encode_genesis
from raft_actors.protocol.slices import SLICE_REQUEST, SliceRequest, checked
from raft_actors.storage import lost_files
from raft_actors.storage.files import Files
from raft_actors.storage.lost_files import Loss
from raft_actors.storage.wal import FileStorage
from tests.support.campaigns import Finding, UnitResult
from tests.support.peer.running import LONG_S, Application, wait_for
from tests.support.storage.disks import GROUP, directory_id
from tests.support.storage.found import Found, expect
from tests.unit.peer.node import ATTACH, ONE, QUICK, Node, genesis, runtime_of, state_of

STEPS_PER_UNIT: Final = 150
CHANGES: Final = ("deleted", "truncated", "overwritten", "directory deleted")


class PausableFiles(Files):
    """Real files without syncs, whose changes wait while the campaign holds `mutex`."""

    def __init__(self) -> None:
        self.mutex = threading.RLock()
        for name in ("make_directory", "open", "write", "rename", "link", "unlink"):
            setattr(self, name, self._with_mutex(getattr(self, name)))

    def _with_mutex(self, call: Callable[..., Any]) -> Callable[..., Any]:
        def locked(*arguments: object) -> Any:
            with self.mutex:
                return call(*arguments)

        return locked

    def sync(self, descriptor: int) -> None:
        pass

    sync_data = sync


class Member(Node):
    """A peer with its server, on the directory `root/0`."""

    def __init__(self, root: Path, segment_bytes: int) -> None:
        super().__init__()
        self.root, self.path, self.files = root, root / "0", PausableFiles()
        self._segment_bytes = segment_bytes
        self.server = Application()
        self.peer = MaintainablePeer(PeerOptions(group=GROUP, member_id=ONE, config=QUICK), self)

    def open_storage(self, reading: object = None) -> FileStorage:
        options = {"segment_bytes_max": self._segment_bytes, "allow_unsafe_data_dir": True, "files": self.files}
        return FileStorage.open(str(self.path), group=GROUP, member_id=ONE, **options)

    def resume(self) -> list[bytes]:
        """Returns the commands that the directory holds."""
        wait_for(lambda: state_of(self.peer) != "starting")
        expect(state_of(self.peer) == "running", "a start fails", str(self.peer.describe()))
        runtime, applier = runtime_of(self.peer), self.server.applier
        if (snapshot := runtime.engine.state.snapshot) is not None:
            applier.restore(self._slices_of(snapshot.last))
        applier.attach(ATTACH.epoch)
        self.server.gives = runtime.slice_arrived
        attach = Attach(
            epoch=ATTACH.epoch,
            cluster_id=runtime.engine.genesis.cluster_id,
            applied_index=applier.applied_index,
            hash_points=applier.hash_points(),
            provenance=applier.provenance,
        )
        last_index = runtime.engine.state.log.last.index
        runtime.server_attaches(attach, self.server)
        wait_for(lambda: self.peer.get_state()[1] and applier.applied_index >= last_index)
        return list(self.server.journal.commands)

    def _slices_of(self, last: EntryId) -> Iterator[memoryview]:
        cluster_id, offset, ends = runtime_of(self.peer).engine.genesis.cluster_id, 0, False
        while not ends:
            request = SliceRequest(
                cluster_id=cluster_id,
                asker=directory_id(9),
                term=last.term,
                index=last.index,
                offset=offset,
                bytes_max=1 << 20,
                by_reference=True,
            )
            slice_, data = self.peer.read_snapshot(SLICE_REQUEST.encode(request))
            yield from checked(slice_, memoryview(data))
            offset, ends = slice_.end_offset, slice_.ends

    def write(self, command: bytes) -> None:
        """Returns once the command is acknowledged."""
        self.peer.start(command)
        wait_for(lambda: command in self.server.journal.commands or state_of(self.peer) != "running")
        expect(state_of(self.peer) == "running", "the member has stopped", str(self.peer.describe()["error"]))

    def wait_until_clean(self) -> None:
        """Waits until the status has been clean for two checks, which only the member's own schedule begins."""
        runtime = runtime_of(self.peer)
        snapshots, losses = runtime.engine.snapshots, []

        def files_checked(loss: Loss | None) -> None:
            manager.SnapshotManager.files_checked(snapshots, loss)
            losses.append(self.peer.status()["lost_files"])

        def is_clean() -> bool:
            expect(state_of(self.peer) == "running", "the member has stopped", str(self.peer.describe()["error"]))
            return losses[-2:] == [None, None]

        runtime.query(lambda _: True, int(LONG_S * 1000))  # earlier results leave the inbox
        with patch.object(snapshots, "files_checked", files_checked):
            wait_for(is_clean)

    def kill(self) -> None:
        with suppress(PeerFailed):
            self.peer.kill(LONG_S)


def change_a_file(member: Member, rng: random.Random) -> str:
    """Returns what was done to which kind of file."""
    (change,) = rng.choices(CHANGES, (4, 4, 4, 1))
    with member.files.mutex:
        files = sorted(member.path.glob("*"))
        if change == "directory deleted" or len(files) < 2:
            shutil.rmtree(member.root, ignore_errors=True)
            return "directory deleted"
        suffix = rng.choice(sorted({each.suffix for each in files}))
        file = rng.choice([each for each in files if each.suffix == suffix])
        if change == "deleted":
            file.unlink()
        elif change == "truncated":
            os.truncate(file, rng.randrange(file.stat().st_size or 1))
        else:
            rng.choice([each for each in files if each != file]).replace(file)
    return f"{suffix or 'small file'} {change}"


def play(seed: int, scratch: Path, counters: Counter[str], steps: int) -> None:
    rng = random.Random(seed)
    segment_bytes = rng.choice((1, 400, 2000))
    member, acknowledged = Member(scratch / "first", segment_bytes), []
    try:
        wait_for(lambda: state_of(member.peer) == "uninitialised")
        own_id = member.peer.describe()["directory_id"]
        member.peer.bootstrap(encode_genesis(genesis(1, directory_ids=lambda _: own_id)))
        member.resume()
        for step in range(steps):
            (action,) = rng.choices(("write", "snapshot", "change", "crash"), (8, 1, 4, 2))
            if action == "write":
                acknowledged.append(b"%d " % step * rng.randint(1, 30))
                member.write(acknowledged[-1])
            elif action == "snapshot":
                with suppress(OperationError):  # its directory may be gone
                    member.peer.save_snapshot(LONG_S)
            elif action == "change":
                counters[change_a_file(member, rng)] += 1
            else:
                member.wait_until_clean()
                with member.files.mutex:
                    image = shutil.copytree(member.root, scratch / str(step))
                member.kill()
                member = Member(image, segment_bytes)
                expect(member.resume() == acknowledged, "acknowledged write lost", f"at step {step}")
                counters["starts"] += 1
    finally:
        member.kill()


def run_unit(unit: int, steps: int = STEPS_PER_UNIT) -> UnitResult:
    counters: Counter[str] = Counter()
    with ExitStack() as stack:
        stack.enter_context(patch.object(file_check, "CHECK_S", 0.01))
        stack.enter_context(patch.object(lost_files, "REWRITE_DELAY_S", 0.002))
        stack.enter_context(patch.object(manager, "RETRY_MS", (1, 10)))
        logging.disable(logging.WARNING)
        stack.callback(logging.disable, logging.NOTSET)
        try:
            play(unit, Path(stack.enter_context(tempfile.TemporaryDirectory())), counters, steps)
        except Found as found:
            return UnitResult(done=steps, counters=counters, findings=(Finding(rule=found.rule, text=found.text),))
    return UnitResult(done=steps, counters=counters)
