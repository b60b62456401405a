"""The hook through which `kv.testing.assert_survives_crashes` kills a durable actor just before or after a commit.

In the actor under test, the crash test sets `probe`, which commit/staging.py calls around each commit. In every other
process `probe` is None.
"""

from __future__ import annotations

from typing import Protocol


class CrashProbe(Protocol):
    """What durable actors tell a crash test. kv/testing/survival/probe.py implements it."""

    is_plain: bool
    """Whether durable classes create ordinary objects in this process, as without the decorator."""

    def before_commit(self) -> None:
        """May kill the process."""

    def after_commit(self) -> None:
        """May kill the process. No caller has yet learned of the commit."""

    def note_needs_decorator(self) -> None:
        """An ordinary object has used `kv.atomic`, `kv.enqueue` or `kv.send`."""


probe: CrashProbe | None = None
"""None outside the actor of a crash test."""
