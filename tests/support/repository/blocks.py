"""The code blocks of the manual."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[3] / "docs"
GUIDE = sorted((DOCS / "guide").glob("*.md"))
SERVE_PAGE = DOCS / "guide" / "serve-tasks.md"
"""It needs Ray Serve, so tests/integration/libraries runs it."""
PAGES_ON_RAY = [
    DOCS / "quickstart.md",
    *(page for page in GUIDE if page.name not in ("analysing-a-run.md", SERVE_PAGE.name)),
]
"""tests/repository/test_analysis_document.py runs the page that needs no Ray."""


def blocks(page: Path, language: str) -> str:
    """All blocks of this language, joined: "python" is a page's program, and "text" is what that prints."""
    return "".join(re.findall(rf"```{language}\n(.*?)```", page.read_text(), re.DOTALL))
