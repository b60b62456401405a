"""The snapshot tests of MIT's Raft lab 3D and of Ruaft. Each function is one test, which drives a `Lab` (lab.py).

The labs take a snapshot every ten entries. These tests request one after at most four.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tests.support.catalogue.lab import COMMIT_S, Lab
from tests.support.catalogue.row import Row, rows

LOG_BYTES: Final = 2_000
"""No log is larger once a snapshot was taken: the labs' limit."""
BETWEEN: Final = 4
"""Commands from one snapshot to the next. A log begins at the one before the newest, and four commands that are written
one by one, with the marks of an idle log and two elections in between, take 1,600 bytes; seven would take 2,600."""


def snapshot_basic(lab: Lab) -> None:
    """Thirty times some commands and a snapshot: logs stay small."""
    for _ in range(lab.rounds(30)):
        _commit_and_snapshot(lab, by=3)
        _await_small_logs(lab)


def snapshot_install(lab: Lab) -> None:
    """A member is cut off while the others compact their logs, and catches up from a snapshot. Thirty rounds."""
    _continue_without(lab, lab.disconnect, lab.connect)


def snapshot_install_unreliable(lab: Lab) -> None:
    """The same, on a network that loses and delays."""
    snapshot_install(lab)


def snapshot_install_crash(lab: Lab) -> None:
    """The same, with the victim killed and started again."""
    _continue_without(lab, lab.crash, lab.restart)


def snapshot_install_uncrash(lab: Lab) -> None:
    """The same, on a network that loses and delays."""
    snapshot_install_crash(lab)


def snapshot_all_crash(lab: Lab) -> None:
    """Five times everybody is killed and started again: the log continues behind where it was."""
    for _ in range(5):
        lab.agree(lab.next_commands(lab.draw(5, 14)), by=3)
        lab.save_snapshots()
        index = lab.one(by=3)
        _restart_all(lab)
        assert lab.one(by=3) > index, "the log began anew"


def snapshot_init(lab: Lab) -> None:
    """A snapshot, everybody killed, one command, everybody killed: the snapshot is in use each time."""
    _commit_and_snapshot(lab, by=3)
    for _ in range(2):
        _restart_all(lab)
        assert all(lab.snapshot_index(member) for member in lab.members), "it began without its snapshot"
        lab.one(by=3)


def no_ping_pong(lab: Lab) -> None:
    """A follower has taken a snapshot of all that it has, and lacks what was committed since; the leader has taken
    none. It is sent what it lacks, and then nothing but heartbeats."""
    lab.agree(lab.next_commands(5), by=3)
    leader = lab.check_one_leader()
    behind, other = lab.others(leader)
    lab.disconnect(leader, other)
    lab.save_snapshots()  # of who is connected
    lab.disconnect(behind)
    lab.connect(leader, other)
    lab.agree(lab.next_commands(5), by=2)
    fetched = lab.fetch_count()
    lab.heal()
    before = lab.rpc_count()
    lab.sleep(1.0)
    calls = lab.rpc_count() - before
    assert calls < lab.rpc_limits[2], f"{calls} calls in a second without commands"
    assert lab.fetch_count() == fetched, "it needed no snapshot"


def restart_behind_an_installed_snapshot(lab: Lab) -> None:
    """A leader that was cut off has entries that nobody else has; a snapshot takes their place. They are gone, and are
    not there again when it is started again."""
    _commit_and_snapshot(lab, by=3)
    old = lab.check_one_leader()
    lab.disconnect(old)
    lost = lab.next_commands(5)
    assert None not in lab.start_all(old, lost), "it had given up already"
    for _ in range(3):
        _commit_and_snapshot(lab, by=2)
    # No snapshot can cover the old leader's five commands. If each was written alone, its log has 2,800 bytes.
    _await_small_logs(lab, without=old)
    fetched = lab.fetch_count()
    lab.heal()
    assert lab.fetch_count() > fetched, "it was sent entries"
    lab.crash(old)
    lab.restart(old)
    lab.heal()
    found = {command for member in lab.members for command in lab.checked_commands(member).values()}
    assert not found.intersection(lost), "what nobody had agreed on was executed"


def _restart_all(lab: Lab) -> None:
    lab.crash(*lab.members)
    lab.restart(*lab.members)


def _commit_and_snapshot(lab: Lab, *, by: int) -> None:
    """Five to fourteen commands, with snapshots on the way and in the end."""
    commands = lab.next_commands(lab.draw(5, 14))
    for first in range(0, len(commands), BETWEEN):
        lab.agree(commands[first : first + BETWEEN], by=by)
        lab.save_snapshots()


def _continue_without(lab: Lab, take: Callable[[int], None], bring_back: Callable[[int], None]) -> None:
    total = lab.rounds(30)
    fetched = 0
    for number in range(total):
        leader = lab.check_one_leader()
        victim = leader if number % 3 == 2 else lab.others(leader)[0]
        take(victim)
        _commit_and_snapshot(lab, by=2)
        _await_small_logs(lab)
        before = lab.fetch_count()
        bring_back(victim)
        lab.heal()
        fetched += lab.fetch_count() > before
    # Not always: calls to a process that is down may wait for its successor, and bring it what it lacks.
    assert fetched >= total // 4, f"in {fetched} of {total} rounds a snapshot was fetched"


def _await_small_logs(lab: Lab, *, without: int | None = None) -> None:
    lab.until(lambda: lab.log_bytes(without=without) <= LOG_BYTES, COMMIT_S, f"no log is larger than {LOG_BYTES} bytes")


ROWS: Final[tuple[Row, ...]] = rows(
    Row(snapshot_basic, size=3, snapshot_log_bytes=LOG_BYTES),
    Row(snapshot_install, size=3, snapshot_log_bytes=LOG_BYTES),
    Row(snapshot_install_unreliable, size=3, unreliable=True, snapshot_log_bytes=LOG_BYTES),
    Row(snapshot_install_crash, size=3, snapshot_log_bytes=LOG_BYTES),
    Row(snapshot_install_uncrash, size=3, unreliable=True, snapshot_log_bytes=LOG_BYTES),
    Row(snapshot_all_crash, size=3, unreliable=True, snapshot_log_bytes=LOG_BYTES),
    Row(snapshot_init, size=3, unreliable=True, snapshot_log_bytes=LOG_BYTES),
    Row(no_ping_pong, size=3),
    Row(restart_behind_an_installed_snapshot, size=3, snapshot_log_bytes=LOG_BYTES),
)
