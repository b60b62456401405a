"""The store and its rivals in turns, round after round, on the same machine within minutes.

Here:   `run_rounds`: the plan, one process for each turn, and the file of results, from which a later run goes on.
Never:  measuring (turn.py), medians and tables (results.py).
"""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import psutil

from raft_actors.kv.cli.demo_setup import fresh_directory
from tests.benchmarks.rivals.interface import Rival
from tests.benchmarks.rivals.registry import RIVALS
from tests.benchmarks.rivals.results import Row, append_rows, read_rows
from tests.benchmarks.rivals.turn import Load

SHORT: Final = tuple(Load(what=what, callers=callers) for callers in (1, 256) for what in ("put", "get"))
FULL: Final = (
    *(Load(what=what, callers=callers) for callers in (1, 64, 256, 1024) for what in ("put", "get")),
    *(Load(what="95 % get", callers=callers) for callers in (1, 256)),
    *(Load(what="put", callers=64, value_bytes=size) for size in (1_000, 10_000, 100_000)),
)
STARTED_WITHIN_S: Final = 90.0
ENDED_WITHIN_S: Final = 30.0
LINES_SHOWN: Final = 3
REPOSITORY: Final = Path(__file__).resolve().parents[3]


class TurnFailed(Exception):
    """A rival could not be started or measured; the text is the end of what it said."""


def run_rounds(
    rounds: int, seconds: float, loads: Sequence[Load], results: Path, say: Callable[[str], object]
) -> dict[str, str]:
    """Measure all that are installed; each turn's rows are in `results` when it ends. Turns that are there are not
    repeated.

    Returns why a rival is missing, by its name.
    """
    missing = {rival.name: f"not installed: {rival.install}" for rival in RIVALS if not rival.is_installed}
    done = {(row.round, row.rival) for row in read_rows(results)}
    for round_ in range(rounds):
        for rival in in_turn(RIVALS, round_):
            if rival.name in missing or (round_, rival.name) in done:
                continue
            try:
                append_rows(results, _turn(rival, round_, seconds, loads))
            except TurnFailed as failure:
                missing[rival.name] = f"failed in round {round_ + 1}: {failure}"
                say(f"{rival.name} {missing[rival.name]}")
        say(f"round {round_ + 1} of {rounds}")
    return missing


def in_turn(rivals: Sequence[Rival], round_: int) -> list[Rival]:
    """Each round begins with another one, so that none is always measured behind the same neighbour's noise."""
    first = round_ % len(rivals)
    return [*rivals[first:], *rivals[:first]]


def _turn(rival: Rival, round_: int, seconds: float, loads: Sequence[Load]) -> list[Row]:
    directory = fresh_directory("rival")
    asked = json.dumps([asdict(load) for load in loads])
    command = [sys.executable, "-m", "tests.benchmarks.rivals.turn", rival.name, str(directory), str(seconds), asked]
    try:
        found = json.loads(_output(command, STARTED_WITHIN_S + 3 * seconds * len(loads)))
    finally:
        shutil.rmtree(directory)
    return [
        Row(round=round_, rival=rival.name, versions=found["versions"], **asdict(load), **measured)
        for load, measured in zip(loads, found["measured"], strict=True)
    ]


def _output(command: Sequence[str], timeout_s: float) -> str:
    """The last line that the turn prints. Whatever happens, none of its processes remains."""
    # In a session of its own Ctrl-C does not reach the rival's servers, so that the turn can end them in order.
    turn = subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True, cwd=REPOSITORY
    )
    try:
        output, errors = turn.communicate(timeout=timeout_s)
    except subprocess.TimeoutExpired:
        raise TurnFailed(f"no result after {timeout_s:.0f} s") from None
    finally:
        _end(turn)
    if turn.returncode != 0:
        raise TurnFailed(" / ".join(errors.strip().splitlines()[-LINES_SHOWN:]) or f"exit code {turn.returncode}")
    return output.splitlines()[-1]


def _end(turn: subprocess.Popen[Any]) -> None:
    if turn.poll() is not None:
        return
    servers = psutil.Process(turn.pid).children(recursive=True)
    turn.send_signal(signal.SIGINT)
    try:
        turn.wait(ENDED_WITHIN_S)
    except subprocess.TimeoutExpired:
        turn.kill()
        turn.wait()
    for server in servers:
        if server.is_running():
            server.kill()
