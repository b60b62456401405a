"""Tests on real Ray which starts count the time for which a store was stopped."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import ray

from raft_actors import kv
from raft_actors.cluster.members.actors import peers_of, servers_of
from raft_actors.kv.admin.backup import SavedStore
from raft_actors.storage.backups import BackupReader
from tests.support.cluster.world import FAST, PATIENCE_S, actors_of, eventually, keeper_of, shutting_down

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

HOUR_S = 3600
DAY_S = 24 * HOUR_S


def start(name: str, data_dir: str, **options: Any) -> kv.Client:
    return kv.start(name, data_dir=data_dir, config=kv.Config(raft=FAST), start_timeout_s=PATIENCE_S, **options)


def set_clocks(name: str, errors_s: list[int]) -> None:
    """Lets each member's wall clock be off by that much until the store stops. The servers notice at once."""

    def set_peers(peer: Any, error_s: int) -> None:
        true = peer.wall_clock
        peer.wall_clock = lambda: (true()[0] + error_s * 1000, true()[1])

    def set_servers(actor: Any, error_s: int) -> None:
        clocks = actor._server.wall_clocks
        clocks._wall_ms = lambda: time.time_ns() // 1_000_000 + error_s * 1000
        for member_id, peer in peers.items():
            asyncio.run(clocks.ask(member_id, peer))

    peers = peers_of(name)
    ray.get([peer.__ray_call__.remote(set_peers, errors_s[each]) for each, peer in peers.items()])
    ray.get([server.__ray_call__.remote(set_servers, errors_s[each]) for each, server in servers_of(name).items()])


def kill(name: str) -> None:
    """Ends the store as the end of its Ray cluster would."""
    ray.kill(keeper_of(name))
    for actor in [*peers_of(name).values(), *servers_of(name).values()]:
        ray.kill(actor)
    eventually(lambda: not actors_of(name))


def test_a_killed_stores_keys_have_expired_when_its_next_start_returns(group_name: str, data_dir: str) -> None:
    with start(group_name, data_dir, members=1) as store:
        for part in range(8):  # more than one entry removes
            store.put_many({f"gone/{part}/{number}": 1 for number in range(5_000)}, ttl_s=20, timeout_s=PATIENCE_S)
        store.put("kept", 1, ttl_s=HOUR_S)
        due_s = time.monotonic() + 20
        kill(group_name)
    time.sleep(max(0, due_s + 2 - time.monotonic()))  # the stop itself
    with start(group_name, data_dir) as store:
        assert (store.count("gone/"), store.get("kept")) == (0, 1)


def test_one_wrong_clock_expires_no_key(group_name: str, data_dir: str) -> None:
    with start(group_name, data_dir, members=3) as store:
        leader = kv.status(group_name).leader
        set_clocks(group_name, [-DAY_S * (each == leader) for each in range(3)])
        store.put("hour", 1, ttl_s=HOUR_S)
        kill(group_name)
    with start(group_name, data_dir) as store:
        assert store.get("hour") == 1
        set_clocks(group_name, [-DAY_S] * 3)  # so a day passes until the next start
        store.put("week", 1, ttl_s=7 * DAY_S)
        kill(group_name)
    with start(group_name, data_dir) as store:
        assert list(store.scan()) == ["week"]


def test_only_a_restore_of_the_newest_state_counts_the_stop(group_name: str, data_dir: str, tmp_path: Path) -> None:
    archive, backup = tmp_path / "archive", str(tmp_path / "backup")
    with start(group_name, data_dir, members=1, storage_path=archive) as store:
        set_clocks(group_name, [-DAY_S])  # so a day passes until the next start
        store.put("hour", 1, ttl_s=HOUR_S)
        store.put("week", 1, ttl_s=7 * DAY_S)
        store.flush(timeout_s=PATIENCE_S)
        before = datetime.now(UTC)
        kv.shutdown(group_name, delete_data=True)

    source = kv.RestoreConfig(source=f"{archive}/{group_name}")
    with shutting_down(name := f"{group_name}-copy"), start(name, data_dir, members=1, restore=source) as copy:
        assert list(copy.scan()) == ["hour", "week"]

    with start(group_name, data_dir, storage_path=archive) as store:
        assert (store.began, list(store.scan())) == ("restored", ["week"])
        kv.admin.save_snapshot(group_name, backup)
        kv.shutdown(group_name)
    with closing(BackupReader(backup)) as reader:
        ((key, _),) = SavedStore(reader).items()
    assert getattr(key, "ttl_s", None) == pytest.approx(6 * DAY_S, abs=HOUR_S)

    with start(group_name, data_dir, storage_path=archive, restore=kv.RestoreConfig(point=before)) as store:
        assert list(store.scan()) == ["hour", "week"]
