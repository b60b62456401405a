"""The table of the client on a bad network, and some of its trials as tests of the whole client."""

from __future__ import annotations

import pytest

from benchmarks import network_trials
from benchmarks.bad_networks import target_rows

pytestmark = pytest.mark.cpu_only


def test_a_higher_rate_and_a_lower_latency_are_better_and_a_failure_misses_the_target() -> None:
    rows = target_rows(
        {
            "loss-20": {"base": [{"p90": 900, "failed": 0}], "here": [{"p90": 950, "failed": 1}]},
            "blocking": {"base": [{"rate": 10}], "here": [{"rate": 8}]},
            "collapse": {"base": [{"last rate": 0}], "here": [{"last rate": 20}]},
        }
    )
    judged = [(row["times better"], row["reached"]) for row in rows]
    assert judged == [("0.95", "must"), ("-", "MISSED"), ("0.80", "MISSED"), ("-", "-")]


def test_a_failure_in_any_trial_of_the_far_tail_misses_the_target() -> None:
    fine, failed = {"p99.9": 50, "failed": 0}, {"p99.9": 50, "failed": 1}
    rows = target_rows({"puts-10": {"base": [fine], "here": [fine]}, "gets-10": {"base": [fine], "here": [failed]}})
    assert (rows[-1]["here"], rows[-1]["reached"]) == ("1", "MISSED")


@pytest.mark.parametrize(("syncs", "reached"), [(2, "aim"), (3, "must"), (3.1, "MISSED")])
def test_a_limit_holds_for_the_worst_seed_whatever_the_base_does(syncs: float, reached: str) -> None:
    (row,) = target_rows({"slow-commit": {"base": [{"slowest": 13}], "here": [{"slowest": 1}, {"slowest": syncs}]}})
    assert row["reached"] == reached


@pytest.mark.slow
def test_a_store_whose_queue_is_three_seconds_long_serves_at_least_half_its_capacity() -> None:
    assert network_trials.overload(members=1, call_ms=45, share=0, seed=0)["last rate"] >= 1000 / 45 / 2


@pytest.mark.slow
def test_a_blocking_caller_does_not_wait_for_a_timeout_at_each_loss() -> None:
    """That would allow about 14 calls a second."""
    assert network_trials.blocking(share=0.05, seed=0, seconds=4)["rate"] >= 3 * 14


@pytest.mark.slow
@pytest.mark.parametrize("op", network_trials.MIXED)
def test_neither_a_first_loss_nor_a_run_of_losses_costs_a_timeout(op: str) -> None:
    with network_trials.simulated(seed=0) as trial:
        trial.sim.faults.drop(request=0.3, method="submit" if op == "put" else "query")
        (load := trial.new_load()).counted(trial.store, 100, [op])
    assert 40 <= max(load.took_ms) < 400


@pytest.mark.slow
def test_concurrent_puts_to_a_distant_group_take_about_as_long_as_a_lone_put() -> None:
    figures = network_trials.distance(seed=0)
    assert max(figures["early put"], figures["put"]) <= 1.25 * figures["lone"]


@pytest.mark.slow
def test_the_reads_of_a_distant_client_take_about_one_round_trip() -> None:
    assert network_trials.distant_client(seed=0)["p90"] <= 50


@pytest.mark.long
def test_no_mixed_write_of_a_busy_key_fails() -> None:
    assert network_trials.busy_key(seed=0) == {"appends failed": 0, "deletes failed": 0}


@pytest.mark.long
def test_a_snapshot_crosses_a_lossy_network() -> None:
    """32 slices, of which about six are lost. A timeout of 2 s for each loss would take 12 s."""
    took_s = [network_trials.lagging_follower(256, 0.1, seed, slice_bytes=2**17)["slowest"] for seed in range(3)]
    assert min(took_s) < 6
    assert max(took_s) < 40
