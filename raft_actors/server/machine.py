"""The interface of a user's state machine: its four methods, and how it is created.

A state machine does not handle client sessions, epochs or waiting callers. The applier (applier.py) does that for every
state machine.

Every member applies the same commands in the same order, and must reach the same state. So `apply` must depend only on
the state and the command. It must not read a clock, draw random numbers, iterate over a set, or use a setting that can
differ between processes.

`apply` should validate a command before it changes the state, and report an invalid command by returning bytes, like
any other result. If `apply` raises an exception, the member stops, because the state may be partly changed.

A state machine may also define any of these:

- `version`: a class attribute, a whole number that is 1 by default. Raise it when `apply` changes. The log records
  which version accepted each command, and another version refuses to apply that command. Raise it too when
  the state gets a new field: a lower version refuses this version's snapshots.
- `replays`: a class attribute, the other versions whose commands have the same effect in this class, such as `(1,)`.
  The class also restores their snapshots, and so discards whatever its `restore` ignores.
- `apply_batch(commands)`: a faster way to apply several commands of the current log entry, which is the entry last
  passed to `begin_entry`. The results must equal those of calling `apply` on each command in order.
- `begin_entry(index, stamp_ms)`: called before the commands of each log entry, and for entries without commands too.
  `stamp_ms` is log time in milliseconds: it never decreases, is the same on all members, and is not wall-clock time.
- `next_due_ms`: a property. It is the log time at which the state machine next needs a log entry of any kind, for
  example to expire a lease, or None if nothing is due.
- `size_bytes`: a property that estimates the memory that the state takes. When the estimate has shrunk substantially,
  the process returns the freed memory to the system, and a member whose disk is nearly full takes a snapshot. The
  property is read after every apply call, so it must be cheap. Status and metrics show its value.
- `size_bytes_max`: the state machine's own limit on `size_bytes`. Status and metrics show this value too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Protocol, TypeAlias

from raft_actors.errors import ConfigError


class StateMachine(Protocol):
    """A replicated state machine (Raft §2): the methods that a class needs to run on a group.

    Only one thread at a time calls these methods, so they need no locks.

    When `apply` or the state's fields change, raise the class attribute `version`, a whole number that is 1 by default.
    A class refuses the logged commands of other versions, and the snapshots of higher versions, except those in its
    attribute `replays`, such as `(1,)`.

    **A new class after a crash.** Without a shutdown, the next start replays the commands since the last snapshot, and
    logs a warning. A member stops rather than apply a command that another version accepted, and `start` raises
    `StartFailed` if the remaining members are not a majority. Run `raft-kv --name tally shutdown --no-flush`, and
    choose:

    - If the old commands have the same effect in the new class: give the new class `replays = (1,)`, the versions whose
      commands it may apply.
    - If the old commands would have another effect: start and shut down the group with the old class first. If that
      fails because the new class has already written a snapshot, give the new class `replays`, and accept the other
      effect.

    Commands logged by raft-actors 2.1 or earlier, and snapshots of 2.2 or earlier, record no version and are never
    rejected. So upgrade raft-actors and your class in separate steps.

    **Rolling back.** An older `restore` would drop newer fields, so a lower version rejects a higher version's
    snapshot. `start` raises `StartFailed`, and the data is intact: run `raft-kv --name tally shutdown --no-flush`, and
    start the newer class. To go from version 2 back to 1 on purpose:

    1. Save a backup. **Step 3 permanently discards whatever the older `restore` ignores.**
    2. Shut the group down, so that version 1 replays nothing.
    3. Give the older class `replays = (2,)`, start the group with it, and shut it down.
    4. Remove `replays`.

    **The members disagree.** The members compare the results of `apply`, but not their states, and find a difference
    within 10 s. So a random number that `apply` only stores goes unnoticed until it reaches a result. After a
    difference, `group.status()` and `raft-kv doctor` say "not deterministic". The leader answers before the comparison,
    so a caller may already hold a wrong result.

    If a majority agrees, the other members are stopped, and the group continues. A `snapshot` or `restore` that loses
    data also causes this, and the stopped member may then be the only right one, so test those methods first.

    If `snapshot` loses data, do not shut down yet, and see "A snapshot is wrong" below. If only `restore` does, and
    queries show a wrong state, shut down and recover from the stopped member with the fixed class, which loses the
    commands since that member stopped. Otherwise:

    1. Call `group.shutdown()`. It raises `PeerFailed` to report the stopped member, but the group is down.
    2. Start the group with the fixed class.
    3. Call `group.membership.replace(member_id)` for the stopped member.

    If no majority agrees, new calls raise `Overloaded`. If a member is down, start it to break the tie. Otherwise
    recover from one member with the fixed class, which must keep the old `version` or list it in `replays`. The
    commands after that member's newest snapshot are replayed, and may get other results.

    **`apply` raises or hangs.** Callers get `Timeout` or `NoQuorum`, whose message names your line, as in `ValueError
    in apply (counter.py:12)`. The exception's text may hold your data, so it goes only to the member's log.

    A method that hangs is never interrupted. After 2 s, the callers' errors, `status` and `doctor` show its current
    line, as does the log after 5 s. Native code that holds the GIL hides the line.

    1. Fix the class. The command stays in the log, so `apply` must return a result for it. Keep the `version`, or list
    the old one in `replays`.
    2. Call `group.shutdown(flush=False)`, because stopped members cannot upload. After a hang, also pass a short
    `flush_timeout_s`.
    3. Start the group with the fixed class. The members that the exception had stopped apply the command again. One
    whose results differed from the majority's stays stopped.

    If it is `snapshot` that hangs, a shutdown waits ten minutes, or `flush_timeout_s`. The next start replays the
    commands, so fix `snapshot` without changing `apply`.

    **A snapshot is wrong.** A member keeps the commands between its two newest snapshots, with three exceptions
    (core/snapshotting.py), such as a nearly full disk. **If a start shows a wrong state, do not shut down yet, because
    that discards those commands.** These steps return to the older snapshot, and replay the commands. That helps only
    if the older snapshot is right, which the library cannot tell, so keep your copies, and check the state afterwards.

    1. Stop your callers, because later commands will be lost.
    2. Copy every member's data directory, such as `~/.raft_actors/tally/0`.
    3. Shut the group down.
    4. Replace every directory with its copy, to undo the shutdown. Leave none out, because mixing old and new
    directories is unsafe.
    5. In each, remove the `snap-INDEX-SERIAL.snap` files with the highest `INDEX`.
    6. Fix `snapshot` and `restore` in the version that accepted the commands, and start the group with it.

    Example:
        class Tally:
            total = 0

            def apply(self, index, command):
                self.total += int(command)
                return b"%d" % self.total

            def query(self, request):
                return b"%d" % self.total

            def snapshot(self):
                return iter([b"%d" % self.total])

            def restore(self, chunks):
                self.total = int(b"".join(bytes(chunk) for chunk in chunks))

        group = raft_actors.start("tally", Tally)
    """

    def apply(self, index: int, command: bytes) -> bytes:
        """Applies one committed command. Every member must compute the same state and result.

        Args:
            index: Index of the log entry. An entry can hold several commands, which then have the same index.
            command: The bytes that a client submitted.

        Returns:
            The result for that client.
        """

    def query(self, request: bytes) -> bytes:
        """Answers a read-only request. It must not change the state. An exception fails only this query.

        Args:
            request: The bytes that a client sent.

        Returns:
            The answer for that client.
        """

    def snapshot(self) -> Iterator[bytes]:
        """Yields the whole state as byte strings (fragments) of any size.

        The snapshot must show the state as it is when the first fragment is requested, which happens right after this
        call. `apply` may run between two fragments, and its changes must not appear in later fragments. The member
        serves no caller while a fragment is being produced, so produce each fragment quickly.

        If the leader blocks in a `snapshot` that the archive is waiting for, it does not step down, so the whole group
        waits for up to ten minutes.
        """

    def restore(self, chunks: Iterator[memoryview]) -> None:
        """Replaces the state with the output of `snapshot`.

        By default, `start` gives up after a minute without progress, and each chunk that `restore` reads counts as
        progress. If `restore` computes for over a minute after the last chunk, pass a longer `start_timeout_s` to
        `raft_actors.start`.

        Args:
            chunks: The same bytes that `snapshot` yielded, but possibly split at different positions. Read them all:
                the restore fails if the iterator raises, or if unread chunks leave the state smaller.
        """


class BatchMachine:
    """Wraps a state machine for the applier, with defaults for `begin_entry` and `apply_batch`."""

    def __init__(self, machine: StateMachine) -> None:
        self._apply = machine.apply
        self._begin_entry = getattr(machine, "begin_entry", None)
        self._apply_batch = getattr(machine, "apply_batch", None)
        self._index = 0

    def begin_entry(self, index: int, stamp_ms: int) -> None:
        """Announces that the entry at `index` is applied next. `stamp_ms` is its log time, in milliseconds."""
        self._index = index
        if self._begin_entry is not None:
            self._begin_entry(index, stamp_ms)

    def apply_batch(self, commands: Sequence[bytes]) -> list[bytes]:
        """Applies the commands in order, and returns one result for each command."""
        if self._apply_batch is not None:
            results: list[bytes] = self._apply_batch(commands)
            return results
        return [self._apply(self._index, command) for command in commands]


@contextmanager
def contained() -> Iterator[None]:
    """Converts `SystemExit` and `KeyboardInterrupt` from a state machine's code into `RuntimeError`.

    Otherwise a `sys.exit()` would stop this process. Clients would then retry on the other members, and stop their
    processes too.
    """
    try:
        yield
    except (SystemExit, KeyboardInterrupt) as ending:
        raise RuntimeError(
            f"the state machine raised {type(ending).__name__}, which would stop the member's process: "
            "do not call sys.exit() or raise KeyboardInterrupt in a state machine"
        ) from ending


MachineSource: TypeAlias = type[StateMachine] | Callable[[bytes], StateMachine]
"""A class, called without arguments; or a factory, called with the machine's settings from the genesis record."""


def create_machine(source: MachineSource, settings: bytes) -> StateMachine:
    """Creates a state machine from a class or a factory.

    `settings` come from the genesis record (`Genesis.settings`), which is replicated, so all members create equal state
    machines. A factory must raise an exception if it does not know the version of the settings.

    Raises `ConfigError` if the state machine lacks one of the four required methods.
    """
    with contained():
        machine: StateMachine = source() if isinstance(source, type) else source(settings)
    missing = [name for name in ("apply", "query", "snapshot", "restore") if not callable(getattr(machine, name, None))]
    if missing:
        raise ConfigError(f"{type(machine).__name__} is not a state machine: give it the methods {', '.join(missing)}")
    return machine


@dataclass(frozen=True, slots=True, kw_only=True)
class Succession:
    """What a new generation of a group needs to know about the earlier generations. A restore, for example, begins a
    new generation. `ApplicationActor.first_commands` gets this."""

    floor_us: int
    """The number above which the new generation's versions begin, in microseconds since 1970. It is at least the
    current time, and far above the floor of every earlier generation."""
    generations: int
    """How many generations have begun since the generation that wrote the restored state, including the new one."""
    has_survivors: bool
    """Whether clients of an earlier generation may still be running."""
    is_newest_state: bool = False
    """Whether the group continues from its own newest state, rather than from one that a person has chosen."""
