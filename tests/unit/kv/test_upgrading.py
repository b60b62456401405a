"""Release 3.0 has removed old names and arguments. The changelog has a working replacement for each."""

from __future__ import annotations

import base64
import json
import pickle
import re
from typing import Any
from unittest.mock import MagicMock

import cloudpickle
import pytest

import raft_actors
from raft_actors import faults, kv, serve
from raft_actors.cluster.caller import first_write
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.kv.admin import backup
from raft_actors.kv.testing import on_ray
from tests.support.releases import pickles
from tests.support.repository.sources import ROOT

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
OLD_NAMES = {*NAMES_OF_1_1.split()} - {*kv.__all__}
PAGE = (ROOT / "CHANGELOG.md").read_text("utf-8")


def test_the_page_says_where_each_removed_name_is_now() -> None:
    rows = re.findall(r"^\| \[`kv\.(\w+)`\]\S+ \| (.*) \|$", PAGE, re.MULTILINE)
    modules = {name: module for module, names in rows for name in re.findall(r"\w+", names)}
    assert modules.keys() == OLD_NAMES - {"UnknownGroup"}
    assert [name for name, module in modules.items() if name not in getattr(kv, module).__all__] == []
    assert [name for name in OLD_NAMES if hasattr(kv, name)] == []


def test_a_renamed_name_is_gone() -> None:
    modules = (raft_actors, raft_actors.errors, kv.errors, faults, serve)
    assert [module for module in modules if hasattr(module, "UnknownGroup")] == []
    assert not hasattr(faults.Faults, "followers")


def test_an_error_of_1_1_loads_from_the_store_and_after_the_advice_with_pickle(monkeypatch: pytest.MonkeyPatch) -> None:
    released = json.loads((pickles.FOLDER / f"1.1.0{pickles.SUFFIX}").read_text())
    stored = base64.b64decode(released["instances"]["UnknownGroup"])
    assert b"UnknownGroup" in stored
    assert type(kv.decode(kv.types.Encoded(stored))) is raft_actors.UnknownStore
    assert "`raft_actors.errors.UnknownGroup = raft_actors.UnknownStore`" in PAGE
    monkeypatch.setattr(raft_actors.errors, "UnknownGroup", raft_actors.UnknownStore, raising=False)
    assert type(pickle.loads(stored[1:])) is raft_actors.UnknownStore  # the first byte is the value's kind


def test_stored_code_with_an_old_name_says_so_and_loads_after_the_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    class Job:
        def __setstate__(self, state: object) -> None:
            self.retried = kv.Overloaded  # type: ignore[attr-defined]

    job = Job()
    job.retried = None
    stored = kv.types.Encoded(bytes([kv.types.ValueKind.OPAQUE]) + cloudpickle.dumps(job))
    with pytest.raises(kv.errors.ValueUnreadable, match=r"AttributeError: raft_actors\.kv\.Overloaded"):
        kv.decode(stored)
    assert "`kv.Overloaded = kv.errors.Overloaded`" in PAGE
    monkeypatch.setattr(kv, "Overloaded", kv.errors.Overloaded, raising=False)
    assert kv.decode(stored).retried is kv.errors.Overloaded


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
        patch.setattr(first_write, "start_and_write", intercept)
        for name in ("carry_out", "restore_group"):
            patch.setattr(backup, name, intercept)
        patch.setattr(backup, "_running", lambda _: {})
        patch.setattr(backup, "open_backup", MagicMock())
        patch.setattr(backup, "_config_with_saved_limits", lambda *_, **__: kv.Config())
        patch.setattr(on_ray, "connected_ray", MagicMock())
        patch.setattr(on_ray, "_remove", MagicMock())
        code = call.format(f"storage_path='s3://bucket/stores', {arguments}")
        with pytest.raises(Intercepted) as intercepted:
            exec(code, {"kv": kv, "raft_actors": raft_actors, "plan": MagicMock(group="g")})
    return {**intercepted.value.args[0].request(), "data_dir": None}  # each `ray_store` has a folder of its own


@pytest.mark.parametrize(("call", "old"), CALLS)
def test_an_old_argument_is_rejected_and_the_pages_spelling_sets_its_option(call: str, old: dict[str, Any]) -> None:
    fields: dict[str, list[str]] = {}
    for name, value in old.items():
        with pytest.raises(TypeError, match=f"unexpected keyword argument '{name}'"):
            requested(call, f"{name}={value!r}")
        [(config, field)] = re.findall(rf"^\| `{name}=x` \| `(\S+)\((\w+)=x\)` \|$", PAGE, re.MULTILINE)
        fields.setdefault(config, []).append(f"{field}={value!r}")
    arguments = ", ".join(f"{config}({', '.join(given)})" for config, given in fields.items())
    assert requested(call, arguments).items() >= old.items()
