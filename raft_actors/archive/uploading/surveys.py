"""Decides when the leader's upload loop lists the bucket again, and how much of the previous listing it may reuse.

A *survey* is an analysed listing (archive/survey.py). From it the uploader learns where the archive ends, whether an
object is missing, and what can be deleted. A survey is due periodically, and on request, as after a new snapshot. A
full listing is expensive, so most surveys build on the previous one, less the objects that were deleted since.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from math import inf

from raft_actors.archive.layout import Listing, Name, RecordName
from raft_actors.archive.survey import Survey, survey
from raft_actors.archive.uploading.inputs import Context


class Surveyor:
    def __init__(self, context: Context) -> None:
        self._context = context
        self.is_current = False
        """Whether the uploader has acted on a survey, and nothing has called for another since."""
        self._found: Survey | None = None  # the last survey, if the next survey may reuse it
        self._deleted: set[Name] = set()  # objects deleted since the last survey
        self._surveyed_s = -inf  # when the last survey was completed; `-inf` makes a survey due at once
        self._listed_all_s = -inf  # when the last full listing began

    def due_s(self) -> float:
        return self._surveyed_s + self._context.limits.survey_every_s

    async def run(self, record: RecordName) -> Survey:
        """Surveys the generation. The survey stays due until `complete` is called."""
        began_s, known = self._context.clock(), self._found
        if known is None or began_s >= self._listed_all_s + self._context.limits.full_survey_every_s:
            known = None
        elif self._deleted:
            left = {name: item for name, item in known.listing.objects.items() if name not in self._deleted}
            known = replace(known, listing=Listing((), left))
        found = await survey(self._context.bucket, of=record.generation, known=known)
        self._found, self._deleted = found, set()
        self._listed_all_s = began_s if known is None else self._listed_all_s
        return found

    def complete(self) -> None:
        self._surveyed_s, self.is_current = self._context.clock(), True

    def request(self) -> None:
        self.is_current, self._surveyed_s = False, -inf

    def request_full(self) -> None:
        self._found = None
        self.request()

    def note_deleted(self, names: Iterable[Name]) -> None:
        self._deleted.update(names)
