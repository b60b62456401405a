"""Point-in-time restore: maps a time to the state that the archive held at that time. No I/O.

Suppose that an owner uploads a segment at 12:00:00 and the next segment at 12:00:05. The state at the end of the first
segment is the newest from 12:00:00 until 12:00:05, so a restore to 12:00:03 gives that state.

Uploads may have been deleted since: by age, by a size limit (retention.py), or by a bucket's expiry rule. So a time
selects a state only if the next listed upload continues that state without a gap. Otherwise the time selects nothing,
because a newer state may have existed at that time. The older state can still be chosen by its name.

    upload             at         can its state be restored?       which times select its state?
    snapshot at 100    12:00:00   yes                              12:00:00 until 12:00:05
    segment 101-150    12:00:05   yes                              none: the next listed upload leaves a gap
    (segment 151-170 has been deleted)
    segment 171-180    12:00:15   no: it follows the gap           none

The test for a gap misses one case: two leaders upload overlapping segments, and a clean-up deletes only the earlier
segment, which leaves no gap. So a clean-up also publishes a *horizon* in the heartbeat, and no time before the horizon
can be restored.

survey.py and retention.py use the `Timeline`. It spans all *generations*: the uploads of each start of the group.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import inf
from operator import attrgetter
from typing import Final, NamedTuple

from raft_actors.archive.formats import NO_HORIZON
from raft_actors.archive.layout import Generation, Listing, SegmentName
from raft_actors.archive.points import GenerationObjects, Point


@dataclass(slots=True, eq=False, kw_only=True)
class ArchivedState:
    """The archive's content after one upload, or at the beginning of a generation that continues an earlier one."""

    generation: Generation
    source: Point | SegmentName
    """Either a restore point (a snapshot, or an inherited point), or the segment that leads here from `parent`."""
    first: float
    """The first index that the upload added to the archive; infinite if that is not known."""
    index: int
    since_us: int
    """When this state became the newest, in microseconds since 1970."""
    until_us: float = inf
    """When the next listed state replaced this state."""
    is_continued: bool = False
    """Whether the next listed state follows this state with no upload missing in between."""
    parent: ArchivedState | None = None
    """For a segment: the restorable state that the segment extends. None after a gap, and for a restore point."""

    @property
    def is_restorable(self) -> bool:
        return isinstance(self.source, Point) or self.parent is not None

    def point(self) -> Point:
        """Returns the objects to restore. The state must be restorable."""
        state, segments = self, []
        while not isinstance(state.source, Point):
            assert state.parent is not None, "a restore point after a gap"
            segments.append(state.source)
            state = state.parent
        return state.source.extended(sorted(segments, key=attrgetter("first")))


class TimeSpan(NamedTuple):
    """Each time from `from_us` to `to_us`, both included, can be restored. `to_us` is None for the present."""

    generation: Generation
    from_us: int
    to_us: int | None


class Timeline:
    """The states of all restorable generations, the oldest first."""

    def __init__(self, listing: Listing, generations: Sequence[GenerationObjects]) -> None:
        """`generations` lists the oldest first, and ends with the newest restorable generation."""
        restorable = [each for each in generations if each.required_index]
        # A later generation's record says how far an earlier generation reached, even if those uploads are gone.
        reached = {
            point.generation: point.last.index for each in generations if (point := each.predecessor) is not None
        }
        self._states: Final = {
            each.generation: _states_of(listing, each, max(each.required_index, reached.get(each.generation, 0)))
            for each in restorable
        }
        self._began_us: Final = {
            each.generation: _began_us(listing, each, self._states[each.generation]) for each in restorable
        }
        self.horizon: Final = max(
            (each.heartbeat.horizon for each in generations if each.heartbeat is not None), default=NO_HORIZON
        )
        # A generation's last state is the newest until the next generation begins.
        for generation, successor in itertools.pairwise(self._states):
            for last in self._states[generation][-1:]:
                last.until_us = max(last.since_us, self._began_us[successor])

    def states(self) -> list[ArchivedState]:
        """Returns all states, the oldest first."""
        return [state for states in self._states.values() for state in states]

    def ends(self) -> list[ArchivedState]:
        """Returns the last state of each generation."""
        return [states[-1] for states in self._states.values() if states]

    def at(self, time_us: int) -> Point | None:
        """Returns the last state uploaded at or before this time by the generation that owned the archive then.

        Returns None if that state is no longer known or no longer restorable.
        """
        generation = next(
            (generation for generation in reversed(self._began_us) if self._began_us[generation] <= time_us), None
        )
        states = [] if generation is None or time_us < self._earliest_us(generation) else self._states[generation]
        state = next((state for state in reversed(states) if state.since_us <= time_us), None)
        if state is None or not state.is_restorable or not state.is_continued:
            return None
        return state.point()

    def spans(self) -> list[TimeSpan]:
        """Returns the time spans in which `at` finds a restore point, the oldest generation first."""
        spans: list[TimeSpan] = []
        # A later generation's clock may be slow. Where two generations' times overlap, the later generation wins.
        next_began_us = inf
        for generation in reversed(self._began_us):
            spans[:0] = _spans_of(generation, self._states[generation], self._earliest_us(generation), next_began_us)
            next_began_us = min(next_began_us, self._began_us[generation])
        return spans

    def points(self) -> list[Point]:
        """Returns a restore point for each snapshot, and for each end of the log or gap in it, the newest first."""
        points: list[Point] = []
        for states in reversed(self._states.values()):
            is_next_restorable = False
            for state in reversed(states):
                ends_the_log = not (state.is_continued and is_next_restorable)
                if state.is_restorable and (isinstance(state.source, Point) or ends_the_log):
                    points.append(state.point())
                is_next_restorable = state.is_restorable
        return list(dict.fromkeys(points))

    def _earliest_us(self, generation: Generation) -> float:
        """Returns the earliest time of this generation that the horizon allows: 0 for all times, `inf` for none."""
        if generation.number == self.horizon.number:
            return self.horizon.time_us
        return inf if generation.number < self.horizon.number else 0


def _states_of(listing: Listing, objects: GenerationObjects, last_index: int) -> list[ArchivedState]:
    """Returns one generation's states. `last_index` is the highest index that it is known to have uploaded."""
    generation, inherited = objects.generation, objects.inherited
    # 1. Make a state for each segment, each snapshot and the inherited restore point, in the order of their indexes.
    states = [
        ArchivedState(
            generation=generation,
            source=segment,
            first=segment.first,
            index=segment.index,
            since_us=segment.time_us,
        )
        for segment in objects.segments
    ]
    for root in reversed(list(objects.roots(listing))):  # keeps the order of two snapshots with equal timestamps
        first, since_us = root.snapshot.first or inf, root.snapshot.time_us
        if root == inherited:
            first, since_us = inf, _recorded_us(listing, objects)
        states.append(
            ArchivedState(generation=generation, source=root, first=first, index=root.last.index, since_us=since_us)
        )
    states.sort(key=attrgetter("index", "since_us"))

    # 2. Going forward, link each segment to the latest restorable state, unless there is a gap between the two.
    latest = None
    for state in states:
        if isinstance(state.source, SegmentName) and latest is not None and state.first <= latest.index + 1:
            state.parent = latest
        latest = state if state.is_restorable else latest

    # 3. Going backward, find when each state was replaced, and whether an upload is missing after it.
    for last in states[-1:]:
        last.is_continued = last.index >= last_index
    first_after = inf  # the lowest index in all segments that come after `state`
    for later, state in itertools.pairwise(reversed(states)):
        first_after = min(first_after, later.first if isinstance(later.source, SegmentName) else inf)
        # A snapshot, or a deposed leader's segment, may have a later timestamp than segments with higher indexes.
        state.since_us, state.until_us = min(state.since_us, later.since_us), later.since_us
        state.is_continued = (
            (later.index == state.index and later.is_continued)  # the same state, uploaded again
            or later.first == state.index + 1  # the next upload begins where this state ends
            or first_after <= state.index + 1  # a later segment holds the next entry
        )
    return states


def _recorded_us(listing: Listing, objects: GenerationObjects) -> int:
    """Returns when the generation began according to its record, or 0 if it has no record.

    If the record is damaged, the bucket's timestamp of the record is used.
    """
    if objects.record is not None:
        return objects.record.began_us
    name = next((name for name in listing.records if name.generation == objects.generation), None)
    return 0 if name is None else round(listing.objects[name].modified_s * 1e6)


def _began_us(listing: Listing, objects: GenerationObjects, states: Sequence[ArchivedState]) -> int:
    """Returns the earlier of the times of the generation's record and of its first state; 0 if neither is known."""
    times_us = [_recorded_us(listing, objects), *(state.since_us for state in states[:1])]
    return min(filter(None, times_us), default=0)


def _spans_of(
    generation: Generation, states: Sequence[ArchivedState], earliest_us: float, next_began_us: float
) -> Iterator[TimeSpan]:
    """Yields the times that select one of these states, between the two limits. Adjacent spans are merged."""
    span = None
    for state in states:
        since_us, until_us = max(state.since_us, earliest_us), min(state.until_us, next_began_us)
        if state.is_restorable and state.is_continued and since_us < until_us:
            is_adjacent = span is not None and span.to_us == since_us - 1
            if span is not None and not is_adjacent:
                yield span
            from_us = span.from_us if span is not None and is_adjacent else int(since_us)
            span = TimeSpan(generation, from_us, None if until_us == inf else int(until_us) - 1)
    if span is not None:
        yield span
