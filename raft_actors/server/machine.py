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
        """

    def restore(self, chunks: Iterator[memoryview]) -> None:
        """Replaces the state with the output of `snapshot`.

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
