"""Lists the manual's runnable pages, and extracts their code blocks."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[3] / "docs"
README = DOCS.parent / "README.md"
TOUR = DOCS / "tour.md"
"""The programs of these two pages are simulations."""
FIRST_PAGE = DOCS / "index.md"
"""Its blocks form one program, which runs on Ray."""
ADDONS = DOCS / "addons"
GUIDE = sorted(DOCS.glob("guide/*.md"), key=lambda page: page.name)
DURABLE_PAGE = ADDONS / "durable-actors.md"
ENTITIES_PAGE = ADDONS / "entities.md"
"""On these two pages, the blocks "py", "sh" and "output" are no part of the page's program. They are run by
test_survives_crashes.py, test_tutorial.py, `make test-pickles` and `make test-libraries`."""
INTEGRATIONS_PAGE = ADDONS / "integrations.md"
"""Its blocks "py" and "output" are the program on Ray Serve, which `make test-libraries` runs."""
FAULTS_PAGE = DOCS / "guide" / "faults.md"
"""Its blocks "sh" run an experiment on a cluster, and tests/campaigns/laptop.py follows them."""
EXPERIMENTS = DOCS / "examples" / "experiments"
"""Run by test_fault_experiments.py, test_bench_simulated.py, test_guide.py and tests/campaigns/laptop.py."""
DURABLE_EXAMPLES = DOCS / "examples" / "durable"
"""Run by tests/unit/testing/test_plugin.py and `make test-pickles`."""
DEPLOY_PAGE = DOCS / "operations" / "deploy.md"
RUN_ELSEWHERE = (
    "analysis.md",
    "testing.md",
    "simulation.md",
    "finding-bugs.md",
)
"""Run by tests/repository/test_analysis_document.py, tests/unit/testing/test_plugin.py and
tests/unit/simulation/test_guide.py."""
_GUIDES = sorted([*GUIDE, DEPLOY_PAGE, DURABLE_PAGE, ENTITIES_PAGE, INTEGRATIONS_PAGE], key=lambda page: page.name)
PAGES_ON_RAY = [
    DOCS / "quickstart.md",
    DOCS / "concepts.md",
    *(page for page in _GUIDES if page.name not in RUN_ELSEWHERE),
]
PROGRAMS = [
    DOCS / "examples" / name
    for name in ("batch_job.py", "chat.py", "deduplicate.py", "parameter_server.py", "transfers.py")
]
"""The complete programs, which the two files test_programs.py kill and run again."""
INDEXER = DOCS / "examples" / "indexer.py"
"""It kills its own Ray cluster, so test_tutorial.py runs it."""
SWEEP = DOCS / "examples" / "sweep.py"
"""Its output differs from run to run, so test_fault_experiments.py checks it."""
CHAT_MODULE = DOCS / "examples" / "chat_agent.py"
"""The only module that a program imports."""


def each_block(page: Path, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", page.read_text(), re.DOTALL)


def blocks(page: Path, language: str) -> str:
    """All blocks of this language, joined: "python" is a page's program, and "text" is what that prints."""
    return "".join(each_block(page, language))
