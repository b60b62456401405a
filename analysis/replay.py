"""`Replay`: the page that `Run.replay` returns. The folder `player` builds it."""

from __future__ import annotations

from dataclasses import dataclass, field
from html import escape
from pathlib import Path
from typing import Final

REPLAY: Final = "replay.html"
"""The name of a replay in its run's directory. A report in that directory links it."""
NOTEBOOK_HEIGHT_PX: Final = 820


@dataclass(frozen=True, slots=True, kw_only=True)
class Replay:
    """A page that plays a run. A notebook shows it inline. Times are seconds since the run began."""

    html: str = field(repr=False)
    """The whole page, which needs no other file and no network."""
    path: Path | None
    """The file that the page was written to, if any."""
    start_s: float
    """The start of the window that the page has."""
    end_s: float
    """The end of that window."""
    at_s: float
    """The time at which the page opens."""

    def _repr_html_(self) -> str:
        """A frame keeps the page's styles, script and keys apart from the notebook's."""
        style = f"width: 100%; height: {NOTEBOOK_HEIGHT_PX}px; border: 0"
        frame = f'<iframe title="Replay" sandbox="allow-scripts" style="{style}" srcdoc="{escape(self.html)}"></iframe>'
        return f"<div>{frame}</div>"
