"""Which backend gets a name that several claim. test_explore.py and test_memory.py test what each one then does."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

import raft_actors
from raft_actors import backends, faults, kv
from raft_actors.errors import UnknownStore, UnsupportedEnvironment, WrongArgumentType
from raft_actors.kv import stand_ins
from raft_actors.kv.testing import memory_store
from raft_actors.simulation.backends import without_real_stores


def test_a_newer_store_of_any_name_leaves_an_older_store_its_name() -> None:
    with memory_store("jobs"), memory_store("rest", any_name=True):
        assert [kv.connect(name).group for name in ("jobs", "rest", "other")] == ["jobs", "rest", "rest"]


def test_the_inner_scope_on_ray_has_the_name_until_it_ends() -> None:
    with stand_ins.scoped_on_ray("jobs") as outer:
        with stand_ins.scoped_on_ray("jobs"):
            client = kv.Client("jobs")
        with pytest.raises(UnknownStore, match="has ended"):
            client.put("a", 1)
        assert backends.backend_of("kv.connect", "jobs") is outer
    assert backends.backend_of("kv.connect", "jobs") is backends.RAY


def test_explore_rejects_a_store_that_is_newer_than_it() -> None:
    rejections: list[Exception] = []
    with without_real_stores(rejections.append), pytest.raises(kv.ConfigError, match="not simulated") as failure:
        memory_store().__enter__()
    assert rejections == [failure.value]
    assert stand_ins.scope_of("default") is backends.RAY


def test_explore_hides_no_store_from_what_was_created_before() -> None:
    with memory_store("jobs", any_name=True), without_real_stores(Mock()):
        assert backends.backend_named("other") is stand_ins.scope_of("jobs")
        assert backends.is_same_store("jobs", "other")


@pytest.mark.parametrize("store", ["jobs", "other"])
def test_a_crash_test_deploys_no_entities_on_any_store(store: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backends, "crash_test_store", lambda: "kv-crash-test-1")
    with memory_store("jobs"), pytest.raises(kv.ConfigError, match="entities is not possible inside"):
        backends.backend_named(store).admit("kv.entities")


def test_no_store_in_memory_stands_in_for_a_group() -> None:
    with memory_store(any_name=True), pytest.raises(UnsupportedEnvironment, match="no Ray"):
        raft_actors.connect("default")


def test_in_a_crash_test_every_name_means_its_store_except_that_of_a_group(monkeypatch: pytest.MonkeyPatch) -> None:
    pickled = pickle.dumps([kv.Client("jobs", faults=True, likely_leader=2), raft_actors.Group("tally")])
    monkeypatch.setattr(backends, "crash_test_store", lambda: "kv-crash-test-1")
    monkeypatch.setattr(
        backends, "group_options", lambda *_, **__: dict.fromkeys(["record_dir", "faults", "storage_path"])
    )
    copy, group = pickle.loads(pickled)
    kv.shutdown("jobs", delete_data=True)  # on Ray, this would raise here
    assert {each.group for each in (copy, kv.start("a"), kv.connect("b"), kv.Client("c"))} == {"kv-crash-test-1"}
    assert pickle.dumps(copy) == pickle.dumps(kv.Client("kv-crash-test-1"))
    assert group.name == raft_actors.connect("tally").name == "tally"


@pytest.mark.parametrize("name", ["jobs", "other"])
@pytest.mark.parametrize(
    "call",
    [
        lambda name, _: kv.status(name),
        lambda name, _: kv.membership(name),
        lambda name, _: faults.connect(name),
        kv.admin.save_snapshot,
        lambda name, path: kv.admin.restore_snapshot(path, name),
        lambda name, _: kv.admin.plan_recovery(name, 0),
        lambda name, _: kv.admin.recover(Mock(group=name), force_new_cluster=True),
        lambda name, _: kv.admin.recover_from_archive(name),
        kv.admin.delete_archive,
    ],
)
def test_the_name_of_a_store_in_memory_never_means_real_members_or_files(
    call: Callable[[str, str], object], name: str, tmp_path: Path
) -> None:
    with memory_store("jobs", any_name=name != "jobs"), pytest.raises(kv.ConfigError, match=r"memory.*kv_ray_store"):
        call(name, str(tmp_path / "file"))


def test_another_name_keeps_its_files(tmp_path: Path) -> None:
    with memory_store("jobs"):
        assert kv.admin.delete_archive("other", tmp_path) == 0


@pytest.mark.parametrize("any_name", [False, True])
def test_a_store_in_memory_keeps_its_name_in_a_crash_test(any_name: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backends, "crash_test_store", lambda: "kv-crash-test-1")
    with memory_store("jobs", any_name=any_name) as store:
        kv.connect("jobs").put("a", 1)
        assert (store.get("a"), kv.Client("other").group) == (1, "jobs" if any_name else "kv-crash-test-1")


def test_a_crash_test_injects_no_faults_into_a_real_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backends, "crash_test_store", lambda: "kv-crash-test-1")
    monkeypatch.setattr("raft_actors.faults.control._connect", connect := Mock())
    faults.connect("jobs")
    assert connect.call_args.args[0] == "kv-crash-test-1"


def test_a_simulated_task_rejects_the_state_machine_that_ray_would_reject() -> None:
    with raft_actors.simulate(members=1) as sim, pytest.raises(WrongArgumentType, match="is not a class"):
        sim.gather(sim.task(raft_actors.start, "tally", lambda: None))
