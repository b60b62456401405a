"""An Optuna worker keeps running while its store is restored to an earlier state, in which trial numbers are reused.

A worker whose records were lost must get `HistoryGone`, and never write into another worker's trial. The store is in
memory: `servers.save()` takes the backup, and `restore` returns to it.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator
from typing import Any

import optuna
import pytest
from optuna.storages import JournalStorage

from raft_actors import kv
from raft_actors.addons.optuna import journal
from raft_actors.client.sender import GroupClient
from raft_actors.kv.testing import memory_store
from raft_actors.optuna import JournalBackend
from tests.support.kv.waiters import LONG_S, recreate, restore
from tests.support.kv.watched import WatchedServers

pytestmark = pytest.mark.quick


@pytest.fixture
def store(servers: WatchedServers) -> Iterator[kv.Client]:
    with kv.Client("test", timeout_s=LONG_S, make_client=lambda: GroupClient("test", servers)) as given:
        given.put("first", 1)
        yield given


def open_study(store: kv.Client) -> optuna.Study:
    return optuna.create_study(study_name="x", storage=JournalStorage(JournalBackend(store)), load_if_exists=True)


def identity(trial: optuna.Trial) -> float:
    return trial.suggest_float("x", 0, 1)


def after_call(monkeypatch: pytest.MonkeyPatch, owner: type, name: str, action: Callable[[], object]) -> None:
    """Runs the action once, when the method next returns."""
    method = getattr(owner, name)

    def followed(*given: Any, **options: Any) -> Any:
        monkeypatch.setattr(owner, name, method)
        result = method(*given, **options)
        action()
        return result

    monkeypatch.setattr(owner, name, followed)


@pytest.mark.long
@pytest.mark.parametrize("loss", ["restored", "recreated", "journal deleted"])
def test_a_lost_trials_value_does_not_reach_another_trial(store: kv.Client, servers: WatchedServers, loss: str) -> None:
    old = open_study(store)
    old.optimize(identity, n_trials=3)
    saved = servers.group.save()
    lost = old.ask()
    lost_value = identity(lost)
    if loss == "restored":
        restore(servers, saved)
    else:
        recreate(servers) if loss == "recreated" else JournalBackend(store).delete()
        open_study(store).optimize(identity, n_trials=3)
    new = open_study(store)
    running = new.ask()
    value = identity(running)
    assert running.number == lost.number == 3

    with pytest.raises(kv.HistoryGone, match="make a new JournalBackend"):
        old._storage.set_trial_state_values(lost._trial_id, optuna.trial.TrialState.COMPLETE, [lost_value])
    for call in (old.ask, lambda: old.trials, lambda: old.tell(lost, lost_value), lambda: lost.set_user_attr("a", 1)):
        with pytest.raises(kv.HistoryGone):
            call()
    new.tell(running, value)
    for study in (new, open_study(store)):
        assert [trial.value == trial.params["x"] for trial in study.trials] == [True] * 4


def test_a_worker_that_has_lost_nothing_continues(store: kv.Client, servers: WatchedServers) -> None:
    study = open_study(store)
    value = identity(trial := study.ask())
    saved = servers.group.save()
    open_study(store).optimize(identity, n_trials=2)
    restore(servers, saved)
    study.tell(trial, value)
    study.optimize(identity, n_trials=1)
    assert [trial.value == trial.params["x"] for trial in open_study(store).trials] == [True] * 2


def test_a_trial_that_is_lost_before_it_is_read_is_not_taken_for_the_one_before(
    store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    study = open_study(store)
    study.ask()
    saved = servers.group.save()
    after_call(monkeypatch, JournalBackend, "append_logs", lambda: restore(servers, saved))
    with pytest.raises(kv.HistoryGone):
        study.ask()


@pytest.mark.parametrize("first_call", ["write", "read"])
def test_a_pickled_trial_is_as_outdated_as_its_original(first_call: str) -> None:
    with memory_store() as store:
        pickled = pickle.dumps(open_study(store).ask())
        JournalBackend(store).delete()
        new = open_study(store)
        new.ask()
        trial = pickle.loads(pickle.dumps(pickle.loads(pickled)))
        with pytest.raises(kv.HistoryGone):
            trial.set_user_attr("a", 1) if first_call == "write" else trial.study.get_trials()
        assert [trial.user_attrs for trial in new.trials] == [{}]


def test_a_restore_between_two_pages_ends_the_read(
    store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "PAGE_RECORDS", 2)
    saved = servers.group.save()
    JournalBackend(store).append_logs([{"old": number} for number in range(3)])
    logs = JournalBackend(store).read_logs(0)
    assert [next(logs), next(logs)] == [{"old": 0}, {"old": 1}]
    restore(servers, saved)
    JournalBackend(store).append_logs([{"new": 0}])
    with pytest.raises(kv.HistoryGone):
        next(logs)


def test_a_reader_from_the_beginning_notices_other_records(store: kv.Client, servers: WatchedServers) -> None:
    saved, backends = servers.group.save(), [JournalBackend(store), JournalBackend(store)]
    JournalBackend(store).append_logs([{"old": 0}])
    assert [list(backend.read_logs(0)) for backend in backends] == [[{"old": 0}]] * 2
    restore(servers, saved)
    for backend in backends:  # first an empty journal, then one of the same length
        with pytest.raises(kv.HistoryGone):
            list(backend.read_logs(0))
        JournalBackend(store).append_logs([{"new": 0}])


@pytest.mark.parametrize("after", ["put", "count"])
def test_a_large_record_that_loses_a_part_stops_no_reader(
    store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch, after: str
) -> None:
    saved = servers.group.save()
    after_call(monkeypatch, kv.Client, after, lambda: restore(servers, saved))
    with pytest.raises(kv.HistoryGone):
        JournalBackend(store).append_logs([{"n": "x" * 2**20}])
    assert list(JournalBackend(store).read_logs(0)) == []
