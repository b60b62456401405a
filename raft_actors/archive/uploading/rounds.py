"""Paces the upload of the log, and measures how far the archive lags behind.

A *round* uploads, segment after segment, everything that was committed when the round began. The next round begins
`upload_every_s` later, or at once if a flush or a snapshot needs later entries.
"""

from __future__ import annotations

from math import inf

from raft_actors.archive.uploading.inputs import Context
from raft_actors.archive.uploading.status import UploadStatus


class Rounds:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._goal_index = 0  # the commit index when the latest round began; the round ends at that index
        self._began_s = context.clock()  # when the latest round began

    def due_s(self, uploaded_index: int, needed_index: int, every_s: float) -> float:
        """Returns when the next segment is due: at once (`-inf`) during a round, or if `needed_index` is lacking."""
        return -inf if uploaded_index < max(needed_index, self._goal_index) else self._began_s + every_s

    def begin_unless_running(self, uploaded_index: int, commit_index: int) -> None:
        if uploaded_index >= self._goal_index:
            self._goal_index, self._began_s = commit_index, self._context.clock()

    def current_at_s(self, status: UploadStatus, commit_index: int, now_s: float) -> float:
        """Returns the latest time up to which all commits are known to be flushed. `commit_index` was read at
        `now_s`."""
        if status.flushed_index >= commit_index:
            return now_s
        if status.flushed_index >= self._goal_index > 0:  # the latest round is completely flushed
            return max(status.current_at_s, self._began_s)
        return status.current_at_s
