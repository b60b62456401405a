"""The restart and snapshot tests of MIT's state machine lab. Each function is one test, which drives a `Lab` (lab.py).

The tests that need clients are in tests/integration/cluster/test_state_machine_rows.py.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from tests.support.catalogue.lab import COMMIT_S, Lab
from tests.support.catalogue.row import Row, rows

UNDER_WAY_S: Final = 0.02
"""The longest time that commands are in flight before all members are killed."""
SNAPSHOT_LOG_BYTES: Final = 1_000
LOG_BYTES: Final = 2 * SNAPSHOT_LOG_BYTES


def restart_replay_4a(lab: Lab) -> None:
    """A hundred commands, everybody killed: the next one is the 101st."""
    lab.agree(lab.next_commands(100), by=3)
    _restart_all_and_continue(lab)


def restart_submit_4a(lab: Lab) -> None:
    """All members are killed with a hundred commands in flight. None is applied twice, and no applied one is lost."""
    lab.agree(lab.next_commands(100), by=3)
    commands = lab.next_commands(100)
    lab.start_all(lab.check_one_leader(), commands)
    lab.sleep(lab.random() * UNDER_WAY_S)
    seen = {index for member in lab.members for index in lab.checked_commands(member)}
    _restart_all(lab)
    lab.one(by=3)
    for member in lab.members:
        applied = lab.checked_commands(member)
        assert seen <= applied.keys(), f"member {member} lacks what somebody had applied at {seen - applied.keys()}"
        counts = Counter(applied.values())
        assert max(counts[command] for command in commands) <= 1, f"member {member} applied a command twice"


def snapshot_4c(lab: Lab) -> None:
    """A hundred commands, one after the other, and nobody asks for a snapshot: logs stay small all the same, and
    nothing is lost by a restart."""
    for _ in range(100):
        lab.one(by=3)
    lab.until(lambda: lab.log_bytes() <= LOG_BYTES, COMMIT_S, f"no log is larger than {LOG_BYTES} bytes")
    assert all(lab.snapshot_index(member) for member in lab.members), "somebody has no snapshot"
    _restart_all_and_continue(lab)


def _restart_all(lab: Lab) -> None:
    lab.crash(*lab.members)
    lab.sleep(1.0)
    lab.restart(*lab.members)


def _restart_all_and_continue(lab: Lab) -> None:
    """What was applied stays as it was, and nothing but a new command comes behind it."""
    before = lab.checked_commands(0)
    assert len(set(before.values())) == 100
    _restart_all(lab)
    command = lab.next_command()
    lab.one(command, by=3)
    for member in lab.members:
        applied = lab.checked_commands(member)
        assert before.items() <= applied.items(), f"member {member} lost something"
        assert {applied[index] for index in applied.keys() - before.keys()} == {command}


ROWS: Final[tuple[Row, ...]] = rows(
    Row(restart_replay_4a, size=3, from_the_start=True),
    Row(restart_submit_4a, size=3),
    Row(snapshot_4c, size=3, snapshot_log_bytes=SNAPSHOT_LOG_BYTES, from_the_start=True),
)
