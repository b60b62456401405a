"""Simulated runs for the tests of the replay, with and without a browser."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from functools import cache
from typing import Any

import pandas as pd

from raft_actors import Durations, analysis, simulate
from tests.support.analysis.runs import event

MARKUP = "</script><img src=x onerror=alert(1)><!--$data"
"""A client's label, which a fault names."""


@cache
def eventful_run() -> analysis.Run:
    """Member 0 leads, is cut off with member 1, and loses its last entries. Then its successor is killed, and starts
    again. A follower that has missed entries asks for pre-votes in vain."""
    with simulate(members=5, durations=Durations(link_ms=(8, 14))) as sim:
        minority, majority = sim.connect(MARKUP), sim.connect("bob")
        minority.put("a", 0)
        sim.faults.partition([0, 1, MARKUP], [2, 3, 4, "bob"])
        minority.submit_put("a", 1, timeout_s=0.5)
        majority.put("b", 0)
        sim.faults.heal()
        sim.sleep(0.5)
        sim.faults.cut(sim.faults.pick("leader"), 0)
        majority.put("b", 1)
        sim.sleep(1.3)
        sim.faults.heal()
        sim.faults.kill("leader")
        majority.put("b", 2)
        sim.sleep(2.5)
    return sim.run


def with_second_leader(run: analysis.Run, at_s: float) -> analysis.Run:
    """Adds the event in which member 1 also wins term 1, which violates election safety."""
    planted = analysis.frame_from_rows("events", [event(at_s, 1, "leader", term=1)])
    events = pd.concat([run.events, planted]).sort_values("t_event", kind="stable", ignore_index=True)
    return replace(run, events=events, meta=run.meta | {"rows": run.meta["rows"] | {"events": len(events)}})


def data_of(replay: analysis.Replay) -> dict[str, Any]:
    (text,) = re.findall(r'id="data">(.*?)</script>', replay.html)
    return json.loads(text)
