"""Whether a new durable actor continues from the state that another job has left under its name.

The tests run without Ray. A new object plays the Ray actor `rig.actor` of the job `rig.job`, under the name "it".
"""

from __future__ import annotations

import re
from typing import Any
from unittest import mock

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.calls import lifecycle
from raft_actors.addons.durable_actors.layout import ActorKeys
from raft_actors.addons.durable_actors.process import advice, ray_process
from raft_actors.addons.durable_actors.start import cleanup
from raft_actors.addons.durable_actors.store import unreserved
from raft_actors.errors import RaftActorsError
from raft_actors.network import ray_internals
from tests.support.addons import durable_errors
from tests.support.addons.durable import DurableRig, Exited, PlayedProcess, after, die

MANIFEST = ActorKeys("it").manifest


def progress(name: str = "Progress", **settings: Any) -> Any:
    class Progress:
        def __init__(self) -> None:
            self.done = 0

        def add(self) -> int:
            self.done += 1
            return self.done

    return kv.durable(**settings)(type(name, (Progress,), {}))()


@pytest.fixture
def second_job(rig: DurableRig, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first job has counted to 1."""
    monkeypatch.setattr(cleanup, "in_background", lambda job: job())
    progress().add()
    rig.actor, rig.job = 2, 2


@pytest.mark.usefixtures("second_job")
class TestASecondJob:
    def test_its_constructor_raises_and_writes_nothing(self, rig: DurableRig) -> None:
        write_count = rig.write_count
        with durable_errors.STATE_OF_OTHER_JOB.raises():
            progress()
        assert rig.write_count == write_count

    @pytest.mark.parametrize("settings", [{"across_jobs": True}, {"key": "it"}])
    def test_it_continues_if_told_so_and_then_owns_the_state(self, rig: DurableRig, settings: dict[str, Any]) -> None:
        assert progress(**settings).add() == 2
        rig.actor = 3
        assert progress().add() == 3
        rig.actor, rig.job = 4, 1
        with durable_errors.STATE_OF_OTHER_JOB.raises():
            progress()

    def test_it_continues_after_a_deletion(self, store: kv.Client) -> None:
        kv.delete_durable(store, "it")
        assert progress().add() == 1

    def test_a_detached_actor_in_a_namespace_continues_unless_told_otherwise(self, rig: DurableRig) -> None:
        with mock.patch.object(PlayedProcess, "is_detached_in_namespace", return_value=True):
            assert progress().add() == 2
            rig.actor = 3
            assert progress(across_jobs=False).add() == 1

    def test_an_own_state_survives_restarts_and_only_own_states_are_cleaned_up(
        self, rig: DurableRig, store: kv.Client
    ) -> None:
        assert [progress(across_jobs=False).add() for _ in range(2)] == [1, 2]
        rig.actor = 3
        with mock.patch.object(PlayedProcess, "is_dead", lambda host, other: other != host.actor_id):
            assert progress(across_jobs=False).add() == 1
        assert [state.key for state in kv.list_durable(store)] == [rig.processes[-1].private_key, "it"]
        assert kv.read_durable(store, "it") == {"done": 1}

    def test_a_postponed_first_load_asks_and_ends_the_actor(self, rig: DurableRig) -> None:
        rig.reads.append(mock.Mock(side_effect=kv.errors.UnknownStore("no store yet")))
        late = progress()
        with durable_errors.STATE_OF_OTHER_JOB.raises():
            late.add()
        assert rig.processes[-1].has_ended

    @pytest.mark.usefixtures("as_on_ray")
    def test_a_crash_before_the_first_load_does_not_skip_the_question(self, rig: DurableRig) -> None:
        rig.reads.append(die)
        with pytest.raises(Exited):
            progress()
        with durable_errors.STATE_OF_OTHER_JOB.raises():
            progress()

    @pytest.mark.usefixtures("as_on_ray")
    @pytest.mark.parametrize("restarts", [False, True])
    def test_a_restore_does_not_ask(self, store: kv.Client, restarts: bool) -> None:
        earlier = store.scan()
        kv.delete_durable(store, "it")
        running = progress()
        unreserved(store).put_many(earlier)
        assert (progress() if restarts else running).add() == 2

    def test_a_full_store_lets_it_continue_and_own_the_state(self, rig: DurableRig, store: kv.Client) -> None:
        store.set_quota(1)
        assert progress(across_jobs=True).done == 1
        rig.actor = 3
        assert progress().done == 1


@pytest.mark.parametrize(
    ("running", "settings", "advised"),
    [
        ({}, {}, {"across_jobs": False}),
        ({}, {}, {"key": "own"}),
        ({"version": 2}, {"key": "it"}, {"key": "own"}),
        ({"name": "Other"}, {"key": "it"}, {"key": "own"}),
    ],
)
def test_no_error_advises_deleting_or_continuing_the_state_of_a_running_actor(
    rig: DurableRig, monkeypatch: pytest.MonkeyPatch, running: Any, settings: Any, advised: Any
) -> None:
    monkeypatch.setattr(cleanup, "in_background", lambda job: job())
    (first := progress(**running)).add()
    rig.actor, rig.job = 2, 2
    monkeypatch.setattr(PlayedProcess, "is_running", lambda _, actor: int(actor, 16) == 1, raising=False)
    with pytest.raises(kv.errors.DurableActorError, match=r"a running actor .*is using .*another name") as raised:
        progress(**settings).add()
    assert not re.search("delete|across_jobs=True|migrate|copy|newer class", str(raised.value))
    assert (progress(**advised).add(), first.add()) == (1, 2)


def test_a_log_line_or_a_readers_error_advises_deleting_only_an_unused_state(
    rig: DurableRig, store: kv.Client, caplog: pytest.LogCaptureFixture
) -> None:
    only_if_unused = "once no actor uses the state, remove it with kv.delete_durable"
    caplog.set_level("INFO", "raft_actors.kv")
    progress().add()
    rig.actor = 2
    rig.crash(progress())
    assert only_if_unused in caplog.text
    for manifest in "damaged", {"format": 1}:
        unreserved(store).put(MANIFEST, manifest)
        with pytest.raises(RaftActorsError, match=only_if_unused):
            kv.read_durable(store, "it")
        assert kv.delete_durable(store, "it")
        assert progress().add() == 1


def test_a_state_that_appears_during_the_start_is_not_inherited(rig: DurableRig) -> None:
    def other_job() -> None:
        rig.actor, rig.job = 2, 2
        progress().add()

    rig.writes.append(after(other_job))
    with durable_errors.STATE_OF_OTHER_JOB.raises():
        progress()


def test_a_state_of_release_1_is_another_jobs_except_for_its_own_actor(rig: DurableRig, store: kv.Client) -> None:
    progress().add()
    unreserved(store).put(MANIFEST, {name: value for name, value in store.get(MANIFEST).items() if name != "job"})
    store.set_quota(1)
    rig.actor = 2
    with durable_errors.STATE_OF_OTHER_JOB.raises():
        progress()
    rig.actor = 1
    assert progress().done == 1
    rig.actor = 3
    assert progress(across_jobs=True).done == 1


def test_equal_job_ids_of_two_clusters_are_two_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    def job(cluster: str, job_id: str) -> str:
        context = mock.Mock(get_session_name=lambda: cluster, get_job_id=lambda: job_id)
        monkeypatch.setattr(ray_process, "runtime_context", lambda: context)
        return ray_process.current_job()

    monkeypatch.setattr(ray_process, "connection", lambda: "connected")
    assert len({job("a", "01"), job("a", "01"), job("a", "02"), job("b", "01")}) == 3


@pytest.mark.usefixtures("as_on_ray")
@pytest.mark.parametrize("settings", [{}, {"across_jobs": True}, {"across_jobs": False}, {"key": "it"}])
def test_only_the_first_start_of_an_undecided_actor_announces_the_question(
    settings: dict[str, Any], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft_actors.kv.stand_ins.InMemory.has_operators", True)
    monkeypatch.setattr(lifecycle, "ActorMonitor", mock.Mock())
    monkeypatch.setattr(cleanup, "in_background", lambda job: job())
    for _ in range(2):
        advice.WARNED.clear()
        progress(**settings)
    assert caplog.text.count("in a later job it will not start") == len(advice.FOR_DOCTOR) == (not settings)


@pytest.mark.parametrize(
    ("settings", "has_operators", "level"),
    [
        ({"key": "it"}, True, "INFO"),
        ({"key": lambda: "it"}, True, "INFO"),
        ({"across_jobs": True}, True, "INFO"),
        ({}, False, "INFO"),
        ({}, True, "WARNING"),
    ],
)
@pytest.mark.usefixtures("kv_store")
def test_a_resume_warns_only_if_nobody_has_asked_for_it(
    settings: dict[str, Any], has_operators: bool, level: str, caplog: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft_actors.kv.stand_ins.InMemory.has_operators", has_operators)
    caplog.set_level("INFO", "raft_actors.kv")
    assert [progress(**settings).add() for _ in range(2)] == [1, 2]
    assert [each.levelname for each in caplog.records if "continues from" in each.getMessage()] == [level]


@pytest.mark.usefixtures("rig")
def test_arguments_that_contradict_each_other_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(kv.errors.ConfigError, match="remove one of the two"):
        progress(across_jobs=False, key="it")
    with pytest.raises(kv.errors.ConfigError, match="must be True or False"):
        progress(across_jobs="no")
    monkeypatch.setattr(PlayedProcess, "is_named", False)
    with pytest.raises(kv.errors.ConfigError, match="no name"):
        progress(across_jobs=True)
    assert progress(across_jobs=True, key="it").add() == 1


@pytest.mark.usefixtures("kv_store")
def test_an_object_inside_a_task_needs_a_key(monkeypatch: pytest.MonkeyPatch) -> None:
    assert [progress(across_jobs=False).add() for _ in range(2)] == [1, 1]
    monkeypatch.setattr(ray_internals, "is_worker_process", lambda: True)
    with pytest.raises(kv.errors.ConfigError, match="Progress inside a Ray task or actor needs a key"):
        progress(across_jobs=True)
    assert [progress(key=trial).add() for trial in "ab"] == [1, 1]
