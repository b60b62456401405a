"""`assert_deterministic` finds each kind of fault in a state machine, names its cause, and passes correct classes."""

from __future__ import annotations

import os
import pickle
import sqlite3
import subprocess
import sys
import time
from datetime import UTC, date, datetime, timedelta

import pytest

from raft_actors.kv.testing import InvalidArgument, assert_deterministic, determinism
from tests.support.faulty_machines import (
    CopiesLate,
    Exits,
    KeepsAGlobal,
    Names,
    NeedsUniqueIndexes,
    OnSqlite,
    QueryAdds,
    QueryCounts,
    ReturnsText,
    SnapshotEmpties,
    TrustsBoundaries,
    drawn_at_import,
)

pytestmark = pytest.mark.long

COMMANDS = [b"ann", b"bob", b"cy"]
IN_50_YEARS, BEFORE_20_YEARS = (datetime.now(UTC) + timedelta(days=365 * years) for years in (50, -20))


def test_a_correct_class_passes_although_its_snapshots_differ_and_a_query_raises():
    assert_deterministic(Names, iter(COMMANDS), [b"", b"unknown"])


@pytest.mark.slow
def test_a_class_may_return_its_index_and_convert_a_given_time():
    class Converts(Names):
        converter = time.gmtime  # as in a logging.Formatter
        clock = time.time
        entry = 0

        def begin_entry(self, index, stamp_ms):
            assert index > self.entry  # an entry begins only once, even if commands share it
            self.entry = index

        def apply(self, index, command):
            self.clock()
            return b"%d %d" % (index, self.converter(0).tm_year)

    assert_deterministic(Converts, COMMANDS)


SOURCES = {
    "set": list,
    "pid": lambda _: os.getpid(),
    "day": lambda _: time.time() // 86_400,
    "date": lambda _: datetime.now().date(),
    "gmtime": lambda _: time.gmtime().tm_year,
    "localtime": lambda _: time.mktime(time.localtime()) // 86_400,  # the same in all time zones
    "future expiry": lambda _: datetime.now(UTC) > IN_50_YEARS,
    "past expiry": lambda _: datetime.now(UTC) > BEFORE_20_YEARS,
    "native second": lambda _: sqlite3.connect(":memory:").execute("SELECT datetime('now')").fetchone(),
    "import": drawn_at_import,
}


@pytest.mark.slow(except_cases=3)
@pytest.mark.parametrize("source", SOURCES.values(), ids=SOURCES)
def test_what_differs_between_members_is_found(source):
    class Local(Names):
        def apply(self, index, command):
            super().apply(index, command)
            return str(source(self.names)).encode()

    with pytest.raises(AssertionError, match=r"Local answers differently in another process.\ncommands\["):
        assert_deterministic(Local, COMMANDS)


def test_every_way_to_read_the_wall_clock_is_shifted():
    program = """
import time
from datetime import UTC, date, datetime
from raft_actors.kv.testing.shifted_clock import shift_clock
datetime.now(), date.today()  # Python caches these lookups
shift_clock(round(datetime(1999, 7, 1).timestamp() - time.time()))
print(datetime.now(UTC), datetime.now(tz=None), datetime.utcnow(), datetime.today(), date.today(), sep="\\n")
print(time.ctime(), time.asctime(), time.strftime("%Y"), time.gmtime(time.time_ns() // 10**9), sep="\\n")
"""
    lines = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert ["1999" in line for line in lines.splitlines()] == [True] * 9


@pytest.mark.slow
def test_an_expiry_that_the_class_has_stored_is_found_and_one_from_the_command_passes():
    class Voucher(Names):
        def now(self, command):
            return datetime.now(UTC)

        def apply(self, index, command):
            self.names = self.names or {self.now(command) + timedelta(hours=1)}
            return b"expired" if self.now(command) > min(self.names) else b"valid"

    class Corrected(Voucher):
        def now(self, command):
            return datetime.fromtimestamp(int(command), UTC)

    with pytest.raises(AssertionError, match=r"expected b'valid', got b'expired'"):
        assert_deterministic(Voucher, [b"0", b"60", b"7200"])
    assert_deterministic(Corrected, [b"0", b"60", b"7200"])


@pytest.mark.slow
def test_the_clock_is_blamed_and_not_restore_however_slow_the_machine_is(monkeypatch):
    """Loading the class seems to take hours, and longer in each process than in the one before."""

    class SlowImport:
        def __reduce__(self):
            return exec, (f"import time; time.late_ns = 10**6 * (time.monotonic_ns() - {began_ns})",)

    class Voucher(Names):
        imported = SlowImport()

        def apply(self, index, command):
            self.names = self.names or {time.time() + 3600}
            return b"expired" if time.time() > min(self.names) else b"valid"

    began_ns = time.monotonic_ns()
    late_clock = "import time; real, time.late_ns = time.time_ns, 0; time.time_ns = lambda: real() + time.late_ns; "
    monkeypatch.setattr(determinism, "PROGRAM", late_clock + determinism.PROGRAM)
    monkeypatch.setattr(determinism, "OTHER_MEMBERS", (1,))  # saves three processes
    with pytest.raises(AssertionError, match=r"after a restore of the snapshot of \d commands in another process"):
        assert_deterministic(Voucher, COMMANDS)


@pytest.mark.slow
def test_a_class_passes_if_it_reads_and_stores_the_clock_but_no_answer_depends_on_that():
    class Stamps(Names):
        def apply(self, index, command):
            self.last = datetime.now(UTC), date.today(), time.time, datetime.now
            assert (type(self.last[0]), type(self.last[1])) == (datetime, date)
            return super().apply(index, command) + pickle.dumps(datetime(2020, 1, 1))

        def snapshot(self):
            return iter([pickle.dumps(vars(self))])

        def restore(self, chunks):
            vars(self).update(pickle.loads(b"".join(chunks)))

    assert_deterministic(Stamps, COMMANDS)


@pytest.mark.slow(except_cases=3)
@pytest.mark.parametrize(
    ("machine", "report"),
    [
        (QueryAdds, r"after a query.\ncommands\[0\] = b'ann': expected b'1', got b'2'"),
        (QueryCounts, r"after a query.\nqueries\[0\]"),
        (SnapshotEmpties, "after a snapshot"),
        (CopiesLate, "after a restore of the snapshot of 2 commands"),
        (KeepsAGlobal, "after a restore of the snapshot of 3 commands"),
        (TrustsBoundaries, r"restore\(\) after 3 commands raised"),
        (ReturnsText, "must return bytes, not str"),
        (Exits, "exited early"),
        (NeedsUniqueIndexes, r"commands\[1\] = b'bob' \(commands can share an index.* raised"),
        (OnSqlite, "same thread"),
    ],
)
def test_a_fault_is_reported_with_its_cause(machine, report, monkeypatch):
    monkeypatch.setattr("raft_actors.kv.testing.determinism.OTHER_MEMBERS", (1,))  # saves three processes
    with pytest.raises(AssertionError, match=report):
        assert_deterministic(machine, COMMANDS, [b""])


@pytest.mark.slow
def test_sqlite_passes_once_it_allows_other_threads():
    class Allows(OnSqlite):
        check_same_thread = False

    assert_deterministic(Allows, COMMANDS, timeout_s=None)


def test_a_hang_is_ended():
    class Hangs(Names):
        def apply(self, index, command):
            time.sleep(3600)

    with pytest.raises(AssertionError, match="did not end within 1 s"):
        assert_deterministic(Hangs, COMMANDS, timeout_s=1)


def test_arguments_that_would_test_nothing_are_rejected():
    for arguments in ((Names, []), (Names(), COMMANDS)):
        with pytest.raises(InvalidArgument):
            assert_deterministic(*arguments)
    for arguments in (([5],), (COMMANDS, b""), (COMMANDS, ["text"])):
        with pytest.raises(TypeError, match="list of bytes"):
            assert_deterministic(Names, *arguments)


FILE = """
import sys
from raft_actors.kv.testing import assert_deterministic

class Echo:
    def apply(self, index, command):
        assert "ray" not in sys.modules
        return command
    def query(self, request): return request
    def snapshot(self): return iter(())
    def restore(self, chunks): pass

def test_echo():
    assert_deterministic(Echo, [b"a"])
    assert "ray" not in sys.modules
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "last_line", "error"),
    [
        (["folder/test_echo.py"], "test_echo()", ""),
        (["-P", "-m", "pytest", "--import-mode=importlib"], "", ""),
        (["-c", "import folder.test_echo"], "test_echo()", "move the call into a test function"),
    ],
    ids=["script", "test file that is not importable", "call at import"],
)
def test_where_the_class_may_be_defined(tmp_path, words, last_line, error):
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder" / "test_echo.py").write_text(FILE + last_line)
    ended = subprocess.run([sys.executable, *words], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert bool(ended.returncode) == bool(error), ended.stdout + ended.stderr
    assert error in ended.stderr
