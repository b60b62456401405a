"""Follows docs/addons/tutorial.md as a reader does: saves each program, runs each command, and compares the output."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tests.support.repository.blocks import ADDONS

PAGE: Final = ADDONS / "tutorial.md"
BLOCK: Final = re.compile(r"^```(\w+)\n(.*?)^```", re.MULTILINE | re.DOTALL)
VARYING: Final = {
    r"(?:(?<=restored\n)|(?<=running\n))([4-9]\d|100)(?= files are already)": "at least 40",
    r"[1-9]\d* commits\nmedian latency: \d+\.\d ms": "some commits, and their latency",
}
"""The figures of which the page says that they vary."""


def without_varying_figures(text: str) -> str:
    for pattern, replacement in VARYING.items():
        text = re.sub(pattern, replacement, text)
    return text


def follow(page: str, folder: Path, printed_by: Callable[[str], str]) -> None:
    """`printed_by` runs a command of the page in `folder`, and returns what the command has printed."""
    outputs: list[str] = []
    for language, text in BLOCK.findall(page):
        if language == "python":
            (folder / text.splitlines()[0].removeprefix("# ")).write_text(text)
        elif language == "sh":
            outputs.append("".join(map(printed_by, text.splitlines())))
        else:
            assert without_varying_figures(outputs[-1]) == without_varying_figures(text)
    assert len(outputs) == 6
