"""An actor that injects process, disk and memory faults on its own machine. The faults are real, not simulated.

The fault injector (process_faults.py) creates one agent per Ray node, and tells it which pids to act on. A *lasting*
fault has a duration, and a *subject*, a text that says what the fault affects:

    "run PID"       the process is paused or slowed
    "disk PID"      the process cannot write files
    "store PID"     the node's object store is full
    "lock MEMBER"   the agent holds the lock of the member's data directory, to keep the member down (no duration)

The agent kills only Ray workers and the raylet that started it, each by pid and only after checking what the process
is. A lasting fault is undone when it expires or on `end_all`. A pause or a disk failure expires on time even if the
agent itself has died, because a detached shell process, the *guard*, undoes the fault too.

The duration counts from the moment when the fault is in force. Otherwise a short fault could end on a busy machine
before it had begun.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import re
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random
from time import monotonic_ns as now_ns
from typing import Any, Final

import psutil
import ray
from ray.exceptions import RayError

from raft_actors.common.clock import TimeLimit
from raft_actors.common.system import file_size_limits, file_size_limits_command, set_file_size_limits, sync
from raft_actors.core.types import MemberId
from raft_actors.errors import DirectoryLocked, FaultFailed, TargetGone
from raft_actors.network.actors import ask
from raft_actors.network.names import peer_name, shell_command
from raft_actors.storage.custom import empty_folder, locked_folder
from raft_actors.storage.directory import LOCK, SEGMENT_SUFFIX, SNAPSHOT_SUFFIX, open_data_directory
from raft_actors.storage.files import DIRECTORY_MODE, Files
from raft_actors.storage.inspection import member_path

Undo = Callable[[], None]

GONE_S: Final = 10.0
"""Seconds that a process may take to exit after SIGKILL, or to stop after SIGSTOP."""
POLL_S: Final = 0.005
LOCK_TIMES: Final = 20
LOCK_PAUSE_S: Final = 0.05
"""Attempts, and the pause between them, to kill a process that restarted before the agent locked its directory."""
HOLDER_S: Final = 1.0
"""Seconds that such a process may take to report its pid."""
GONE: Final = "gone"
CHUNK_BYTES: Final = 4 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class _Pause:
    """The `Undo` of a pause."""

    process: psutil.Process
    guard: psutil.Process

    def __call__(self) -> None:
        _resume(self.process, self.guard)


class ActiveFaults:
    """Lasting faults by subject, at most one per subject. Each is undone exactly once. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._undo: dict[str, tuple[Undo, threading.Timer | None]] = {}
        """By subject: the callback that ends the active fault, and the timer that makes it expire."""
        self._expired_ns: dict[str, int] = {}
        """When each fault expired (ns), kept until `end` reports it."""

    def begin(self, subject: str, do: Callable[[], Undo], for_s: float | None) -> None:
        """Starts a fault that lasts `for_s` seconds. `do` injects it and returns the undo callback, which runs once. An
        earlier fault with the same subject is undone first, so that `do` sees the healthy state."""
        with self._lock:
            self.end(subject)
            self._keep(subject, do(), for_s)

    def pause(self, subject: str, process: psutil.Process, for_s: float) -> None:
        """Like `begin`, but takes an earlier pause over instead of undoing it, so that the process stays stopped."""
        with self._lock:
            earlier, timer = self._undo.get(subject, (None, None))
            if isinstance(earlier, _Pause) and timer is not None:
                self._keep(subject, _stop(process, for_s, earlier.guard), for_s)
                timer.cancel()
            else:
                self.begin(subject, partial(_stop, process, for_s), for_s)

    def _keep(self, subject: str, undo: Undo, for_s: float | None) -> None:
        timer = None
        if for_s is not None:
            timer = threading.Timer(for_s, lambda: self._expire(subject, undo))
            timer.daemon = True
            timer.start()
        self._undo[subject] = undo, timer

    def end(self, subject: str) -> int | None:
        """Ends the fault, and returns how many nanoseconds ago the fault ended.

        The result is 0 if this call ended the fault, and more if the fault had expired. It is None if there was no such
        fault, or if an earlier call has reported its end.
        """
        with self._lock:
            expired_ns = self._expired_ns.pop(subject, None)
            if subject not in self._undo:
                return None if expired_ns is None else now_ns() - expired_ns
            undo, timer = self._undo.pop(subject)
            if timer is not None:
                timer.cancel()
            undo()
            return 0

    def lasts(self, subject: str) -> bool:
        return subject in self._undo

    def end_all(self) -> None:
        for subject in list(self._undo):
            self.end(subject)

    def _expire(self, subject: str, undo: Undo) -> None:
        """Expires the fault, unless a newer fault with the same subject has replaced it."""
        with self._lock:
            if self._undo.get(subject, (None, None))[0] is undo:
                self.end(subject)
                self._expired_ns[subject] = now_ns()


class NodeAgent:
    """Injects faults on one machine. Thread-safe. A lasting fault belongs to one process, identified by its pid."""

    def __init__(self, group: str, data_dir: str | None, has_persister: bool = False) -> None:
        self._group = group
        self._data_dir = data_dir
        self._has_persister = has_persister
        self._active = ActiveFaults()

    # -- processes ----------------------------------------------------------------------------------------------------

    def ping(self) -> None:
        """Returns once the agent has started."""

    def kill(self, *pids: int) -> bool:
        """Sends SIGKILL to all these processes at once. Returns whether all are gone."""
        return self._kill_processes([_worker(pid) for pid in pids])

    def is_gone(self, pid: int) -> bool:
        process = _worker_if_there(pid)
        return process is None or _state(process) == GONE

    def kill_rest(self, *pids: int) -> bool:
        """Kill those of these processes that are still there."""
        return self._kill_processes([process for pid in pids if (process := _worker_if_there(pid)) is not None])

    def _kill_processes(self, processes: Sequence[psutil.Process]) -> bool:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        for process in processes:
            for what in ("run", "disk"):
                self._active.end(f"{what} {process.pid}")
        return all(_becomes(process, GONE) for process in processes)

    def kill_and_lock(self, member: int, *pids: int) -> bool:
        """Kills the processes and locks the member's directory, so that a restarted process waits until `unlock`."""
        gone = self.kill(*pids)
        if not self.is_locked(member):
            self._take_lock(member)
        return gone

    def is_locked(self, member: int) -> bool:
        return self._active.lasts(f"lock {member}")

    def unlock(self, member: int) -> bool:
        """Lets the member run again. Returns whether it was kept down."""
        return self._active.end(f"lock {member}") is not None

    def stop(self, for_s: float, *pids: int) -> int:
        """Sends SIGSTOP, for at most `for_s` seconds. Returns the nanoseconds since the first process stopped."""
        return self._begin_run_fault(partial(self._active.pause, for_s=for_s), pids)

    def slow(self, for_s: float, stop_ms: float, run_ms: float, *pids: int) -> int:
        """Keeps stopping and resuming the processes, like a busy machine. Returns like `stop`, once each stops."""

        def begin(subject: str, process: psutil.Process) -> None:
            self._active.begin(subject, partial(_slow, process, for_s, stop_ms / 1000, run_ms / 1000), for_s)

        return self._begin_run_fault(begin, pids)

    def _begin_run_fault(self, begin: Callable[[str, psutil.Process], None], pids: Sequence[int]) -> int:
        processes, begun_ns = [_worker(pid) for pid in pids], list[int]()
        for process in processes:
            begin(f"run {process.pid}", process)
            begun_ns.append(now_ns())
        return max(1, now_ns() - begun_ns[0])  # the injector takes 0 for a failure

    def end(self, what: str, *pids: int) -> int | None:
        """Ends these processes' faults of one subject: "run" (stopped or slow), "disk" or "store". Returns the result
        of `ActiveFaults.end` for the fault that ended last."""
        ended = [self._active.end(f"{what} {pid}") for pid in pids]
        return min((ago_ns for ago_ns in ended if ago_ns is not None), default=None)

    # -- disks --------------------------------------------------------------------------------------------------------

    def fail_disk(self, for_s: float, pid: int) -> bool:
        """Reject every write of this process to a file: its limit for the size of files becomes zero (EFBIG)."""
        process = _worker(pid)
        self._active.begin(f"disk {pid}", partial(_reject_writes, process, for_s), for_s)
        return True

    def wipe(self, member: int, *pids: int) -> bool:
        """Kills the member and empties its directory, so that its next process finds an empty disk.

        What is locked stays: the file storage's lock file, or a persister's folder. A member that was kept down stays
        down. If a persister has no files, no process is killed.
        """
        if self._has_persister and not _names(self._path(member)):
            raise FaultFailed(
                f"the storage of member {member} has no files in {self._path(member)}, so nothing was wiped: call "
                f"kill({member}, stay_down=True), delete the storage's data yourself, and call restart({member})"
            )
        with self._locked(member, pids) as path:
            if self._has_persister:
                empty_folder(path)
            else:
                for name in set(os.listdir(path)) - {LOCK}:
                    os.unlink(os.path.join(path, name))
        return True

    def damage(self, member: int, what: str, seed: int, *pids: int) -> str:
        """Kills the member and flips a bit in the first half of a "log" segment or of its newest "snapshot". Returns
        the file's name and the offset.

        A member that was kept down stays down. If there is no such file, no process is killed.
        """
        _files(self._path(member), what)  # raises if there is no such file
        with self._locked(member, pids) as path:
            return _flip(path, what, Random(seed))

    # -- memory and the machine ---------------------------------------------------------------------------------------

    def fill_object_store(self, for_s: float, capacity_bytes: int, pid: int) -> bool:
        """Fills this node's object store, as a fault of process `pid`. Returns whether the agent holds any objects.
        Puts by other processes wait and then spill to the file system.

        The agent also maps each object, because Ray neither evicts nor spills a mapped object.
        """
        pinned: list[Any] = []
        fault_ended = threading.Event()

        def undo() -> None:
            fault_ended.set()
            pinned.clear()

        self._active.begin(f"store {pid}", lambda: undo, for_s)
        for _ in range(0, capacity_bytes, CHUNK_BYTES):
            try:
                reference = ray.put(pickle.PickleBuffer(bytes(CHUNK_BYTES)))
                pinned.append((reference, ray.get(reference, timeout=GONE_S)))
            except RayError:
                break  # the object store has no free space
            if fault_ended.is_set():
                pinned.clear()  # release the objects put after the fault ended
                break
        return bool(pinned)

    def kill_raylet(self, *pids: int) -> bool:
        """Sends SIGKILL to the raylet that started these processes and the agent. Returns whether the raylet is gone.
        The node's actors live on for a moment, as when a machine loses its network."""
        raylet = _worker(pids[0]).parent()
        if raylet is None or "raylet" not in raylet.name():
            raise FaultFailed(
                f"process {pids[0]} was not started by a raylet, but by {raylet}, so its node was not killed: use "
                "kill() for its processes instead"
            )
        raylet.kill()
        return _becomes(raylet, GONE)

    def end_all(self) -> None:
        self._active.end_all()

    # -- inside -------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _locked(self, member: int, pids: tuple[int, ...]) -> Iterator[str]:
        """Kills the member and yields the path of its directory, locked against other processes."""
        was_down = self.is_locked(member)
        self.kill_and_lock(member, *pids)
        try:
            yield self._path(member)
        finally:
            if not was_down:
                self.unlock(member)

    def _path(self, member: int) -> str:
        return member_path(self._data_dir, self._group, MemberId(member))

    def _take_lock(self, member: int) -> None:
        """Takes the lock of the member's directory. If Ray has restarted the member and the new process got the lock
        first, kills that process too and tries again. Raises `FaultFailed`."""
        for _ in range(LOCK_TIMES):
            try:
                self._active.begin(f"lock {member}", partial(self._lock, member), None)
            except DirectoryLocked as rejection:
                with contextlib.suppress(FaultFailed):
                    if (pid := self._holder(member, rejection)) is not None:
                        self.kill(pid)
                time.sleep(LOCK_PAUSE_S)
            else:
                return
        raise FaultFailed(
            f"member {member} was killed {LOCK_TIMES} times and restarted each time before its directory could be "
            "locked, so it is not kept down: try again"
        )

    def _holder(self, member: int, rejection: DirectoryLocked) -> int | None:
        """Returns the pid of the restarted peer that holds the lock; None if it is not known yet."""
        if self._has_persister:  # the lock of a folder names no process
            described = ask(peer_name(self._group, MemberId(member)), "describe", timeout_s=HOLDER_S)
            return None if described is None else int(described["pid"])
        holder = re.match(r"process (\d+)", rejection.details.get("holder") or "")  # written after locking
        return None if holder is None else int(holder[1])

    def _lock(self, member: int) -> Undo:
        if self._has_persister:
            return _lock_persister(self._path(member))
        return open_data_directory(
            self._path(member),
            group=self._group,
            member_id=MemberId(member),
            allow_unsafe_data_dir=True,
            files=Files(),
        ).close


def _lock_persister(path: str) -> Undo:
    """A persister that has no folder gets one while it is locked. If the folder stayed, it would get a label, and a
    persister in memory would be rejected after its next crash."""
    is_new = not os.path.isdir(path)
    os.makedirs(path, mode=DIRECTORY_MODE, exist_ok=True)
    undo = contextlib.ExitStack()
    undo.enter_context(locked_folder(path))
    if is_new:
        undo.callback(shutil.rmtree, path, ignore_errors=True)
    return undo.close


def _stop(process: psutil.Process, for_s: float, earlier_guard: psutil.Process | None = None) -> Undo:
    with _guard(for_s, f"kill -CONT {process.pid}") as guard:
        _dismiss(earlier_guard)
        _suspend(process)
    return _Pause(process, guard)


def _slow(process: psutil.Process, for_s: float, stop_s: float, run_s: float) -> Undo:
    with _guard(for_s + stop_s, f"kill -CONT {process.pid}") as guard:
        _suspend(process)
    fault_ended = threading.Event()

    def run() -> None:
        fault_ended.wait(stop_s)
        _resume(process)
        fault_ended.wait(run_s)
        period_s = stop_s + run_s
        # Wait for the next multiple of the period, so that all slowed processes of a machine stop together.
        while not fault_ended.wait(period_s - time.monotonic() % period_s):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.suspend()
            fault_ended.wait(stop_s)
            _resume(process)

    thread = threading.Thread(target=run, name=f"slow {process.pid}", daemon=True)
    thread.start()

    def undo() -> None:
        fault_ended.set()
        thread.join(GONE_S)
        _resume(process, guard)

    return undo


def _reject_writes(process: psutil.Process, for_s: float) -> Undo:
    try:
        soft, hard = file_size_limits(process)
        before = soft or hard, hard  # a soft limit of 0 was left by an agent that died
        with _guard(for_s, file_size_limits_command(process.pid, before)) as guard:
            set_file_size_limits(process, (0, hard))
    except psutil.NoSuchProcess:
        raise _gone(process.pid) from None
    except OSError as rejection:
        raise FaultFailed(
            f"this system cannot make the writes of process {process.pid} fail ({rejection.strerror}), so the fault "
            "was not injected: run this test on Linux"
        ) from rejection

    def undo() -> None:
        with contextlib.suppress(psutil.NoSuchProcess):
            set_file_size_limits(process, before)
        _dismiss(guard)

    return undo


def _suspend(process: psutil.Process) -> None:
    """Sends SIGSTOP, and waits until the process has stopped. Raises `TargetGone`, `FaultFailed`."""
    with contextlib.suppress(psutil.NoSuchProcess):
        process.suspend()
    if not _becomes(process, psutil.STATUS_STOPPED, GONE):
        _resume(process)
        raise FaultFailed(
            f"process {process.pid} did not stop within {GONE_S:.0f} s, so the fault was not injected: check the "
            f"target with {shell_command(None, 'status')}, and try again"
        )
    if _state(process) == GONE:
        raise _gone(process.pid)


def _resume(process: psutil.Process, guard: psutil.Process | None = None) -> None:
    """Sends SIGCONT if the process still exists, and ends its guard."""
    with contextlib.suppress(psutil.NoSuchProcess):
        process.resume()
    _dismiss(guard)


def _dismiss(guard: psutil.Process | None) -> None:
    if guard is not None and guard.is_running():
        with contextlib.suppress(ProcessLookupError):
            os.killpg(os.getpgid(guard.pid), signal.SIGTERM)  # its `sleep` too


@contextlib.contextmanager
def _guard(for_s: float, undo: str) -> Iterator[psutil.Process]:
    """Starts a process that runs `undo` if the agent dies, `for_s` after the block that injects the fault.

    The process waits until a pipe closes, which the agent's death does too. Detached: Ray kills a worker's children.
    """
    script = f"exec 3<&0; (read _ <&3; sleep {for_s:.3f}; {undo}) >/dev/null 2>&1 & echo $!"
    read_end, write_end = os.pipe()
    with open(read_end, "rb") as pipe, open(write_end, "wb"):
        output = subprocess.run(
            ["/bin/sh", "-c", script], start_new_session=True, stdin=pipe, stdout=subprocess.PIPE, check=True
        )
        guard = psutil.Process(int(output.stdout))
        try:
            yield guard
        except BaseException:
            _dismiss(guard)
            raise


def _worker(pid: int) -> psutil.Process:
    """A process of a Ray worker. Raises `TargetGone`, `FaultFailed`."""
    process = _worker_if_there(pid)
    if process is None or not _command(process):
        raise _gone(pid)
    return process


def _gone(pid: int) -> TargetGone:
    return TargetGone(
        f"process {pid} is gone already, so the fault was not injected: try again after Ray has restarted it"
    )


def _worker_if_there(pid: int) -> psutil.Process | None:
    """Returns the process of a Ray worker, even if it is exiting; None if it is gone."""
    try:
        process = psutil.Process(pid)
    except psutil.NoSuchProcess:
        return None
    output = _command(process)
    if output and not output.startswith("ray::"):
        raise FaultFailed(
            f"process {pid} is {output[:80]!r}, not a Ray actor, so the fault was not injected: the target has "
            "probably restarted, so try again"
        )
    return process


def _command(process: psutil.Process) -> str:
    """Returns the command line, which is empty once an exiting process has released its memory."""
    try:
        return " ".join(process.cmdline())
    except psutil.NoSuchProcess:
        return ""


def _becomes(process: psutil.Process, *states: str) -> bool:
    """Whether the process reaches one of these states within `GONE_S`."""
    limit = TimeLimit(GONE_S)
    while (seen := _state(process)) not in states and not limit.has_passed:
        time.sleep(POLL_S)
    return seen in states


def _state(process: psutil.Process) -> str:
    """Returns the `psutil` status. A zombie counts as `GONE` once its other threads, which keep its file locks
    alive, have exited."""
    try:
        state = str(process.status())
        return GONE if state == psutil.STATUS_ZOMBIE and process.num_threads() <= 1 else state
    except psutil.NoSuchProcess:
        return GONE


def _names(path: str) -> list[str]:
    return os.listdir(path) if os.path.isdir(path) else []


def _files(path: str, what: str) -> list[str]:
    """Returns the sorted names of the files that can be damaged. Raises `FaultFailed` if there are none."""
    suffix = {"log": SEGMENT_SUFFIX, "snapshot": SNAPSHOT_SUFFIX}[what]
    names = sorted(name for name in _names(path) if name.endswith(suffix))
    names = [name for name in names if os.path.getsize(os.path.join(path, name)) > 0]
    if not names:
        raise FaultFailed(
            f"{path} has no file that ends in {suffix}, so nothing was damaged: write to the store or wait for a "
            "snapshot, then try again. With a storage of your own, keep the member down and damage its files yourself"
        )
    return names


def _flip(path: str, what: str, rng: Random) -> str:
    names = _files(path, what)
    name = names[-1] if what == "snapshot" else rng.choice(names)  # startup reads only the newest good snapshot
    with open(os.path.join(path, name), "r+b") as file:
        size_bytes = os.fstat(file.fileno()).st_size
        offset = rng.randrange(max(1, size_bytes // 2))
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ (1 << rng.randrange(8))]))
        file.flush()
        sync(file.fileno())
    return f"{name} at byte {offset}"


RayNodeAgent: Any = ray.remote(max_concurrency=8, num_cpus=0, max_restarts=0)(NodeAgent)
