"""Sets up three hosts with Ray for one segment of the netns campaign, and runs play.py on the first."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from tests.campaigns.netns.network import Network
from tests.campaigns.netns.play import RESULT
from tests.campaigns.netns.rays import ENVIRONMENT, Rays
from tests.support.campaigns import Finding, UnitResult
from tests.support.campaigns.outcome import ROOT

HOSTS: Final = 3
AFTERWARDS_S: Final = 600.0
"""The extra time for a segment's start, healing and checks."""
POLL_S: Final = 0.5


def run_segment(unit: int, *, minutes: float, seed: int) -> UnitResult:
    """Partitions for so many minutes, then the verdict."""
    report = on_hosts("tests.campaigns.netns.play", minutes * 60, seed + unit)
    row, again = (
        report["row"],
        f"python -m tests.campaigns.netns chaos --seed {seed} --only {unit} --segment-minutes {minutes:g}",
    )
    seconds = round(report["seconds"])
    return UnitResult(
        counters={"seconds": seconds, "answered": row["answered"], **report["effective"]},
        findings=tuple(Finding(rule=rule, text=text, replay=again) for rule, text in report["found"]),
        rows=({"segment": unit, "seconds": seconds, **row, "nodes_restarted": report["restarted"]},),
    )


def on_hosts(module: str, seconds: float, seed: int) -> dict[str, Any]:
    """Runs the module on the first host, and returns its result. Keeps the files if it fails."""
    directory = Path(tempfile.mkdtemp(prefix="nc-", dir="/var/tmp"))  # short: Ray's sockets have names below it
    prefix, restarted = f"nc{os.getpid()}", 0
    with Network(HOSTS, prefix=prefix) as network, Rays(network, directory) as rays:
        command = [sys.executable, "-m", module, rays.address, prefix, str(directory), str(seconds), str(seed)]
        with (directory / "said").open("w") as log:
            playing = subprocess.Popen(
                network.on(0, *command), cwd=ROOT, stdout=log, stderr=log, env={**os.environ, **ENVIRONMENT}
            )
        deadline_s = time.monotonic() + seconds + AFTERWARDS_S
        try:
            while playing.poll() is None:
                if time.monotonic() > deadline_s:
                    raise TimeoutError(f"{module} did not end in time; what it said is in {directory}")
                restarted += len(rays.repair())
                with suppress(subprocess.TimeoutExpired):
                    playing.wait(POLL_S)
        finally:
            playing.kill()
            playing.wait()
    result = directory / RESULT
    if playing.returncode != 0 or not result.exists():
        told_last = (directory / "said").read_text(errors="replace").splitlines()[-40:]
        raise RuntimeError(f"{module} failed, see {directory}: " + "\n".join(told_last))
    report: dict[str, Any] = json.loads(result.read_text())
    if report.get("found"):
        print(f"what was recorded stays in {directory}", file=sys.stderr, flush=True)
    else:
        shutil.rmtree(directory)
    return report | {"restarted": restarted}
