"""Three Ray nodes on one machine, as users first rehearse the loss of a node (tests/support/cluster/one_machine.py)."""

import pytest

from tests.support.cluster.world import run_scenario

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]


def test_each_node_gets_a_member_and_the_store_survives_the_loss_of_one(module_data_dir):
    saw = run_scenario("one_machine.py", module_data_dir)
    for peers, servers in (saw["new"], saw["resumed"]):
        assert (sorted(peers), servers) == (["a", "b", "c"], peers)
    assert (saw["value"], set(saw["without c"]), saw["left"]) == (1, {"a", "b"}, [])
