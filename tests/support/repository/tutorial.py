"""The commands with which docs/addons/durable-actors.md runs docs/examples/indexer.py, and their output."""

from __future__ import annotations

import re
from typing import Final

from tests.support.repository.blocks import DURABLE_PAGE, each_block

COMMANDS: Final = each_block(DURABLE_PAGE, "sh")[0].splitlines()
OUTPUT: Final = each_block(DURABLE_PAGE, "output")[-1]


def without_the_varying_count(text: str) -> str:
    """The workers keep running between the 40th file and the crash."""
    return re.sub(r"(?:(?<=restored\n)|(?<=running\n))([4-9]\d|100)(?= files are already)", "at least 40", text)
