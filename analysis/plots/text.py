"""Keeps Matplotlib from interpreting a run's own texts, such as a client's label or a fault's name."""

from __future__ import annotations

from raft_actors.analysis.terminal import printable


def literal(text: str) -> str:
    """Returns the string that Matplotlib draws as this text. Line breaks stay.

    Matplotlib would parse `$x^$` as a formula and raise, repeat a control character in a warning, and leave a label
    that begins with an underscore out of its legend.
    """
    escaped = "\n".join(map(printable, text.split("\n"))).replace("$", r"\$")
    return f" {escaped}" if escaped.startswith("_") else escaped
