"""Which packages a start sends to the nodes, and how. Without a Ray cluster."""

from __future__ import annotations

import importlib
import io
import os
import sys
import tomllib
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
import xxhash
from ray import cloudpickle

from raft_actors._version import __version__
from raft_actors.client.timeouts import USE_DEFAULT
from raft_actors.cluster import deadline
from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.shipping import packages, release
from raft_actors.cluster.shipping.packages import Package, environment_for_keeper, packages_of, supply, with_packages
from raft_actors.errors import StartTimeout

OURS, XXHASH = Package("raft_actors", "/r", None), Package("xxhash", "/x", "xxhash==4.1.0")
missing_here = packages._missing_here._function


@dataclass
class Nodes:
    """Stands in for Ray: each node answers with what it lacks."""

    lacks: dict[str, list[str]] = field(default_factory=dict)
    without_pip: Sequence[str] = ()
    tasks: int = 0
    deadline: Deadline = field(default_factory=lambda: Deadline(USE_DEFAULT))
    reports: list[str] = field(default_factory=list)

    def inspect(self, _: object, node_ids: Sequence[str], runtime_env: Mapping[str, Any]) -> dict[str, Any]:
        self.tasks += len(node_ids)
        if "py_modules" in runtime_env and "pip" in runtime_env:
            return {node: None if node in self.without_pip else [] for node in node_ids}
        return {node: self.lacks[node] for node in node_ids}

    def environment(self, *wanted: Package, **runtime_env: Any) -> dict[str, Any]:
        return environment_for_keeper(wanted, list(self.lacks), runtime_env, self.deadline, self.reports.append)[0]


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    played = Nodes()
    monkeypatch.setattr(packages, "_inspect", played.inspect)
    monkeypatch.setattr(packages, "slices", lambda _: ())
    monkeypatch.setattr(packages, "answers_of", lambda refs, _: refs)
    monkeypatch.setattr(packages, "answer_of", lambda ref, _: ref)
    monkeypatch.setattr(packages, "wait_for_all", lambda refs, _: refs)
    monkeypatch.setattr(packages, "cancel_unfinished", lambda _: None)
    monkeypatch.setattr(packages, "_upload", lambda sent: [f"gcs://{each.name}" for each in sent])
    yield played
    packages._supplied.cache_clear()
    packages._uploaded.cache_clear()


class TestTheKeepersEnvironment:
    def test_nodes_that_lack_nothing_cost_one_task_each_and_get_nothing(self, nodes: Nodes) -> None:
        nodes.lacks = {"head": [], "worker": []}
        assert (nodes.environment(OURS, XXHASH), nodes.tasks) == ({}, 2)

    def test_one_bare_worker_decides_and_our_package_never_comes_from_an_index(self, nodes: Nodes) -> None:
        nodes.lacks = {"head": [], "worker": ["raft_actors", "xxhash"]}
        assert nodes.environment(OURS, XXHASH) == {
            "py_modules": ["gcs://raft_actors"],
            "pip": {"packages": ["xxhash==4.1.0"], "pip_install_options": packages.PIP_OPTIONS},
        }

    def test_a_dependency_that_the_nodes_have_is_not_sent(self, nodes: Nodes) -> None:
        nodes.lacks = {"head": ["raft_actors"]}
        assert nodes.environment(OURS, XXHASH) == {"py_modules": ["gcs://raft_actors"]}

    def test_dependencies_go_as_files_if_pip_fails_on_one_node(self, nodes: Nodes) -> None:
        nodes.lacks, nodes.without_pip = {node: ["raft_actors", "xxhash"] for node in "ab"}, ["b"]
        assert nodes.environment(OURS, XXHASH) == {"py_modules": ["gcs://raft_actors", "gcs://xxhash"]}

    def test_after_pip_fails_on_one_node_the_others_may_end_before_they_are_cancelled(
        self, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        steps = []
        monkeypatch.setattr(packages, "wait_for_all", lambda _, timeout_s: steps.append(timeout_s))
        monkeypatch.setattr(packages, "cancel_unfinished", lambda _: steps.append("cancel"))
        nodes.lacks, nodes.without_pip = {node: ["raft_actors", "xxhash"] for node in "ab"}, ["a"]
        nodes.environment(OURS, XXHASH)
        assert steps[-2:] == [packages.STRAGGLERS_S, "cancel"]

    def test_the_users_own_environment_is_kept(self, nodes: Nodes) -> None:
        nodes.lacks = {"head": ["raft_actors", "xxhash"]}
        assert nodes.environment(OURS, XXHASH, uv=["numpy"], py_modules=["s3://mine.zip"]) == {
            "uv": ["numpy"],
            "py_modules": ["gcs://raft_actors", "gcs://xxhash", "s3://mine.zip"],
        }


class TestAnInstallationOfFiveMinutes:
    @pytest.fixture(autouse=True)
    def slow(self, nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
        def wait(refs: Any, timeout_s: float) -> Any:
            self.now_s += min(300, timeout_s)
            return refs if timeout_s >= 300 else ()

        self.now_s = 0.0
        monkeypatch.setattr(deadline, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        monkeypatch.setattr(packages, "wait_for_all", wait)
        monkeypatch.setattr(packages, "answer_of", wait)
        nodes.lacks, nodes.deadline = {"head": ["raft_actors", "xxhash"]}, Deadline(USE_DEFAULT)

    @pytest.mark.parametrize("runtime_env", [{}, {"pip": ["torch"]}], ids=["ours", "the user's"])
    def test_is_reported_and_costs_none_of_the_default_timeout(self, nodes: Nodes, runtime_env: Any) -> None:
        assert "pip" in nodes.environment(OURS, XXHASH, **runtime_env)
        assert (self.now_s, nodes.deadline.left_s) == (300, 60)
        assert nodes.reports[0].endswith("on the nodes; waiting up to 600 s")

    def test_ends_at_rays_limit(self, nodes: Nodes) -> None:
        with pytest.raises(StartTimeout, match="still installing its runtime_env after 100 s"):
            nodes.environment(OURS, uv=["torch"], config={"setup_timeout_seconds": 100})

    def test_never_exceeds_a_timeout_that_the_caller_gave(self, nodes: Nodes) -> None:
        nodes.deadline = Deadline(60)
        assert "pip" not in nodes.environment(OURS, XXHASH)
        with pytest.raises(StartTimeout, match="without start_timeout_s"):
            nodes.environment(OURS, uv=["torch"])
        assert self.now_s == 60


class TestOtherTasks:
    def test_tasks_keep_the_modules_of_their_job(self, nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(packages, "inherited_environment", lambda: {"py_modules": ["gcs://job"]})
        nodes.lacks = {"a": ["xxhash"]}
        assert (supply(["a"], 1.0), supply(["a"], 1.0)) == (True, False)
        assert with_packages({"runtime_env": {"env_vars": {"A": "1"}}}) == {
            "runtime_env": {"env_vars": {"A": "1"}, "py_modules": ["gcs://xxhash", "gcs://job"]}
        }

    def test_a_missing_extra_alone_sends_nothing(self, nodes: Nodes) -> None:
        nodes.lacks = {"a": ["obstore"]}
        assert (supply(["a"], 1.0), with_packages({})) == (False, {})


class TestTheTaskOnANode:
    def test_another_version_is_as_bad_as_none(self, monkeypatch: pytest.MonkeyPatch) -> None:
        assert missing_here(["raft_actors", "xxhash", "no_such_module"]) == ["no_such_module"]
        monkeypatch.setattr(importlib.metadata, "version", lambda _: "3.1.9")
        monkeypatch.setattr("raft_actors.__version__", "0.0.1")
        assert missing_here(["raft_actors", "xxhash"]) == ["raft_actors", "xxhash"]

    @pytest.mark.parametrize(("version", "missing"), [(__version__, []), ("0.0.1", ["raft_actors"])])
    def test_a_release_is_judged_without_importing_it(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str, missing: list[str]
    ) -> None:
        (tmp_path / "raft_actors").mkdir()
        (tmp_path / "raft_actors" / "__init__.py").write_text("raise AssertionError")
        (tmp_path / "raft_actors" / "_version.py").write_text(f'__version__ = "{version}"')
        monkeypatch.syspath_prepend(tmp_path)
        with patch.dict(sys.modules):
            del sys.modules["raft_actors"]
            assert missing_here(["raft_actors"]) == missing

    def test_what_an_earlier_task_has_unpacked_for_its_worker_is_still_missing(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        head: dict[str, bytes] = {}
        keys = SimpleNamespace(
            read_from_head=head.get, write_to_head=head.__setitem__, head_reader=lambda key: lambda: head[key]
        )
        context = SimpleNamespace(get_temp_dir=lambda: tmp_path, get_session_name=lambda: "session")
        (tmp_path / "sent.py").touch()
        monkeypatch.setattr(release, "ray_internals", keys)
        monkeypatch.setattr(release, "packages_of", lambda **_: [Package("sent", str(tmp_path / "sent.py"), None)])
        monkeypatch.setattr("ray.get_runtime_context", lambda: context)
        monkeypatch.syspath_prepend(release.unpacker(release._upload.__wrapped__(None))() / "sent")
        assert importlib.util.find_spec("sent") is not None
        assert missing_here(["sent", "xxhash"]) == ["sent"]


def test_the_task_and_the_installer_load_without_our_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(release, "unpacker", lambda _: None)
    pickled = cloudpickle.dumps((missing_here, release.installer("key")))
    monkeypatch.setattr(importlib.metadata, "version", lambda _: "3.1.9")
    with patch.dict(sys.modules, {name: None for name in sys.modules if name.partition(".")[0] == "raft_actors"}):
        task, _ = cloudpickle.loads(pickled)
        assert task(["msgpack", "xxhash"]) == ["xxhash"]


@pytest.mark.parametrize(("owns_process", "added"), [(True, ["/files/xxhash"]), (False, [])])
def test_a_member_gets_a_dependency_that_is_too_old_on_a_node_with_this_release(
    monkeypatch: pytest.MonkeyPatch, owns_process: bool, added: list[str]
) -> None:
    """The keeper's environment may bring raft-actors to a node that joins later, and nothing else."""
    path = sys.path.copy()
    monkeypatch.setattr(sys, "path", path.copy())
    monkeypatch.setattr(release, "unpacker", lambda _: lambda: Path("/files"))
    monkeypatch.setattr("ray.get_runtime_context", lambda: SimpleNamespace(get_actor_id=lambda: "an actor"))
    monkeypatch.setattr(importlib.metadata, "version", lambda _: "3.1.9")
    release.installer("key", owns_process=owns_process)()
    assert sys.path == [*added, *path]


def test_the_packages_are_ours_its_pinned_dependencies_and_those_of_the_machines_classes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "users_base.py").write_text("class Base: pass\n")
    monkeypatch.syspath_prepend(tmp_path)
    machine = type("Machine", (importlib.import_module("users_base").Base,), {"__module__": "__main__"})
    found = {package.name: package for package in packages_of(machine, for_buckets=False)}
    assert list(found) == ["cloudpickle", "msgpack", "raft_actors", "users_base", "xxhash"]
    assert found["users_base"] == ("users_base", str(tmp_path / "users_base.py"), None)
    assert (found["raft_actors"].requirement, found["xxhash"].requirement) == (None, f"xxhash=={xxhash.VERSION}")


def test_the_oldest_versions_are_those_of_pyproject() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    lines = [*project["dependencies"], *project["optional-dependencies"]["s3"]]
    oldest = dict(line.partition(",")[0].split(">=") for line in lines)
    for every_ray_has in ("ray", "click", "psutil", "pyyaml"):
        del oldest[every_ray_has]
    del oldest["rich"]  # no member imports it
    ours = {**packages.DEPENDENCIES, **packages.FOR_BUCKETS}
    assert {name: ".".join(map(str, version)) for name, version in ours.items() if version} == oldest


def test_unpacked_files_of_another_user_are_not_imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with zipfile.ZipFile(files := io.BytesIO(), "w") as archive:
        archive.writestr("empty.py", "")
    context = SimpleNamespace(get_temp_dir=lambda: tmp_path, get_session_name=lambda: "session")
    monkeypatch.setattr("ray.get_runtime_context", lambda: context)
    monkeypatch.setattr("raft_actors.network.ray_internals.head_reader", lambda _: files.getvalue)
    assert (release.unpacker("key")() / "empty.py").exists()
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(PermissionError, match="belongs to another user"):
        release.unpacker("key")()
