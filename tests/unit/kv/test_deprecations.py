"""What release 1.1 offered in `kv` still works, with a warning whose advice works too."""

from __future__ import annotations

import inspect
import pydoc
import re
import warnings
from typing import Any
from unittest.mock import MagicMock

import pytest

import raft_actors
from raft_actors import kv
from raft_actors._exports import RENAMED
from raft_actors.cluster.caller import group
from raft_actors.cluster.options import GroupOptions
from raft_actors.kv import lifecycle
from raft_actors.kv.admin import backup
from raft_actors.kv.testing import on_ray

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


# -- arguments ---------------------------------------------------------------------------------------------------------

OF_RECOVERY = {"storage_options": {"region": "here"}, "upload_every_s": 11.0, "take_over": True}
OF_ARCHIVE = {**OF_RECOVERY, "retain_s": 0, "retain_bytes_max": 10}
GOING_BACK = {"restore_point": "1-1-abcdef", "restore_again": True}
CALLS = [
    ("kv.start('g', {})", OF_ARCHIVE),
    ("kv.start('g', {})", GOING_BACK),
    ("kv.start('g', {})", {"restore_from": "/another", "restore_point": "newest"}),
    ("raft_actors.start('g', object, {})", OF_ARCHIVE),
    ("raft_actors.start('g', object, {})", GOING_BACK),
    ("kv.testing.ray_store('g', {}).__enter__()", OF_ARCHIVE),
    ("kv.admin.recover(plan, force_new_cluster=True, {})", OF_RECOVERY),
    ("kv.admin.restore_snapshot('/backup', 'g', members=1, {})", {"upload_every_s": 11.0, "take_over": True}),
]


class Intercepted(Exception):
    """Ends a call at its first step that needs Ray."""


def requested(call: str, arguments: str) -> dict[str, Any]:
    """Runs the call with these arguments and a `storage_path`, and returns the options that it would start with."""

    def intercept(*given: Any, **_: Any) -> None:
        raise Intercepted(next(each for each in given if isinstance(each, GroupOptions)))

    with pytest.MonkeyPatch.context() as patch:
        for module, name in ((lifecycle, "start_and_write"), (group, "start_and_write")):
            patch.setattr(module, name, intercept)
        for name in ("carry_out", "restore_group"):
            patch.setattr(backup, name, intercept)
        patch.setattr(backup, "_running", lambda _: {})
        patch.setattr(backup, "open_backup", MagicMock())
        patch.setattr(backup, "_config_with_saved_limits", lambda *_, **__: kv.Config())
        patch.setattr(on_ray, "connected_ray", MagicMock())
        patch.setattr(on_ray, "_remove", MagicMock())
        code = compile("\n" + call.format(f"storage_path='s3://bucket/stores', {arguments}"), "caller.py", "exec")
        with pytest.raises(Intercepted) as intercepted:
            exec(code, {"kv": kv, "raft_actors": raft_actors, "plan": MagicMock(group="g")})
    return {**intercepted.value.args[0].request(), "data_dir": None}  # each `ray_store` has a folder of its own


@pytest.mark.parametrize(("call", "old"), CALLS)
def test_old_arguments_work_and_the_advised_spelling_does_the_same(call: str, old: dict[str, Any]) -> None:
    with pytest.warns(DeprecationWarning, match=f"{next(iter(old))}=") as caught:
        options = requested(call, f"**{old}")
    assert options.items() >= old.items()
    (warning,) = caught
    assert (warning.filename, warning.lineno) == ("caller.py", 2)
    advice = str(warning.message).partition(": pass ")[2]
    assert advice.partition("=")[2].startswith(call.partition(".")[0])
    assert requested(call, advice.replace("...", "{!r}").format(*old.values())) == options


def test_old_arguments_of_both_kinds_give_two_warnings() -> None:
    with pytest.warns(DeprecationWarning, match="is deprecated") as caught:
        options = requested("kv.start('g', {})", "restore_point='newest', take_over=True")
    assert (len(caught), options["restore_point"], options["take_over"]) == (2, "newest", True)


def test_an_old_argument_beside_its_config_is_rejected() -> None:
    start: Any = kv.start
    with pytest.raises(TypeError, match=r"both archive=... and retain_s=...: only pass archive=kv.ArchiveConfig\(ret"):
        start(archive=kv.ArchiveConfig(take_over=True), retain_s=60)


@pytest.mark.parametrize(("function", "name"), [(kv.start, "retain"), (kv.admin.restore_snapshot, "retain_s")])
def test_an_argument_that_never_existed_is_a_type_error(function: Any, name: str) -> None:
    assert name not in inspect.signature(function).parameters
    with pytest.raises(TypeError, match=f"unexpected keyword argument '{name}'"):
        function("g", **{name: 60})
