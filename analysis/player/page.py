"""Assembles the replay's page from player.html, player.css, player.js and a run's tables.

All of a run's text reaches the page as JSON, and the script shows it only as text. The page's content security policy
lets no other script run, and allows no request.
"""

from __future__ import annotations

import base64
import hashlib
import json
import operator
from collections.abc import Iterator
from importlib.resources import files
from pathlib import Path
from string import Template

from raft_actors.analysis.arguments import clock_bound
from raft_actors.analysis.checker.raft import check_raft
from raft_actors.analysis.player.tables import tables_of
from raft_actors.analysis.player.window import ReplayWindow, choose_window
from raft_actors.analysis.replay import Replay
from raft_actors.analysis.run import Run, gaps_of, origin_of, trimming, with_cache
from raft_actors.analysis.stats.gaps import end_ns
from raft_actors.analysis.wording import counted, duration
from raft_actors.recording.files import replacing


def make_replay(
    run: Run, path: str | Path | None, start_s: float | None, end_s: float | None, at_s: float | None
) -> Replay:
    """Does the work of `Run.replay`."""
    run = with_cache(run)
    violations = check_raft(run).violations
    violations_ns = [each.at_ns for each in violations]
    window = choose_window(run, start_s, end_s, at_s, violations_ns)
    tables = tables_of(run, window, violations)
    members = counted(len(tables["members"]), "member")
    texts = {
        "title": str(run.meta.get("name", run.path.name)),
        "subtitle": f"{members}, {end_ns(run) / 1e9:,.1f} s, {origin_of(run) or 'recorded on Ray'}",
        "notices": list(_notices(run, window, violations_ns)),
    }
    page = _page(json.dumps(texts | tables, separators=(",", ":"), default=operator.index))  # for NumPy's integers
    if path is not None:
        with replacing(path, "w") as file:
            file.write(page)
    return Replay(
        html=page,
        path=None if path is None else Path(path),
        start_s=window.start / 1e9,
        end_s=window.end / 1e9,
        at_s=window.opening / 1e9,
    )


def _notices(run: Run, window: ReplayWindow, violations_ns: list[int]) -> Iterator[str]:
    """Yields what the page lacks, and how exact its times are."""
    if window.start > 0 or window.end < end_ns(run):
        reason = ", because more would make it slow" if window.is_shortened else ""
        yield (
            f"This page has only {window.start / 1e9:,.3f} s to {window.end / 1e9:,.3f} s of the run{reason}. Choose "
            "another window with start_s and end_s of run.replay, or --start and --end of raft-analysis replay."
        )
    if outside := [at_ns for at_ns in violations_ns if not window.start <= at_ns <= window.end]:
        count = counted(len(outside), "violation")
        yield f"The run has {count} outside this window, the first at {outside[0] / 1e9:,.3f} s."
    if not run.meta.get("simulated"):
        yield (
            "On Ray, the times at which requests arrive and replies leave are estimates. A killed member's last half "
            "second can be missing, so its log may look too short."
        )
    if run.logs.empty:
        yield "The run has no record of the members' logs."
    if bound_ns := max(clock_bound(run, frame) for frame in ("rpcs", "events", "logs", "faults")):
        yield f"Each machine's clock may be off by up to {duration(bound_ns / 1e6)}."
    for gap in (*trimming(run), *gaps_of(run, ("rpcs", "events", "logs", "faults"))):
        yield f"{gap[0].upper()}{gap[1:]}."


def _page(data: str) -> str:
    frame, style, script = (files().joinpath(f"player.{kind}").read_text("utf-8") for kind in ("html", "css", "js"))
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    # Without a "<", no text in the data can end the element that holds it.
    return Template(frame).substitute(style=style, script=script, digest=digest, data=data.replace("<", "\\u003c"))
