"""On Ray, as in a simulation, a fault stays with the machine that it has hit, and a network covers every member."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from raft_actors import FaultFailed, faults, kv
from raft_actors.faults import Faults
from tests.support.cluster.world import FAST, PATIENCE_S, eventually, shutting_down

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

NAME = "faulted-members"


@pytest.fixture(scope="module")
def store(ray_cluster: None, module_data_dir: str) -> Iterator[kv.Client]:
    with (
        shutting_down(NAME),
        kv.start(NAME, data_dir=module_data_dir, config=kv.Config(raft=FAST), faults=True) as client,
    ):
        yield client


@pytest.fixture
def injector(store: kv.Client) -> Iterator[Faults]:
    with faults.connect(NAME, timeout_s=PATIENCE_S) as found:
        yield found


@pytest.mark.parametrize(
    "hit",
    [
        Faults.isolate,
        lambda injector, member: injector.slow_disk(member, 50),
        lambda injector, member: injector.pause(member, for_s=600),
        lambda injector, member: injector.kill(member, stay_down=True),
    ],
    ids=["isolate", "slow_disk", "pause", "stay_down"],
)
def test_a_fault_ends_with_its_members_replacement(injector: Faults, hit: Callable[[Faults, int], object]) -> None:
    member = injector.pick("follower", timeout_s=PATIENCE_S)
    hit(injector, member)
    kv.membership(NAME).replace(member, timeout_s=2 * PATIENCE_S)
    assert injector.faults()[-1]["t_end"] is not None

    injector.kill(member)  # finds the new member's processes
    assert injector.faults()[-1]["params"]["took_effect"]
    kv.membership(NAME).wait_for_all(timeout_s=PATIENCE_S)


def test_a_matrix_needs_a_row_for_a_member_until_that_is_removed(injector: Faults) -> None:
    injector.network("large", round_trip_ms=[[4] * 5] * 5)
    injector.network("small", round_trip_ms=[[4] * 3] * 3)
    added = kv.membership(NAME).add(timeout_s=2 * PATIENCE_S)
    with pytest.raises(FaultFailed, match="'small' has no row for member 3"):
        injector.check()
    with pytest.raises(FaultFailed, match="no row for member 3, so no fault was added"):
        injector.network("small", round_trip_ms=[[4] * 3] * 3)

    injector.isolate(added)
    kv.membership(NAME).remove(added, timeout_s=PATIENCE_S)
    eventually(lambda: injector.faults()[-1]["t_end"] is not None)
    injector.network("small", round_trip_ms=[[4] * 3] * 3)
