"""The hook through which `kv.testing.assert_survives_crashes` kills a durable actor just before or after a commit.

In the actor under test, the crash test sets `probe`, which commit/staging.py calls around each commit. In every other
process `probe` does nothing.

The probe has a second duty. For comparison, a crash test also runs the scenario on the plain class, as if the class had
no `@kv.durable`. `is_plain` switches the decorator off for that run. A class that uses `kv.atomic`, for example, cannot
run that way, and `note_needs_decorator` tells the test so.
"""

from __future__ import annotations


class CrashProbe:
    """What durable actors tell a crash test. The subclass in survival/probe.py acts on it."""

    is_plain = False
    """Whether durable classes create ordinary objects in this process, as without the decorator."""
    allows_write_behind = True
    """Write-behind may lose answered calls in a crash, which would hide every other difference from the plain class."""

    def before_commit(self) -> None:
        """May kill the process."""

    def after_commit(self) -> None:
        """May kill the process. No caller has yet learned of the commit."""

    def note_needs_decorator(self) -> None:
        """Reports that an object which is not durable has used `kv.atomic`, `kv.enqueue` or `kv.send`. The test then
        compares with a run of the durable class instead of the plain class."""


probe = CrashProbe()
