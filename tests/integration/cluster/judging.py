"""A context manager that checks the run that a test has recorded for linearizability."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raft_actors.analysis import check_run, load_run
from raft_actors.analysis.checker.search import Judgement


@contextmanager
def checking_linearizability(runs: Path) -> Iterator[None]:
    """After the block, asserts that the one run in `runs` is linearizable. The block must shut the group down."""
    yield
    (directory,) = runs.iterdir()
    verdict = check_run(load_run(directory))
    assert verdict.judgement is Judgement.OK, "\n".join([*verdict.reasons, verdict.failing_rows().to_string()])
    assert verdict.call_count > 0
