"""On Ray, a member that restarts without a majority gives no stale read from its empty state."""

from __future__ import annotations

import pytest
import ray

from raft_actors import faults, kv
from tests.support.cluster.world import FAST, PATIENCE_S, eventually, shutting_down

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]

NAME = "survivor"


@pytest.mark.usefixtures("ray_cluster")
def test_a_restarted_survivor_gives_no_stale_read_until_there_is_a_leader(module_data_dir: str) -> None:
    with (
        shutting_down(NAME),
        kv.start(NAME, members=2, faults=True, data_dir=module_data_dir, config=kv.Config(raft=FAST)) as store,
    ):
        inject, survivor = faults.connect(NAME), store.servers[1]
        store.put("mode", "live", timeout_s=PATIENCE_S)
        eventually(lambda: ray.get(survivor.get.remote("mode", consistency="stale")) == "live")
        inject.kill(0, stay_down=True)
        assert store.get("mode", consistency="stale", timeout_s=PATIENCE_S) == "live"

        old_pid = ray.get(survivor.status.remote())["pid"]
        inject.kill(1)
        eventually(lambda: (row := ray.get(survivor.status.remote()))["pid"] != old_pid and row["attached"])
        with pytest.raises(kv.OperationError, match="has not caught up since its start"):
            ray.get(survivor.get.remote("mode", consistency="stale"))

        def is_rejected() -> bool:
            with pytest.raises(kv.OperationError) as failure:
                store.count(consistency="stale", timeout_s=2)
            return "has not caught up" in str(failure.value)

        eventually(is_rejected)
        inject.restart(0)
        assert store.get("mode", consistency="stale", timeout_s=PATIENCE_S) == "live"
