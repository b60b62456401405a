"""Runs the power-cut campaign on one disk image: starts writers, kills them or cuts the power, and checks recovery.

The seed fixes the order of the faults. Their exact timing varies from run to run, on purpose.
"""

from __future__ import annotations

import os
import random
import shutil
import time
from collections import Counter
from enum import Enum
from pathlib import Path
from typing import Final

from tests.campaigns.power_cuts.child import Child, Closed, Done, Failed, Message, Opened, Orders, Ready, Rejected
from tests.campaigns.power_cuts.disk import BadFileSystem, Cut, CutDisk, Make
from tests.campaigns.power_cuts.oracle import BrokenPromise, Oracle
from tests.campaigns.power_cuts.planted import PRODUCT
from tests.support.campaigns import Finding, UnitResult
from tests.support.campaigns.outcome import ROOT

EVIDENCE: Final = ROOT / "build" / "campaigns"
"""Where the data directory of a finding is copied to."""

_STEPS_MAX: Final = 24
_CHECK_EVERY: Final = 12
"""e2fsck runs about once in this many cuts."""


class Moment(Enum):
    """The phase of a child in which a fault strikes."""

    OPENING = "while opening"
    ANSWERED = "at the first answer"
    WORKING = "while working"
    AT_REST = "after its end"


MUST_BE_SEEN: Final = (
    *(f"cuts {moment.value}" for moment in Moment),
    *(f"cuts {how.name}" for how in Cut),
    "kills",
    "groups acknowledged",
    "group under way kept",
    "group under way lost",
    "torn tails dropped",
    "marks",
    "closed in order",
    "children cut before their first answer",
    "children cut after a kill",
    "file systems checked",
)
"""The situations that a full campaign must reach."""


def run_image(
    unit: int, *, cuts: int, first: int = 0, opener: str = PRODUCT, evidence: Path | None = EVIDENCE
) -> UnitResult:
    """Runs `cuts` power cuts on image `first + unit`. Stops at the first finding, and keeps its data directory."""
    number = first + unit
    image = _Image(number, opener)
    with image.disk:
        finding: Finding | None = None
        try:
            for _ in range(cuts):
                image.cut_once()
            image.final_check()
        except (BrokenPromise, BadFileSystem) as found:
            rule = "file system" if isinstance(found, BadFileSystem) else "durability"
            replay = f"python -m tests.campaigns.power_cuts --image {number} --cuts {cuts}"
            finding = Finding(rule=rule, text=f"image {number}, {image.history}: {found}", replay=replay)
            if evidence is not None and os.path.isdir(image.path):
                shutil.copytree(image.path, evidence / f"power-cuts-{number}", dirs_exist_ok=True)
    counters = image.counters + image.oracle.counters
    return UnitResult(done=counters["cuts"], counters=counters, findings=(finding,) if finding else ())


class _Image:
    """One disk, the promises of the directory on it, and the random generator for both."""

    def __init__(self, number: int, opener: str) -> None:
        self.counters: Counter[str] = Counter()
        self.oracle = Oracle()
        self.history = ""
        """The last events, for a finding."""
        self._number, self._opener = number, opener
        self._rng = random.Random(number)
        self.disk = CutDisk(Make.drawn(self._rng))
        self._segment_bytes_max = self._rng.choice((300, 2_000, 20_000))
        self._children = 0
        self._cut_at_ns = 0
        self._opening_s, self._step_s = 0.003, 0.0005
        """How long these took lately, so that a moment within them can be drawn."""

    @property
    def path(self) -> str:
        """The data directory."""
        return f"{self.disk.path}/0"

    def cut_once(self) -> None:
        """Perhaps some children that end by SIGKILL, then one whose disk loses its power; then power is back."""
        self.history = ""
        kills = self._rng.choice((0, 0, 0, 1, 1, 2))
        for _ in range(kills):
            self._live_until_killed()
        how = self._rng.choices((Cut.NOLOGFLUSH, Cut.LOGFLUSH, Cut.DEFAULT), (7, 2, 1))[0]
        has_started = self._live_until_cut(how)
        self.counters["cuts"] += 1
        self.counters[f"cuts {how.name}"] += 1
        self.counters["children cut before their first answer"] += not has_started
        self.counters["children cut after a kill"] += bool(kills)
        self.disk.again()
        if self._rng.random() < 1 / _CHECK_EVERY:
            self._check()

    def final_check(self) -> None:
        """Runs a last child without a fault, and checks the log and the file system."""
        with self._child(steps=0, close=True) as child:
            while (message := child.receive()) is not None:
                self._judge(message, cut=False)
        self._check()

    def _check(self) -> None:
        self.counters["free counts of the file system mended"] += not self.disk.check()
        self.counters["file systems checked"] += 1

    # -- children

    def _live_until_killed(self) -> None:
        moment = self._rng.choice((Moment.OPENING, Moment.WORKING, Moment.WORKING))
        with self._child(steps=_STEPS_MAX, close=False) as child:
            self._wait_for(child, moment)
            child.kill()
            while (message := child.receive()) is not None:
                self._judge(message, cut=False)
        self.counters["kills"] += 1
        self.history += f"killed {moment.value}; "

    def _live_until_cut(self, how: Cut) -> bool:
        """Runs a child until the power cut. Returns whether it reported a start."""
        moment = self._rng.choices(list(Moment), (6, 5, 10, 2))[0]
        starts_before = self.oracle.counters["starts told"]
        at_rest = moment is Moment.AT_REST
        steps = self._rng.randint(1, 8) if at_rest else _STEPS_MAX
        close = self._rng.random() < 0.5
        if moment is Moment.ANSWERED and not close:
            steps = 0  # on a busy machine its next write would come before the cut, and sync what the start has not
        with self._child(steps=steps, close=close) as child:
            self._wait_for(child, moment)
            self._cut_at_ns = time.monotonic_ns()
            self.disk.cut(how)
            self.history += f"cut {moment.value} ({how.name}, {self.disk.make.options}); "
            while (message := child.receive()) is not None:
                self._judge(message, cut=True)
        self.counters[f"cuts {moment.value}"] += 1
        return self.oracle.counters["starts told"] > starts_before

    def _child(self, *, steps: int, close: bool) -> Child:
        self._children += 1
        seed = f"image {self._number} child {self._children}"
        self.oracle.process_begins(seed)
        return Child(
            Orders(
                path=self.path,
                opener=self._opener,
                segment_bytes_max=self._segment_bytes_max,
                seed=seed,
                steps=steps,
                close=close,
            )
        )

    def _wait_for(self, child: Child, moment: Moment) -> None:
        """Return at the moment, or when the child has ended before."""
        messages = {Moment.OPENING: 1, Moment.ANSWERED: 2, Moment.WORKING: 2 + self._rng.randint(0, 12)}
        left = messages.get(moment, -1)
        at = time.perf_counter()
        while left and (message := child.receive()) is not None:
            self._judge(message, cut=False)
            left -= 1
            now = time.perf_counter()
            if isinstance(message, Opened):
                self._opening_s += 0.2 * (now - at - self._opening_s)
            elif isinstance(message, Done):
                self._step_s += 0.2 * (now - at - self._step_s)
            at = now
        if moment is Moment.OPENING:
            _spin(self._rng.uniform(0, 1.2 * self._opening_s))
        elif moment is Moment.WORKING:
            _spin(self._rng.uniform(0, 2 * self._step_s))

    def _judge(self, message: Message, *, cut: bool) -> None:
        """Passes a message to the oracle, as "late" if it came after the cut began. Raises `BrokenPromise`.

        A sync that is under way then may return without an error though its journal was thrown away (Linux 6.18).
        """
        late = cut and isinstance(message, Opened | Done | Closed) and message.at_ns >= self._cut_at_ns
        self.counters["answers of a machine without power"] += late
        match message:
            case Ready():
                pass
            case Opened(found=found):
                self.oracle.opened(found, late=late)
            case Done():
                self.oracle.done(late=late)
            case Closed():
                self.oracle.closed(late=late)
            case Failed(text=text):
                if not cut:
                    raise BrokenPromise(f"the disk rejects without a cut: {text}")
            case Rejected(text=text):
                raise BrokenPromise(f"the directory is rejected{' while the power fails' if cut else ''}: {text}")
            case _:
                raise BrokenPromise(f"raised: {message.text}")


def _spin(seconds: float) -> None:
    """Wait less than a scheduler could."""
    until = time.perf_counter() + seconds
    while time.perf_counter() < until:
        pass
