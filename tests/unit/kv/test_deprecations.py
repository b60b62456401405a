"""What release 1.1 offered in `kv` still works, with a warning whose advice works too."""

from __future__ import annotations

import pydoc
import re
import warnings

import pytest

import raft_actors
from raft_actors import kv
from raft_actors._exports import RENAMED

NAMES_OF_1_1 = """
    ActorReplaced AlreadyExists ArchiveDamaged ArchiveInUse ArchiveOwner ArchivePoint ArchiveRejected ArchiveReport
    ArchiveSpan AsyncBarrier AsyncBatchClaim AsyncClaim AsyncClient AsyncCounter AsyncElection AsyncLease AsyncLock
    AsyncPermit AsyncQueue AsyncRateLimiter AsyncSemaphore AsyncTransaction AsyncWatch BackupError Barrier BarrierResult
    BatchClaim BucketError Cancelled Change ChangesLost Claim ClaimLost Client ClientClosed Committed Condition
    ConditionKind Config ConfigError Conflict Contender Counter DeadLetter DiskFull DurableActorError DurableState
    Election Empty Encoded FlushFailed Full GenerationChanged HeadUnreachable HistoryGone Holder IncompatibleVersion
    Interrupted InvalidArgument Leader Lease LeaseEnded LeaseToken Limits Lock LogFull MISSING MembershipError Named
    NoQuorum NotFound NotHeld OperationError OperationRejected Overloaded PeerFailed Permit Queue QueueItem QueueState
    Quota RaftActorsError RateExceeded RateLimiter RecoveryRejected RequestRejected RunError Semaphore
    ServiceUnavailable SizeLimitExceeded StartFailed StartTimeout Status StorageError StoreFull Superseded Table Timeout
    Transaction TypeMismatch TypeRule USE_DEFAULT UnknownGroup UnsupportedEnvironment UseAio UseDefault ValueKind
    ValueUnreadable VersionMismatch Versioned Watch __version__ atomic committed connect decode delete_archive
    delete_durable durable enqueue exclusive inspect_archive list_durable membership once plan_recovery read_durable
    recover recover_from_archive register_types restore_snapshot resumable save_snapshot shutdown stale start status
    testing value_of verify_archive version_of
"""
OLD_NAMES = sorted({*NAMES_OF_1_1.split()} - {*kv.__all__})


@pytest.mark.parametrize("use", ["found = kv.{0}", "from raft_actors.kv import {0} as found"])
def test_an_old_name_works_and_warns_at_the_callers_line_of_its_new_place(use: str) -> None:
    assert len(OLD_NAMES) > 80
    for name in OLD_NAMES:
        variables = {"kv": kv}
        with pytest.warns(DeprecationWarning, match=f"^kv.{name} is deprecated") as caught:
            exec(compile("\n" + use.format(name), "caller.py", "exec"), variables)
        assert {(each.filename, each.lineno) for each in caught} == {("caller.py", 2)}
        advice = re.search(rf"use (kv\.\w+\.{RENAMED.get(name, name)})$", str(caught[0].message))
        assert advice
        assert eval(advice[1]) is variables["found"]


@pytest.mark.parametrize("module", ["raft_actors", "raft_actors.errors", "raft_actors.faults", "raft_actors.serve"])
def test_a_renamed_error_is_found_under_its_old_name_with_a_warning(module: str) -> None:
    variables: dict[str, object] = {}
    with pytest.warns(DeprecationWarning, match=r"UnknownGroup is deprecated, .* use [\w.]+\.UnknownStore$") as caught:
        exec(compile(f"from {module} import UnknownGroup", "caller.py", "exec"), variables)
    assert ({each.filename for each in caught}, variables["UnknownGroup"]) == ({"caller.py"}, raft_actors.UnknownStore)


def test_help_neither_shows_an_old_name_nor_warns() -> None:
    with warnings.catch_warnings(record=True, action="always") as caught:
        text = pydoc.plain(pydoc.render_doc(kv))
    assert "class Client" in text
    assert (caught, "class Lock" in text) == ([], False)
