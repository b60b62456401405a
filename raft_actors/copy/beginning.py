"""What a start does with local data and a copy: it decides, waits for the owner, claims, and decides again.

See also: the table of decisions (ADR 37), who carries them out (raft_actors/cluster).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from random import Random

from raft_actors.copy.bucket import Bucket
from raft_actors.copy.formats import Owner
from raft_actors.copy.layout import OWNERS, Life, Listing, random_id
from raft_actors.copy.limits import LIMITS, CopyLimits
from raft_actors.copy.owners import (
    Ownership,
    OwnerWatch,
    Waiting,
    create_claim,
    next_floor_us,
    path_owned,
    read_owner,
    renew_sign,
)
from raft_actors.copy.reading import OnProgress, require_intact
from raft_actors.copy.survey import Point, Survey, survey
from raft_actors.core.types import EntryId
from raft_actors.errors import BucketError, CannotRecover, CopyDamaged, CopyForeign, CopyRefused


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalData:
    """The directories of one cluster that a start has found."""

    cluster_id: bytes
    has_majority: bool
    last_index: int | None = None
    """The highest index in any of them, if it is known."""


@dataclass(frozen=True, slots=True)
class Origin:
    """A state that is to replace the copy: a backup, or the directory of a member that is recovered."""

    cluster_id: bytes
    last: EntryId | None = None
    """Where that member's log ends. None for a backup, whose user means to go back."""


class Action(Enum):
    """Every action but RESUME claims the next number."""

    CREATE = "create"
    RESUME = "resume"
    ADOPT = "adopt"
    """A state that does not come from the copy becomes its next life."""
    RESTORE = "restore"


@dataclass(frozen=True, slots=True, kw_only=True)
class StartPlan:
    """What a start has to do."""

    action: Action
    survey: Survey | None
    """None: the path cannot be read, and local data resumes."""
    cluster_id: bytes | None = None
    """The local data that goes on. All other local data is set aside."""
    point: Point | None = None
    """What is restored."""
    warnings: tuple[str, ...] = ()
    claim: Ownership | None = None
    """None in a preview, and for RESUME."""

    @property
    def needs_flush(self) -> bool:
        """Whether the life counts only with its first snapshot. Its members serve no caller until then."""
        found = self.survey
        if found is None or self._continues:
            return False
        return self.action is not Action.RESUME or found.life is None or found.life.number < found.listing.highest_owner

    async def begin_life(self, cluster_id: bytes) -> None:
        """Ties the claim to a cluster. Call it before that cluster's first directory gets its name, or its members run.

        Raises `PathOwned`, `CopyDamaged`, or `BucketError`, after which it may be called again.
        """
        assert self.claim is not None, "a life without a claim"
        assert self.survey is not None, "a claim without a survey"
        await self.claim.write_record(cluster_id, self.survey.as_record(continues=self._continues))

    @property
    def _continues(self) -> bool:
        """Only the newest point is safe from an earlier owner's late deletes (hazards.md#late-delete)."""
        return self.survey is not None and self.point is not None and self.point == self.survey.newest


def decide(
    found: Survey,
    local: Sequence[LocalData] = (),
    *,
    take_over: bool = False,
    point: str | None = None,
    replaces: Origin | None = None,
) -> StartPlan:
    """Decides between local data and the copy. The arguments are those of `Starter`.

    Raises `CopyRefused`, and `CannotRecover` for a member that lacks flushed writes.
    """
    found.refuse_foreign()
    if found.owner is not None and found.owner.deleting:
        raise CopyDamaged(
            f"the deletion of the copy at {found.uri} has begun and not ended: delete it again", name=None, point=None
        )
    if replaces is not None:
        if not take_over:
            _refuse_a_loss(found, replaces)
        return StartPlan(action=Action.ADOPT, survey=found)
    if point is not None:
        return _restore(found, point, "the point was chosen" if local else None)
    if not local:
        return StartPlan(action=Action.CREATE, survey=found) if found.life is None else _restore(found, None, None)

    def number_of(data: LocalData) -> int:
        record = found.listing.life_of(data.cluster_id)
        return 0 if record is None else record.life.number

    data = max(local, key=lambda data: (data.has_majority, number_of(data)))
    number = number_of(data)
    if found.life is not None and number == 0 and not take_over:
        raise CopyForeign(
            f"{found.uri} holds the copy of another store than the local data: choose another storage_path, remove the "
            "local data to restore that copy, or replace it with take_over=True",
            name=None,
        )
    if found.life is not None and number > 0 and (why := _outdated(found, found.life, data, number)):
        return _restore(found, None, why)
    resumes = not data.has_majority or 0 < number == found.listing.highest_owner
    return StartPlan(action=Action.RESUME if resumes else Action.ADOPT, survey=found, cluster_id=data.cluster_id)


def _refuse_a_loss(found: Survey, origin: Origin) -> None:
    """A backup may be of any of the path's lives. A member must be of the newest, and hold all of its copy."""
    if found.life is None:
        return
    record = found.listing.life_of(origin.cluster_id)
    if record is None or (origin.last is not None and record.life.number < found.life.number):
        raise CopyForeign(
            f"{found.uri} holds the copy of {'a later life of this store' if record else 'another store'}: choose "
            "another storage_path, or replace that copy with take_over=True",
            name=None,
        )
    if origin.last is None:
        return
    # A replaced leader's log may be long and still lack committed entries, so terms count first (Raft §5.4.1).
    if origin.last.index < found.required_index or (found.newest is not None and origin.last < found.newest.last):
        raise CannotRecover(
            f"the member's log, which ends at index {origin.last.index}, lacks flushed writes that the copy at "
            f"{found.uri} has up to index {found.required_index}: start the store with its storage_path to restore "
            "that copy, or give those writes up with take_over=True"
        )


def _outdated(found: Survey, life: Life, data: LocalData, number: int) -> str | None:
    """Says why the copy comes before local data of the owner `number`, if it does."""
    if number < life.number:
        return f"it is of owner {number}, and owner {life.number} has gone on since"
    if not data.has_majority:
        return "only a minority of the members has it"
    if number == life.number and data.last_index is not None and data.last_index < found.required_index:
        return f"it ends at index {data.last_index}, and the copy at {found.required_index}"
    return None


def _restore(found: Survey, name: str | None, why_not_local: str | None) -> StartPlan:
    point = found.choose(name)
    warnings = [f"in the copy at {found.uri}, {flaw}; the point {point.name} does not need it" for flaw in found.flaws]
    if why_not_local is not None:
        warnings.append(f"the local data is set aside and {found.uri} is restored, because {why_not_local}")
    return StartPlan(action=Action.RESTORE, survey=found, point=point, warnings=tuple(warnings))


class Starter:
    """One start's way to a plan. It never sleeps. After `BucketError` each call may be repeated."""

    def __init__(
        self,
        bucket: Bucket,
        *,
        clock: Callable[[], float],
        rng: Random,
        local: Sequence[LocalData] = (),
        take_over: bool = False,
        point: str | None = None,
        replaces: Origin | None = None,
        maker: str = "",
        about: Mapping[str, str] | None = None,
        on_progress: OnProgress | None = None,
        limits: CopyLimits = LIMITS,
    ) -> None:
        """`clock` is monotonic, in seconds. `maker` and `about` go into the claim (`Owner`).

        `take_over`: do not wait for a living owner, and let local data replace another store's copy.
        `point`: restore this point, whatever the local data. `replaces`: the state that a recovery or a backup brings.
        `on_progress`: follows the reading of a point before a take-over.
        """
        self._bucket, self._clock, self._rng, self._limits = bucket, clock, rng, limits
        self._local, self._take_over, self._point, self._replaces = local, take_over, point, replaces
        self._owner = Owner(life=Life(0, random_id(rng)), maker=maker, about=about or {})
        self._watch = OwnerWatch(bucket, clock, limits)
        self._on_progress = on_progress
        self._preview: StartPlan | None = None
        self._intact: Point | None = None

    async def preview(self) -> StartPlan:
        """Decides without changing anything. Raises `CopyRefused`, `BucketError`."""
        try:
            found = await survey(self._bucket)
        except BucketError as trouble:
            majorities = [data for data in self._local if data.has_majority]
            if len(majorities) != 1 or self._replaces is not None or self._point is not None:
                raise
            warning = f"the local data resumes, and its owner is checked once the path can be read: {trouble}"
            self._preview = StartPlan(
                action=Action.RESUME, survey=None, cluster_id=majorities[0].cluster_id, warnings=(warning,)
            )
        else:
            self._preview = self._decide(found)
        return self._preview

    async def poll(self, now_us: int) -> StartPlan | Waiting:
        """Returns the final plan, with its claim; or says whom it waits for, and wants to be called again in a second.

        `now_us` is the wall clock, for the life's floor. Raises `CopyRefused`, `BucketError`.
        """
        preview = self._preview or await self.preview()
        if preview.action is Action.RESUME:
            await self._show_life(preview)
            return preview
        assert preview.survey is not None, "only local data goes on without a survey"
        owners = Listing(await self._bucket.list(OWNERS))
        present = await read_owner(self._bucket, owners.highest_owner) if owners.highest_owner else None
        if present is not None and present.life.id == self._owner.life.id:
            return await self._decide_as(present)  # an earlier call has claimed, and lost its answer
        if present is not None and present != preview.survey.owner:
            # The path has changed hands, and a refusal must still change nothing.
            self._preview = self._decide(await survey(self._bucket))
        if present is not None and self._take_over:
            await self._verify_before_deposing(present)
        if present is not None and self._waits_for(present) and (waiting := await self._watch.poll(present)):
            return waiting
        number = max(owners.highest_owner + 1, preview.survey.listing.next_number)
        floor_us = await next_floor_us(self._bucket, owners, number, now_us)
        owner = replace(self._owner, life=Life(number, self._owner.life.id), floor_us=floor_us)
        if not await create_claim(self._bucket, owner):
            return Waiting(await read_owner(self._bucket, number), self._limits.dead_after_s)
        return await self._decide_as(owner)

    async def _show_life(self, plan: StartPlan) -> None:
        """Replaces the old sign of a life that resumes: by that one, the next start would take the path at once."""
        found = plan.survey
        record = None if found is None or plan.cluster_id is None else found.listing.life_of(plan.cluster_id)
        if found is not None and record is not None:
            await renew_sign(self._bucket, record.life, found.sign if found.life == record.life else None, self._rng)

    async def _verify_before_deposing(self, present: Owner) -> None:
        """Only reading finds damage within an object. A start that would then refuse must not stop a living owner."""
        assert self._preview is not None, "a claim without a preview"
        found, point = self._preview.survey, self._preview.point
        if found is None or point is None or point == self._intact:
            return
        if await OwnerWatch(self._bucket, self._clock, self._limits).poll(present) is not None:
            await require_intact(self._bucket, found, point, self._on_progress, self._limits)
        self._intact = point

    def _waits_for(self, present: Owner) -> bool:
        return not self._take_over and not (present.maker and present.maker == self._owner.maker)

    async def _decide_as(self, owner: Owner) -> StartPlan:
        """Decides by a listing that began after the claim: only that one has all that was flushed."""
        claim = Ownership(self._bucket, owner, self._clock, self._rng, self._limits)
        try:
            found = await survey(self._bucket)
            if found.listing.highest_owner > owner.life.number:
                raise path_owned(found.uri, await read_owner(self._bucket, found.listing.highest_owner))
            return replace(self._decide(found), claim=claim)
        except (CopyRefused, CannotRecover):
            await claim.release()
            raise

    def _decide(self, found: Survey) -> StartPlan:
        return decide(found, self._local, take_over=self._take_over, point=self._point, replaces=self._replaces)
