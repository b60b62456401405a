"""`discovery.group_options` asks a group's keeper actor for the group's options, and caches them. Ray is a fake."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raft_actors import __version__, kv
from raft_actors.client import discovery
from raft_actors.errors import UnknownStore
from raft_actors.kv.lifecycle import store_options


class Keeper:
    """A fake handle of the keeper, which counts its calls."""

    def __init__(self, settings: str | None, **others: object) -> None:
        self.calls = 0
        self._answer = {"version": __version__, "settings": settings, "record_dir": None, "recorded": False, **others}
        self.options = SimpleNamespace(remote=self._options)

    def _options(self) -> dict[str, object]:
        self.calls += 1
        return self._answer


@pytest.fixture
def ray(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    ray = SimpleNamespace(keeper=Keeper("01"), connection="first")
    monkeypatch.setattr(discovery, "_answers", {})
    monkeypatch.setattr(discovery, "require_ray", lambda: None)
    monkeypatch.setattr(discovery, "connection", lambda: ray.connection)
    monkeypatch.setattr(discovery, "find_actor", lambda name: ray.keeper)
    monkeypatch.setattr(discovery, "members_with", lambda *_: set())
    monkeypatch.setattr(discovery, "unknown_store", UnknownStore.of)
    monkeypatch.setattr(discovery, "result_of", lambda ref, timeout_s: ref)
    return ray


def connect() -> str | None:
    return discovery.group_options("g", 0.0, may_be_old=True)["settings"]


def test_options_are_cached_per_ray_connection_if_the_caller_allows_it(ray: SimpleNamespace) -> None:
    assert (connect(), connect(), ray.keeper.calls) == ("01", "01", 1)
    discovery.group_options("g", 0.0)
    assert ray.keeper.calls == 2
    ray.connection = "second"
    assert (connect(), ray.keeper.calls) == ("01", 3)


def test_cached_options_are_dropped_when_the_keeper_is_gone(ray: SimpleNamespace) -> None:
    connect()
    ray.keeper = None
    with pytest.raises(UnknownStore):
        connect()
    ray.keeper = Keeper("02")
    assert connect() == "02"


@pytest.mark.parametrize("keeper", [Keeper(None), Keeper("01", record_dir="runs")], ids=["settings", "recorder"])
def test_an_incomplete_answer_is_not_cached(ray: SimpleNamespace, keeper: Keeper) -> None:
    ray.keeper = keeper
    connect()
    connect()
    assert keeper.calls == 2


def test_a_process_connects_while_a_restorer_has_the_keepers_name(ray: SimpleNamespace) -> None:
    """A restore or a recovery runs. A restorer answers with the bare options, without the keys that a keeper adds."""
    ray.keeper.options.remote = store_options("g", kv.Config(), data_dir=None, members=3).public
    assert connect() == kv.Config().settings().hex()


def test_the_cache_is_bounded(ray: SimpleNamespace) -> None:
    for _ in range(discovery.KEEPERS_MAX + 1):
        ray.keeper = Keeper("01")
        connect()
    assert len(discovery._answers) <= discovery.KEEPERS_MAX
