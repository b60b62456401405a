"""Dataframes, statistics, plots and a linearizability check for a recorded run.

A store that is started with `kv.start(record_dir=...)` records its operations, elections and faults. Reading the run
needs pandas and pyarrow, and neither Ray nor the cluster.

Example:
    from raft_actors import analysis

    run = analysis.load_run(path)  # a run's directory, or a folder of runs for the newest
    print(analysis.summary(run))
    analysis.write_report(run, analysis.check_run(run), "report.html")

The names, by purpose:

- Load: `load_run` returns a `Run`; `concat` joins runs; `detail` reads a JSON column.
- Latency and throughput: `summary`, `percentiles`, `rate`, `ecdf`, `phases`, `compare`.
- Why it was slow: `explain`, `plot_breakdown`.
- Outages: `unavailability`, `leader_gaps`, `elections`.
- Replication: `replication_lag`, `rpc_latency`, `batch_sizes`.
- Durable actors: `call_times`, `attribute_writes`, `actor_crashes`.
- Correctness: `check_run` returns a `RunVerdict`; `save_timeline` draws a violation; `write_porcupine` exports calls.
- Raft's safety properties: `check_raft` returns a `RaftVerdict`.
- Watch it: `Run.replay` returns a `Replay`.
- Figures and pages: `overview`, `resources`, the `plot_*` functions, `write_report`, `write_comparison`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports
from raft_actors._version import __version__ as __version__
from raft_actors.analysis import extra as _extra
from raft_actors.errors import ConfigError as ConfigError
from raft_actors.errors import RunError as RunError

if __name__ == "analysis":
    raise ImportError("Write `from raft_actors import analysis`: this would be a second copy, with classes of its own.")

# These names are imported on first use, so that the package loads without pandas.
if TYPE_CHECKING:
    from raft_actors.analysis.checker.by_version import OrderVerdict as OrderVerdict
    from raft_actors.analysis.checker.history import Call as Call
    from raft_actors.analysis.checker.history import Op as Op
    from raft_actors.analysis.checker.history import Outcome as Outcome
    from raft_actors.analysis.checker.porcupine import write_porcupine as write_porcupine
    from raft_actors.analysis.checker.raft import RaftVerdict as RaftVerdict
    from raft_actors.analysis.checker.raft import RaftViolation as RaftViolation
    from raft_actors.analysis.checker.raft import check_raft as check_raft
    from raft_actors.analysis.checker.search import Judgement as Judgement
    from raft_actors.analysis.checker.search import Spent as Spent
    from raft_actors.analysis.checker.search import Verdict as Verdict
    from raft_actors.analysis.checker.verdict import RunVerdict as RunVerdict
    from raft_actors.analysis.checker.verdict import check_run as check_run
    from raft_actors.analysis.checker.verdict import run_calls as run_calls
    from raft_actors.analysis.frames import detail as detail
    from raft_actors.analysis.joined import concat as concat
    from raft_actors.analysis.load import close_run as close_run
    from raft_actors.analysis.load import frame_from_rows as frame_from_rows
    from raft_actors.analysis.load import load_run as load_run
    from raft_actors.analysis.plots.actors import plot_actor_crashes as plot_actor_crashes
    from raft_actors.analysis.plots.actors import plot_attribute_writes as plot_attribute_writes
    from raft_actors.analysis.plots.actors import plot_call_times as plot_call_times
    from raft_actors.analysis.plots.breakdown import plot_breakdown as plot_breakdown
    from raft_actors.analysis.plots.figures import overview as overview
    from raft_actors.analysis.plots.figures import plot_lag as plot_lag
    from raft_actors.analysis.plots.figures import plot_latency as plot_latency
    from raft_actors.analysis.plots.figures import plot_members as plot_members
    from raft_actors.analysis.plots.figures import plot_percentiles as plot_percentiles
    from raft_actors.analysis.plots.figures import plot_rate as plot_rate
    from raft_actors.analysis.plots.figures import plot_samples as plot_samples
    from raft_actors.analysis.plots.figures import plot_tail as plot_tail
    from raft_actors.analysis.plots.figures import plot_tails as plot_tails
    from raft_actors.analysis.plots.figures import resources as resources
    from raft_actors.analysis.plots.logs import plot_logs as plot_logs
    from raft_actors.analysis.plots.messages import plot_messages as plot_messages
    from raft_actors.analysis.plots.report import write_comparison as write_comparison
    from raft_actors.analysis.plots.report import write_report as write_report
    from raft_actors.analysis.plots.sweep import plot_sweep as plot_sweep
    from raft_actors.analysis.plots.violation import save_timeline as save_timeline
    from raft_actors.analysis.replay import Replay as Replay
    from raft_actors.analysis.run import Run as Run
    from raft_actors.analysis.stats.actors import actor_crashes as actor_crashes
    from raft_actors.analysis.stats.actors import attribute_writes as attribute_writes
    from raft_actors.analysis.stats.actors import call_times as call_times
    from raft_actors.analysis.stats.comparison import compare as compare
    from raft_actors.analysis.stats.outages import leader_gaps as leader_gaps
    from raft_actors.analysis.stats.outages import unavailability as unavailability
    from raft_actors.analysis.stats.parts import explain as explain
    from raft_actors.analysis.stats.replication import batch_sizes as batch_sizes
    from raft_actors.analysis.stats.replication import elections as elections
    from raft_actors.analysis.stats.replication import replication_lag as replication_lag
    from raft_actors.analysis.stats.replication import rpc_latency as rpc_latency
    from raft_actors.analysis.stats.series import ecdf as ecdf
    from raft_actors.analysis.stats.series import percentiles as percentiles
    from raft_actors.analysis.stats.series import rate as rate
    from raft_actors.analysis.stats.summary import phases as phases
    from raft_actors.analysis.stats.summary import summary as summary
else:
    _find, __dir__, __all__ = lazy_exports(globals())

    def __getattr__(name: str) -> object:
        try:
            return _find(name)
        except ModuleNotFoundError as missing:
            if missing.name in _extra.PACKAGES:
                _extra.require_package(missing.name)
            raise
