"""Prints one line for all parts of `make test` or `make test-rest`, and fails unless every part has passed.

    python -m tests.support.summary SECONDS build/tests/quick.xml build/tests/quick-on-ray.xml

The files are pytest's JUnit reports. The Makefile puts a file `.ok` beside the report of a part that exits with 0.
"""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

OUTCOMES = {"failure": "failed", "error": "failed", "skipped": "skipped"}


def summarise(reports: list[Path]) -> tuple[str, bool]:
    """Returns the counts of the outcomes as text, and whether the run was a success."""
    counts = Counter[str]()
    for case in (case for path in reports if path.exists() for case in ElementTree.parse(path).iter("testcase")):
        counts[min((OUTCOMES[child.tag] for child in case if child.tag in OUTCOMES), default="passed")] += 1
    ended_well = [path for path in reports if path.exists() and path.with_suffix(".ok").exists()]
    broken = [f"the part {path.stem} has failed" for path in reports if path not in ended_well]
    words = [f"{counts[outcome]:,} {outcome}" for outcome in ("passed", "failed", "skipped")]
    return ", ".join(words + broken), not (broken or counts["failed"])


if __name__ == "__main__":
    text, is_success = summarise([Path(name) for name in sys.argv[2:]])
    print(f"{'PASSED' if is_success else 'FAILED'} in {sys.argv[1]} s: {text}")
    sys.exit(not is_success)
