"""Tests that the chaos campaign's final checks (verdict.py) detect lost keys, unexpected keys and missing records."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import ray

from raft_actors import kv
from raft_actors.client import shared_client
from raft_actors.client.sender import GroupClient
from raft_actors.kv.config import Limits
from raft_actors.kv.server.machine import KVMachine
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.campaigns.chaos import verdict
from tests.campaigns.chaos.driver import FAREWELL, KEYS, WINDOW_S, keys_since
from tests.campaigns.chaos.verdict import PAGE_KEYS, check_final_state, check_history
from tests.support.analysis.runs import leaders_commit
from tests.support.client.world import FakeGroup, FakeServers

MEMBERS = 3
CLIENT = "c0"
WINDOWS = 16
"""The key windows in a segment: enough that the keys do not fit into one recorded row."""


class Store(FakeServers):
    """A fake store whose members can be read individually, and can lose keys."""

    def __init__(self) -> None:
        super().__init__(FakeGroup(machine=lambda: KVMachine(Limits())))
        self.unseen = kv.Client("test", make_client=lambda: GroupClient("test", self))
        """A client whose operations are not recorded."""
        self.forgotten: tuple[int, str] | None = None
        """A member, and the key that it has lost."""
        self.silent: int | None = None
        """This member is not found."""
        self.began_s = time.time() - WINDOWS * WINDOW_S

    def handles(self, timeout_s: float) -> list[Any]:
        found = [each for each in range(MEMBERS) if each != self.silent]
        return [SimpleNamespace(get_versioned=SimpleNamespace(remote=self._reader(each))) for each in found]

    def _reader(self, member: int) -> Callable[[str, str], Any]:
        return lambda key, _: None if (member, key) == self.forgotten else self.unseen.get_versioned(key)


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    """A fake store whose members report equal states."""
    row = SimpleNamespace(id=0, last_applied=9, state_hash="aa")
    monkeypatch.setattr(kv, "status", lambda group: SimpleNamespace(members=[row] * MEMBERS))
    monkeypatch.setattr(ray, "get", lambda refs, timeout: refs)
    store = Store()
    monkeypatch.setattr(verdict, "_began_s", lambda group: store.began_s)
    yield store
    shared_client.close_all()


def run_checks(
    store: Store,
    runs: Path,
    lost: Callable[[list[str]], object],
    *,
    is_cut_off: bool = False,
    leaders: tuple[int, ...] = (0,),
) -> tuple[list[str], list[str]]:
    """Writes every key, calls `lost`, and returns the findings of the state check and of the history check.

    With `is_cut_off`, the record lacks the client's last rows. The `leaders` all lead term 1.
    """
    with RunWriter(runs / "run", RunFacts(cluster_size=MEMBERS)) as writer:
        for member in leaders:
            writer.record("logs", leaders_commit(member))
        recorded = kv.Client("test", label=CLIENT, make_client=lambda: GroupClient("test", store), record=writer)
        keys = keys_since(store.began_s)
        assert len(keys) > WINDOWS * KEYS > PAGE_KEYS
        for key in keys:
            recorded.put(key, f"of {key}")
        lost(keys)
        problems = list(check_final_state(recorded))
        if not is_cut_off:
            recorded.get(FAREWELL)
    return problems, [text for _, text in check_history(runs, [CLIENT], 1.0, [])[0]]


def test_a_correct_run_has_no_findings(store: Store, tmp_path: Path) -> None:
    assert run_checks(store, tmp_path, lambda keys: None) == ([], [])


def test_the_history_check_detects_keys_that_all_members_lost(store: Store, tmp_path: Path) -> None:
    problems, judgement = run_checks(store, tmp_path, lambda keys: [store.unseen.delete(key) for key in keys[:KEYS]])
    assert problems == []
    assert "its calls have no order" in judgement[0]


def test_two_leaders_of_a_term_are_noticed(store: Store, tmp_path: Path) -> None:
    _, (judgement,) = run_checks(store, tmp_path, lambda keys: None, leaders=(0, 2))
    assert "members 0 and 2 led term 1" in judgement


def test_the_state_check_detects_a_key_that_one_member_lost(store: Store, tmp_path: Path) -> None:
    problems, judgement = run_checks(store, tmp_path, lambda keys: setattr(store, "forgotten", (1, keys[3])))
    assert len(problems) == 1
    assert "by the members themselves" in problems[0]
    assert judgement == []


def test_members_that_could_not_be_asked_are_noticed(store: Store, tmp_path: Path) -> None:
    store.silent = 2
    problems, _ = run_checks(store, tmp_path, lambda keys: None)
    assert problems == ["only 2 of 3 members could be asked"]


def test_last_rows_that_are_missing_are_noticed(store: Store, tmp_path: Path) -> None:
    _, judgement = run_checks(store, tmp_path, lambda keys: None, is_cut_off=True)
    assert judgement == [f"of ['{CLIENT}']: what they were told in the end nobody judged"]


def test_a_key_that_no_client_wrote_is_noticed(store: Store, tmp_path: Path) -> None:
    problems, _ = run_checks(store, tmp_path, lambda keys: store.unseen.put("stranger", 1))
    assert problems == ["keys that no client wrote: ['stranger']"]
