"""The tables that compare the simulation with Ray."""

from __future__ import annotations

from benchmarks import simulation
from benchmarks.shapes.turns import Results
from raft_actors import Durations

KILLS = {"elect_ms count": 100, "elect_ms p50": 800, "elect_ms p90": 1000, "gap_ms p50": 1000}
RESULTS: Results = {
    "fit": {"ray": [{"0 p50_ms": 6}], "simulated": [{"0 p50_ms": 3}]},
    "sweep": {
        "ray": [{"results_s": 100, "took_s": 105, "0.1 p99_ms": 600}],
        "simulated": [{"results_s": 10, "took_s": 21}],
        "seeds": [{"0.1 p99_ms": 700, "0.1 p99_ms_lowest": 400}],
    },
    "kills": {
        "ray": [{"results_s": 300, "took_s": 320, **KILLS}],
        "simulated": [{"results_s": 10, "took_s": 20}],
        "seeds": [KILLS | {"elect_ms p90": 900, "gap_ms p50": 1200}],
    },
}


def test_each_target_is_judged_and_a_difference_counts_in_both_directions() -> None:
    assert [row["reached"] for row in simulation.speed_rows(RESULTS)] == ["aim", "must", "must", "MISSED"]
    differences = [(row["difference"], row["reached"]) for row in simulation.kill_rows(RESULTS)]
    assert differences == [("+0.0 %", "aim"), ("-10.0 %", "must"), ("+20.0 %", "MISSED")]


def test_the_fit_scales_only_what_a_run_without_faults_shows() -> None:
    advice = simulation.fit_advice(RESULTS)
    assert f"link_ms={tuple(round(2 * ms, 2) for ms in Durations().link_ms)}" in advice
    assert "restart_ms" not in advice
