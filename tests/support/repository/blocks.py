"""Lists the manual's runnable pages, and extracts their code blocks."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[3] / "docs"
README = DOCS.parent / "README.md"
TOUR = DOCS / "tour.md"
"""The programs of these two pages are simulations."""
CHOOSING = DOCS / "choosing.md"
"""Its blocks form one program, which runs on Ray."""
ADDONS = DOCS / "addons"
GUIDE = sorted(DOCS.glob("**/guide/*.md"), key=lambda page: page.name)
"""The guides of the store and of the add-ons."""
SERVE_PAGE = ADDONS / "guide" / "serve-tasks.md"
RUN_ELSEWHERE = (
    "analysing-a-run.md",
    "testing.md",
    "crash-tests.md",
    "agents.md",
    "fault-experiments.md",
    "simulation.md",
    "finding-bugs.md",
    SERVE_PAGE.name,
)
"""Run by tests/repository/test_analysis_document.py, tests/unit/testing/test_plugin.py,
tests/integration/cluster/test_survives_crashes.py, `make test-pickles`,
tests/integration/cluster/test_fault_experiments.py, tests/unit/simulation/test_guide.py and `make test-libraries`."""
PAGES_ON_RAY = [
    DOCS / "quickstart.md",
    DOCS / "concepts.md",
    *(page for page in GUIDE if page.name not in RUN_ELSEWHERE),
]
PROGRAM_PAGES = {
    DOCS / "examples" / f"{page.stem.replace('-', '_')}.py": page for page in sorted(ADDONS.glob("programs/*.md"))
}
"""The page of each complete program."""
SWEEP = DOCS / "examples" / "sweep.py"
"""Its output differs from run to run, so test_fault_experiments.py checks it."""
CHAT_MODULE = DOCS / "examples" / "chat_agent.py"
"""The only module that a program imports."""


def each_block(page: Path, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", page.read_text(), re.DOTALL)


def blocks(page: Path, language: str) -> str:
    """All blocks of this language, joined: "python" is a page's program, and "text" is what that prints."""
    return "".join(each_block(page, language))
