"""The final checks of a chaos segment: all members have the same state, and the recorded run is linearizable and has
Raft's safety properties."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import ray

from raft_actors import kv
from raft_actors.analysis import check_raft, check_run, load_run
from raft_actors.analysis.checker.search import Judgement
from raft_actors.network.names import NAMESPACE, recorder_name
from raft_actors.recording.recorder import RunClock
from tests.campaigns.chaos.driver import FAREWELL, keys_since
from tests.support.cluster.world import eventually

HEAL_S: Final = 180.0
"""The time limit for all members to be up-to-date voters again."""
READ_S: Final = 30.0
PAGE_KEYS: Final = 100
JUDGE_S: Final = 120.0

Row = dict[str, str | int | float]
Found = list[tuple[str, str]]
"""Rules that were broken, and how."""


def wait_until(look: Callable[[], bool]) -> float | None:
    """Returns the seconds until the condition holds, or None on a timeout."""
    began_s = time.monotonic()
    try:
        eventually(look, HEAL_S)
    except AssertionError:
        return None
    return time.monotonic() - began_s


def check_final_state(store: kv.Client) -> Iterator[str]:
    """Checks that all members have the same state hash, and the same value for each key.

    Also reads each key linearizably into the recorded history. If all members have lost an acknowledged write, that
    read makes the history illegal.
    """
    members: list[Any] = []

    def is_equal() -> bool:
        members[:] = kv.status(store.group).members
        return len({(row.last_applied, row.state_hash) for row in members}) == 1

    if wait_until(is_equal) is None:
        yield f"states differ: {[(row.id, row.last_applied, row.state_hash) for row in members]}"
    keys = keys_since(_began_s(store.group))
    found = {key: store.get_versioned(key, timeout_s=READ_S) for key in keys}
    if not any(found.values()):
        yield "the store is empty"
    servers = store.servers
    if len(servers) != len(members):
        yield f"only {len(servers)} of {len(members)} members could be asked"
    for key, answer in found.items():
        answers = ray.get([server.get_versioned.remote(key, "stale") for server in servers], timeout=READ_S)
        if any(each != answer for each in answers):
            yield f"{key!r} was read as {answer!r:.500}, and by the members themselves as {answers!r:.2000}"
    if strangers := {key for key, _ in store.scan_iter(limit=PAGE_KEYS, timeout_s=READ_S)} - found.keys():
        yield f"keys that no client wrote: {sorted(strangers)}"


def _began_s(group: str) -> float:
    """UTC at the start of the run that is being recorded."""
    recorder: Any = ray.get_actor(recorder_name(group), namespace=NAMESPACE)
    clock: RunClock = ray.get(recorder.join.remote(), timeout=READ_S)[0]
    return clock.utc_start_ns / 1e9


def check_history(runs: Path, clients: Sequence[str], seconds: float, failures: list[str]) -> tuple[Found, Row]:
    """Checks the run that was recorded in `runs`, and summarizes the clients' operations over `seconds`.

    `failures` are injector errors, which may explain a void run.
    """
    (path,) = runs.iterdir()
    run = load_run(path)
    verdict = check_run(run, time_budget_s=JUDGE_S)
    found = []
    if verdict.judgement is not Judgement.OK:
        why = [*verdict.reasons, *failures, verdict.failing_rows().to_string()]
        found.append((f"the history is {verdict.judgement.value}", "\n".join(why)))
    if not (safety := check_raft(run)):
        found.append((f"Raft's safety is {safety.judgement.value}", "\n".join(safety.reasons)))
    theirs = run.ops[run.ops["client"].isin(clients)]
    if cut_off := set(clients) - set(theirs.loc[theirs["key"] == FAREWELL, "client"]):
        found.append(("last rows are missing", f"of {sorted(cut_off)}: what they were told in the end nobody judged"))
    answered = theirs[theirs["status"] == "ok"]
    return found, {
        "answered": len(answered),
        "per_s": round(len(answered) / seconds, 1),
        "not_done": int((theirs["status"] == "not_done").sum()),
        "unknown": int((theirs["status"] == "unknown").sum()),
        "longest_gap_s": round(float(answered["t_return"].sort_values().diff().max()) / 1e9, 1),
        "calls_judged": verdict.call_count,
        "verdict": verdict.judgement.value,
        "raft": safety.judgement.value,
        "keys_judged_alone": len(verdict.judged_alone),
    }
