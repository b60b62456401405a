"""Tests `ray_store` and the pytest fixture `kv_ray_store`, which give a user's tests a store on real Ray.

The store must pass the contract tests, clean up only what it created, and serve as the storage of an Optuna study.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import optuna
import pytest
import ray

from raft_actors import StartTimeout, kv
from raft_actors.client.discovery import group_options
from raft_actors.kv.testing import on_ray, ray_store
from tests.support import error_cases
from tests.support.cluster.world import FAST, PATIENCE_S, actors_of, eventually, kill_process, leader_of, row_of
from tests.support.kv.contract import Elapse, StoreContract

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def store(ray_cluster: None) -> Iterator[kv.Client]:
    with ray_store("contract", config=kv.Config(raft=FAST)) as given:
        given._calls.timeout_s = PATIENCE_S  # a busy machine needs more than the default for a commit of 7 MB
        yield given


@pytest.mark.long
class TestOnRay(StoreContract):
    @pytest.fixture
    def elapse(self, store: kv.Client) -> Elapse:
        def wait(seconds: float) -> None:
            store.put("timer", 0, ttl_s=seconds)
            eventually(lambda: "timer" not in store)

        return wait


@pytest.mark.long
def test_a_store_that_runs_is_neither_used_nor_removed(store: kv.Client) -> None:
    store.put("precious", 1)
    with error_cases.OPTIONS_DIFFER.raises(), ray_store(store.group, config=kv.Config(raft=FAST)):
        pass
    assert store.get("precious") == 1


@pytest.mark.slow
def test_a_client_or_a_durable_object_never_reaches_the_next_tests_store(ray_cluster: None) -> None:
    @kv.durable(store="twice")
    class Tickets:
        def take(self) -> None:
            self.issued = 1

    with ray_store("twice", members=1):
        kept, tickets = kv.connect("twice", timeout_s=PATIENCE_S), Tickets()
        kept.put("a", 1)
    with ray_store("twice", members=1) as store:
        for call in (lambda: kept.put("a", 2), tickets.take):
            with pytest.raises(kv.errors.UnknownStore, match="again in each test"):
                call()
        assert (store.count(timeout_s=PATIENCE_S), kv.list_durable(store)) == (0, [])


@pytest.mark.long
def test_a_failed_start_removes_only_its_own_store(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def start(name: str, **options: Any) -> None:
        if name == "late":
            kv.start(name, members=1, **options).close()
            raise KeyboardInterrupt
        raise StartTimeout("it took too long")

    monkeypatch.setattr(on_ray, "start", start)
    for name, failure in [("late", KeyboardInterrupt), (store.group, StartTimeout)]:
        with pytest.raises(failure), ray_store(name):
            pass
    eventually(lambda: not actors_of("late"))
    store.put("still there", 1)


@pytest.mark.long
def test_a_store_that_has_taken_the_name_is_not_removed(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """The code under test may have connected to another cluster, which has a store of this name."""
    monkeypatch.setattr(on_ray, "start", lambda name, **_: kv.connect(name))
    with ray_store(store.group) as other:
        other.put("precious", 2)
    assert kv.connect(store.group).get("precious") == 2


class TestTheFixture:
    @pytest.fixture
    def kv_store_options(self, ray_cluster: None, tmp_path: Path) -> Iterator[dict[str, Any]]:
        self.folders: list[Path] = []
        yield {"name": "fixture", "members": 1, "storage_path": tmp_path}
        eventually(lambda: not actors_of("fixture"))
        assert (ray.is_initialized(), [folder.exists() for folder in self.folders]) == (True, [False])

    def test_a_task_can_use_the_fixtures_store_which_is_removed_afterwards(self, kv_ray_store: kv.Client) -> None:
        self.folders.append(Path(group_options("fixture", PATIENCE_S)["data_dir"]))
        ray.get(ray.remote(lambda: kv.connect("fixture").put("a", 1)).remote())
        assert (kv_ray_store.get("a"), len(kv.status("fixture").members)) == (1, 1)
        kv_ray_store.flush(timeout_s=PATIENCE_S)


@pytest.mark.long
@pytest.mark.slow
def test_eight_tasks_make_400_distinct_trials_while_the_leader_is_killed(store: kv.Client) -> None:
    from raft_actors.optuna import JournalBackend  # the quick tests of this file also run without it

    @ray.remote(num_cpus=0, max_retries=0)
    def search(storage: optuna.storages.JournalStorage) -> list[int]:
        numbers = []

        def objective(trial: optuna.Trial) -> float:
            numbers.append(trial.number)
            return trial.suggest_float("x", -1, 1) ** 2

        optuna.logging.disable_default_handler()
        study = optuna.load_study(study_name="search", storage=storage, sampler=optuna.samplers.RandomSampler())
        study.optimize(objective, n_trials=50)
        return numbers

    storage = optuna.storages.JournalStorage(JournalBackend(store))
    study = optuna.create_study(study_name="search", storage=storage)
    searches, records = [search.remote(storage) for _ in range(8)], store.queue("optuna/default")
    leader = row_of(store.group, leader_of(store.group))
    eventually(lambda: records.qsize() > 100)
    kill_process(leader.pid, leader.server_pid)
    assert records.qsize() < 1 + 3 * 400, "the study was over before the kill"
    numbers = [number for found in ray.get(searches, timeout=5 * PATIENCE_S) for number in found]
    assert sorted(numbers) == [trial.number for trial in study.trials] == list(range(400))
    assert all(trial.value == trial.params["x"] ** 2 for trial in study.trials)
    assert records.qsize() == 1 + 3 * 400
