"""The report of an experiment that `raft-kv bench --seeds` has repeated. page.py has the HTML."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Literal

import pandas as pd
from matplotlib.axes import Axes

from raft_actors.analysis.answers import Finding
from raft_actors.analysis.checker.search import Judgement
from raft_actors.analysis.frames import SIMULATED_SEED
from raft_actors.analysis.plots.figures import of_seeds, plot_tail, without_pyplot
from raft_actors.analysis.plots.page import command, headline, link, picture, table, write_page
from raft_actors.analysis.replay import REPLAY
from raft_actors.analysis.stats.seeds import SEED, with_ranges
from raft_actors.analysis.wording import percent

TONES: Final[dict[Judgement, Literal["good", "bad", "open"]]] = {
    Judgement.OK: "good",
    Judgement.ILLEGAL: "bad",
    Judgement.UNKNOWN: "open",
}
SEEDS_NOTE: Final = "Each run is in a folder beside this page. `raft-analysis report` writes its own report."


@without_pyplot()
def write_seeds_report(
    path: Path,
    line: str,
    subtitle: str,
    verdict: tuple[Judgement, str],
    plot: Callable[[], Axes],
    results: pd.DataFrame,
    note: str,
    seeds: Sequence[Mapping[str, Any]],
    replayed: Path,
) -> None:
    """Writes the page. `line` is the command, `results` may have ranges, and `seeds` has a row for each run.
    `replayed` is the folder of the run that has a replay."""
    judgement, sentence = verdict
    parts = [
        command(line),
        link(f"{replayed.name}/{REPLAY}", f"Watch the replay of {replayed.name}"),
        headline(Finding(TONES[judgement], sentence)),
        picture("", plot().figure, alt="The results of all seeds"),
        table("", with_ranges(results), note),
        table("Runs", pd.DataFrame(seeds), SEEDS_NOTE),
    ]
    write_page(path, path.parent.name, subtitle, parts)


def plot_costs(costs: Mapping[Any, pd.DataFrame], names: list[str], *, is_simulated: bool) -> Axes:
    """Plots the share of kills whose election, and whose gap, took longer than each time. `costs` has each run's
    `unavailability`, by a key with a part for each of `names`, the last of which is the seed."""
    rows = pd.concat(costs, names=names).reset_index(names)
    times = rows.melt(names, ["elect_ms", "gap_ms"], var_name="measure", value_name="latency_ms")
    times = times.assign(status="ok", **{SIMULATED_SEED: times[SEED]} if is_simulated else {})
    axes = plot_tail(times, ["measure", *names[:-1]])
    axes.set(xscale="linear", yscale="linear", xlabel="ms", ylabel="share of kills that took longer", ylim=(0, 1.02))
    axes.yaxis.set_major_formatter(lambda share, _: percent(share))
    axes.set_title(f"What a killed leader costs{of_seeds(rows[SEED].nunique())}", loc="left", fontsize=10)
    return axes
