"""The verdict on what a test's clients were told."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raft_actors.analysis import check_run, load_run
from raft_actors.analysis.checker.search import Judgement


@contextmanager
def judged(runs: Path) -> Iterator[None]:
    """What happens to a group inside, and is recorded there, has an order. The group has to be shut down inside."""
    yield
    (directory,) = runs.iterdir()
    verdict = check_run(load_run(directory))
    assert verdict.judgement is Judgement.OK, "\n".join([*verdict.reasons, verdict.failing_rows().to_string()])
    assert verdict.call_count > 0
