"""`Run`: a store's recorded activity as nine pandas dataframes, plus metadata. `load_run` returns it.

The frames hold the clients' operations and spans, the members' events, the injected faults, the RPCs, samples of
each member, the changes of its log, and the calls and commits of durable actors. The statistics are in stats/,
beginning with summary.py. This file only works out whether the recording is incomplete (its *gaps*).
"""

from __future__ import annotations

import html
import json
import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import pandas as pd

from raft_actors.analysis.actor_processes import ActorProcess, actor_processes
from raft_actors.analysis.extra import require_pandas_version
from raft_actors.analysis.overloads import overloads
from raft_actors.analysis.replay import Replay
from raft_actors.analysis.terminal import printable
from raft_actors.analysis.wording import counted, simulated
from raft_actors.common.checks import checked, number
from raft_actors.errors import ConfigError
from raft_actors.recording.schema import FRAMES

if TYPE_CHECKING:
    from matplotlib.figure import Figure

require_pandas_version(pd.__version__)  # here, because all code that takes a run or its frames imports this module


GAPS: Final = {
    "dropped": "rows of {} were dropped when they were recorded",
    "malformed": "rows of {} were malformed when they were recorded",
    "lines_unreadable": "lines of {} cannot be read and are left out",
}
"""The entries of `Run.meta` that count lost rows by frame, each with the end of the sentence that reports a count."""
ACTORS_NAMED_MAX: Final = 3
LABELS_NAMED_MAX: Final = 10
REPR_VALUES_MAX: Final = 6
MOMENT: Final = number("seconds since the run began, at least 0", lambda s: 0 <= s < math.inf)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class Run:
    """A recorded run: one dataframe for each kind of row, and the run's metadata.

    Every frame has the columns and dtypes of the schema, even if it is empty. Its column `run_uid` identifies the run,
    so that the statistics can tell apart runs that pandas has joined.

    Each frame is sorted by its own time column (ops by `t_invoke`), regardless of the order of writing, and indexed 0
    to n - 1, so `rolling`, `diff`, `shift` and line plots work directly.

    A value is recorded as its kind, its size, and a hash whose random key is in no file, so a reader can neither
    compute a value nor confirm a guess. Durable actors' arguments, results and error messages are never recorded. A run
    still shows keys, entities' ids, the names of timers, locks and queues, the names and tags of spans, and what
    follows from the operations, such as a count of increments.

    If `meta["reveals_values"]` is true, as with `record_values`, in a simulation, and for `raft-kv demo` and the
    experiments of `raft-kv bench`, strings, bytes and lists that are read can be recorded whole, up to 4 MiB per
    process. The fingerprints then also give away any value of up to 16 bytes, and 16 bytes of a longer one to a reader
    who knows the rest. Durable actors' states keep the default hash.

    Other machines' clocks are corrected, within `meta["clock_bounds_ns"]`. `rpcs.src` and `faults.target` mix ints with
    strings, so after your own `groupby` or `pandas.concat`, cast them to "string" before `to_parquet`.

    Example:
        run = analysis.load_run(path)
        slowest = run.ops.nlargest(10, "latency_ms")
    """

    path: Path
    ops: pd.DataFrame
    """The clients' operations, except background renewals of leases.

    Inside a span, they have the protocol's names. In an `acquire` or a barrier's `wait`, `enter` joins the waiters,
    `standing` and `confirm` check the position, and `withdraw` gives up. A lease has `grant_lease` and `end_lease`. A
    queue's `put` is an `enqueue`, and `await_room` while the queue is full.
    """
    spans: pd.DataFrame
    rpcs: pd.DataFrame
    """The calls between members, and from clients to servers.

    A dropped call's latency lasts until that call fails. Unsent and open calls, a server's report that its Raft process
    has died, and a killed member's last half second have no rows.
    """
    events: pd.DataFrame
    """What happened to the members and the durable actors. These kinds have details:

    - `snapshot`: `bytes`, `ms`.
    - `error`: `why` a member stopped.
    - `stall`: at its end: `process` (peer, server, disk, driver, or machine if overloaded), `ms`, `cpu_ms`; the `node`
      of another machine than the recorder's.
    - `load_unknown`: `why` the recorder could not measure a machine's load; `node`.
    - `step_start`, `step_end`: a marked step.
    - `membership`, `transfer`: a member's `slot`, and what it `was` and `is`; the member that the leader hands over
      `to`.
    - `actor_start`, `actor_restart`: before `__init__`: `key`, `class_name`, `process`, `sender`.
    - `actor_loaded`, `actor_reloaded`: `load_ms`. At a start, it covers `__init__`, reading the state and the start's
      commit.
    - `actor_last_seen`: a process's last report before it fell silent: its id `sender`, `has_unsent_rows`.
    - `collection`: `live` and `sleeping` entities, `overdue` and `failing` messages; at most every 5 s.
    - `host_start`, `host_stop`: a collection's `host` and `generation`. A start without a stop means that the host
      died, unless it was still running in the run's last 5 s.

    The recorder fetches the members' events twice a second. If a member is killed, or leaves a draining node, its last
    events can be missing, such as the `transfer` of its leadership.
    """
    faults: pd.DataFrame
    """The injected faults.

    `params` has the call's arguments (for a network fault or slow disk, in `rules`), `roles` if it was aimed at one,
    `took_effect` (null if unknown), and how many messages or syncs reached the rules (`offered`) and were affected
    (`touched`). A network's `target` is its name, and a second, different "wan" is called "wan (2)".

    A fault gets another row when only a part of it ends, or when it resumes in a played list. That row has a new
    `fault_id`, and the first row's id as `continues` in `params`.

    A fault stays in force when the program that injected it exits. Unless it is healed or expires, it ends with
    `kv.shutdown` or the death of the *injector*, the actor that manages the store's faults. A pause or disk failure
    outlasts the injector, until its `for_s` has passed.
    """
    samples: pd.DataFrame
    logs: pd.DataFrame
    """The changes of the members' logs.

    A member also records which entries it holds, for its last 100 terms: at its start, when it installs a snapshot, and
    every 10 s.
    """
    calls: pd.DataFrame
    """The calls of durable actors. A method's calls on `self` get no rows of their own.

    A call that never ends has no times. If its process dies within about 0.35 s, the call may have no row. A
    write-behind call shows its commit's `attribute` and an equal share of its `bytes`, even if it only read. A state
    that is not a dict appears as the attribute `__state__`. An actor that connected before the recording began records
    nothing until its next restart.
    """
    commits: pd.DataFrame
    meta: dict[str, Any]
    """The contents of meta.json, with two more entries. `complete` says whether the run was closed and every recorded
    row was loaded. `lines_unreadable` counts the skipped lines of each frame. Only the run of a simulation has
    `simulated`, which is True, and its `seed`."""
    _draw: Callable[[Run], Figure] | None = field(default=None, compare=False)
    """`load_run` passes this in: the figures import this file, so this file cannot import the figures."""
    _replay: Callable[..., Replay] | None = field(default=None, compare=False)
    """Passed in like `_draw`."""
    _tables: dict[Any, Any] | None = field(default=None, init=False, compare=False)
    """The results of `cached` functions, in a run from `with_cache`."""

    def __repr__(self) -> str:
        """Summarises the run, with a line for each frame."""
        lines = [f"  .{name:8}{count:>10,} rows   {most}" for name, count, most in self._contents()]
        end = "  run.plot() draws it, analysis.summary(run) counts and times it>"
        return "\n".join(map(printable, [f"<Run {self._headline()}", *lines, end]))

    def _repr_html_(self) -> str:
        """The content as a table, for notebooks."""
        table = pd.DataFrame(self._contents(), columns=["frame", "rows", "most of them"])
        shown = table.to_html(index=False, border=0, justify="left", formatters={"rows": "{:,}".format})
        return f"<p>{html.escape(self._headline())}</p>\n{shown}"

    def _headline(self) -> str:
        end = self.meta.get("t_end")
        lasted = "cut off, or still being written" if end is None else f"{end / 1e9:,.1f} s"
        lasted += ", without its oldest rows (see .gaps)" if self.meta.get("trimmed") else ""
        lasted += ", on an overloaded machine" if overloads(self.events) else ""
        lasted += f", {origin}" if (origin := origin_of(self)) else ""
        return f"{self.meta.get('name', self.path.name)}: {self.meta.get('cluster_size', '?')} members, {lasted}"

    def _contents(self) -> Iterator[tuple[str, int, str]]:
        """Yields each frame's name, its number of rows, and its commonest kinds of rows, as in "ok 950, unknown 2"."""
        for name, counted_column in {
            "ops": "status",
            "spans": "op",
            "events": "kind",
            "faults": "kind",
            "samples": "member",
            "rpcs": "method",
            "logs": "kind",
            "calls": "outcome",
            "commits": "class_name",
        }.items():
            counts = getattr(self, name)[counted_column].value_counts()
            commonest = ", ".join(
                f"{value} {count:,}" for value, count in counts[counts > 0].head(REPR_VALUES_MAX).items()
            )
            yield name, int(counts.sum()), commonest

    def plot(self) -> Figure:
        """Returns the figure of `analysis.overview`. Imports matplotlib only when called."""
        if self._draw is None:
            raise ConfigError("this run was not returned by `analysis.load_run`: call `analysis.overview(run)` instead")
        return self._draw(self)

    @checked(start_s=MOMENT, end_s=MOMENT, at_s=MOMENT)
    def replay(
        self,
        path: str | Path | None = None,
        *,
        start_s: float | None = None,
        end_s: float | None = None,
        at_s: float | None = None,
    ) -> Replay:
        """Makes a page that plays the run: the members' roles, messages and logs, the faults, and the violations that
        `check_raft` finds. The page is one file that works offline, and a notebook shows the result inline.

        A page holds up to 18,000 rows of the run. Of a longer window it has the part around the time at which it
        opens, and says so. Times are seconds since the run began, such as a `sim.now_s`.

        Args:
            path: The HTML file to write, with mode 0600. A file or a link of this name is replaced.
            start_s: The window's start; by default the run's start.
            end_s: The window's end; by default the run's end.
            at_s: The time at which the page opens. By default it is the window's first violation, or else its start.
                But too long a window without a `start_s` opens at the first fault that an election follows.

        Returns:
            The page, and the window that it has.

        Raises:
            ConfigError: A time is negative or not finite, the window is empty, or `at_s` is outside it.
            OSError: The file cannot be written.

        Example:
            sim.run.replay("election.html")
        """
        if self._replay is None:
            raise ConfigError("this run was not returned by `analysis.load_run`: load it with that function")
        return self._replay(self, path, start_s, end_s, at_s)

    @property
    def gaps(self) -> list[str]:
        """The reasons why the run is incomplete or proves nothing, one sentence each; empty if there are none.

        A client keeps all its rows if its driver exits or reconnects to Ray, if Ray ends its idle worker, or if its
        actor exits or loses its last handle. It loses its last rows if its process crashes, is killed (also by
        `ray.kill` or the end of its job), or stands still for about 2 s while the run closes. A client of an earlier
        run records nothing, so connect again after each start.

        A killed process may have made a write that has no row, and that write could explain a violation. So its entry
        here turns the verdict ILLEGAL into UNKNOWN, but never changes OK. To avoid missing rows, end actors with
        `exit_actor()`, make their last writes in `__ray_shutdown__`, and call `kv.shutdown` before the workers' Ray job
        ends. If `raft-kv doctor` reports that a change in Ray affects recorded runs, end each task with
        `store.close()`.
        """
        return [*trimming(self), *gaps_of(self, FRAMES), *_actor_gaps(self), *clients_cut_off(self), *void(self)]

    @property
    def ineffective(self) -> list[str]:
        """The ids of the faults that definitely had no effect. A run with such a fault proves nothing."""
        took_effect = entry(self.faults["params"], "took_effect")
        return [
            str(fault_id) for fault_id, each in zip(self.faults["fault_id"], took_effect, strict=True) if each is False
        ]


def seed_of(run: Run) -> int | None:
    """Returns the seed of a simulated run; None for a run on Ray."""
    return int(run.meta["seed"]) if run.meta.get("simulated") else None


def origin_of(run: Run) -> str:
    """Returns "simulated with seed 7" for a simulated run; "" for a run on Ray."""
    return simulated([seed_of(run)])


def with_cache(run: Run) -> Run:
    """Returns a run with the same frames, for which each `cached` function computes its result only once.

    A report uses it, because many of its parts need the same tables. A user's run has no cache: its frames may change.
    """
    if run._tables is not None:
        return run
    private = replace(run)
    object.__setattr__(private, "_tables", {})
    return private


def cached[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Marks a function whose first argument may be a run from `with_cache`. The other arguments must be hashable."""

    @wraps(function)
    def call(*arguments: P.args, **options: P.kwargs) -> T:
        tables = arguments[0]._tables if arguments and isinstance(arguments[0], Run) else None
        if tables is None:
            return function(*arguments, **options)
        if (key := (function, arguments[1:], *options.items())) not in tables:
            tables[key] = function(*arguments, **options)
        result: T = tables[key].copy() if isinstance(tables[key], pd.DataFrame | pd.Series) else tables[key]
        return result

    return call


def trimmed_until_ns(run: Run, frame: str) -> int | None:
    """Returns the time until which the run's size limit has deleted rows of the frame; None if it has deleted none."""
    until_ns: int | None = run.meta.get("trimmed", {}).get(frame, {}).get("until_ns")
    return until_ns


def trimming(run: Run) -> Iterator[str]:
    """Says which rows the run's size limit has deleted, if any."""
    if trimmed := run.meta.get("trimmed"):
        lost = ", ".join(f"{x['rows']:,} of {name} until {x['until_ns'] / 1e9:,.1f} s" for name, x in trimmed.items())
        yield f"the run has reached record_bytes_max, so its oldest rows were deleted: {lost}"


def gaps_of(run: Run, names: Iterable[str]) -> Iterator[str]:
    """Returns the reasons why rows of these frames may be missing."""
    if not run.meta["closed"]:
        yield "the run was cut off or is still being written: rows may be missing"
    yield from lost_rows(run, names)


def lost_rows(run: Run, names: Iterable[str]) -> Iterator[str]:
    """Says which rows of these frames the run has counted as lost."""
    for name in names:
        written, loaded = run.meta.get("rows", {}).get(name, 0), len(getattr(run, name))
        if run.meta["closed"] and written != loaded:
            yield f"{written} rows of {name} were written, {loaded} are here"
        for kind, template in GAPS.items():
            if count := run.meta.get(kind, {}).get(name):
                yield f"{count} {template.format(name)}"


def clients_cut_off(run: Run) -> list[str]:
    """Returns a sentence if client processes have not confirmed their last rows."""
    if not (count := run.meta.get("clients_cut_off")):
        return []
    labels = run.meta.get("labels_cut_off", [])
    names = [f"{label!r:.80}" for label in labels[:LABELS_NAMED_MAX]] + ["..."] * (len(labels) > LABELS_NAMED_MAX)
    processes = counted(count, "client process", "client processes") + (f" ({', '.join(names)})" if names else "")
    return [
        f"the last writes of {processes} may have no rows: a client has died or was killed, was still at work when the "
        "run ended, or had connected in an earlier run"
    ]


@cached
def processes_of(run: Run) -> tuple[ActorProcess, ...]:
    """Returns the processes of the run's durable actors."""
    return tuple(actor_processes(run.events, run.calls, run.commits))


def processes_with_gaps(run: Run) -> dict[str, list[ActorProcess]]:
    """Returns, by key, the processes of durable actors whose last rows may be missing."""
    found: dict[str, list[ActorProcess]] = {}
    for each in processes_of(run):
        if each.has_gap:
            found.setdefault(each.key, []).append(each)
    return found


def _actor_gaps(run: Run) -> Iterator[str]:
    found = list(processes_with_gaps(run).items())
    for key, (first, *later) in found[:ACTORS_NAMED_MAX]:
        until = "the end" if first.successor is None else f"{first.successor.t_start / 1e9:.1f} s"
        cause = "was killed or still at work" if first.successor is None else "has ended abruptly"
        more = f" and in {counted(len(later), 'later gap')}" if later else ""
        yield (
            f"rows of the durable actor {key!r} may be missing from {first.t_last_seen / 1e9:.1f} s to {until}"
            f"{more}, because its process {cause}"
        )
    if others := found[ACTORS_NAMED_MAX:]:
        yield f"rows of {counted(len(others), 'more durable actor')} may be missing"


def void(run: Run) -> Iterator[str]:
    """Says why the run proves nothing about fault tolerance, if an injected fault had no effect."""
    if run.ineffective:
        yield f"the run is void: faults that did nothing: {', '.join(run.ineffective)}"


def entry(texts: pd.Series[Any], name: str) -> pd.Series[Any]:
    """One entry of a column of type json, row by row; None where it is not given."""
    return pd.Series([each.get(name) for each in parsed(texts.tolist())], index=texts.index, dtype=object)


def parsed(texts: Iterable[object]) -> list[dict[str, Any]]:
    """Parses cells of type json; a null gives an empty dict. Parsing all cells in one call is 3 times faster."""
    objects: list[dict[str, Any]] = json.loads(
        f"[{','.join(text if isinstance(text, str) else '{}' for text in texts)}]"
    )
    return objects
