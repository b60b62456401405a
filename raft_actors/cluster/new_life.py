"""Carries out a start's plan for its copy, on the node of the first member (docs/internals/adr/0039).

See also: the decisions (copy/beginning.py), the keeper's part (copy_start.py), other states than the copy (seeder.py).
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from random import Random
from typing import Final, TypeVar

import ray

from raft_actors.application.machine import Succession
from raft_actors.cluster import admission
from raft_actors.cluster.nodes import RayNode, this_node
from raft_actors.cluster.options import NEWEST, GroupOptions
from raft_actors.cluster.probing import CALL_S, any_passes, probe_from
from raft_actors.cluster.seeder import first_command, named_failures, seed_target
from raft_actors.config import MIB
from raft_actors.copy.beginning import Action, LocalData, Origin, Starter, StartPlan
from raft_actors.copy.bucket import Bucket, complete
from raft_actors.copy.calls import TIMEOUT_S
from raft_actors.copy.owners import Ownership, Waiting, read_owner
from raft_actors.copy.reading import PointReader
from raft_actors.copy.real_bucket import open_bucket
from raft_actors.copy.survey import Survey, survey
from raft_actors.core.entries import Command
from raft_actors.core.types import EntryId, MemberId, Term
from raft_actors.errors import BucketUnreachable
from raft_actors.storage.inspection import RESTORING_SUFFIX, delete_directory, holds_anything
from raft_actors.storage.seeding import SeedWriter, settle

T = TypeVar("T")

POLL_S: Final = 1.0
REPEAT_S: Final = 60.0
"""How long a step is repeated after the bucket first failed to answer it."""
COUNTDOWN_S: Final = 5
"""The step in which the wait for an owner is reported."""
CLOCK_US_MAX: Final = 2**52
"""The year 2112. A floor never falls, so one clock that is wrong by centuries must not use up all numbers."""
SESSION: Final = "Ray session"
"""The key under which a claim names its Ray cluster."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """What the keeper needs of a `StartPlan`."""

    action: Action
    cluster_id: bytes | None
    """The local data that goes on."""
    is_checked: bool
    """False if the path could not be read."""
    life: str | None
    needs_flush: bool
    warnings: tuple[str, ...]
    members: int
    """The number of places that a restored group gets."""


def about_this_cluster() -> dict[str, str]:
    """What a claim says of its cluster, for the start that it refuses."""
    context = ray.get_runtime_context()
    return {SESSION: context.get_session_name(), "head": context.gcs_address}


async def _seed(seeding: SeedWriter, reader: PointReader, first: Command | None) -> None:
    async for chunk in reader.chunks():
        seeding.write(chunk)
    seeding.finish([entry async for piece in reader.entries() for entry in piece], Term(0), first)


class NewLife:
    """One start's hold on the path. The steps are `preview`, `claim`, perhaps `download`, and `begin`; or `release`.

    The steps block, and run one at a time. `progress` and `release` may be called meanwhile. So no method is a
    coroutine: Ray would run all calls of such an actor in one thread.
    """

    def __init__(self, options: GroupOptions, maker: str = "") -> None:
        """maker: names the keeper, if one asks. A start does not wait for an earlier claim of its own maker."""
        assert options.copy is not None, "a new life without a path"
        self._options, self._copy, self._maker = options, options.copy, maker
        self._place = seed_target(options, MemberId(0), RESTORING_SUFFIX)
        self._starter: Starter | None = None
        self._plan: StartPlan | None = None
        self._progress = f"checking {options.copy.uri(options.group)}"
        self._call_s = TIMEOUT_S
        self._signing = threading.Lock()
        self._ended = threading.Event()

    @cached_property
    def _bucket(self) -> Bucket:
        """Opened by the first step: the error of a constructor would not reach the keeper as it is."""
        return open_bucket(self._copy.uri(self._options.group), self._copy.storage_options, timeout_s=self._call_s)

    def progress(self) -> str:
        return self._progress

    def probe(self, nodes: Sequence[RayNode]) -> None:
        """Checks the path from these nodes, of which this is the first. Raises `BucketError`."""
        try:
            probe_from(nodes[0], nodes[1:], self._copy, self._options.group)
        except BucketUnreachable:
            self._call_s = CALL_S  # local data should not wait long for a bucket that hangs
            raise

    def any_passes(self, nodes: Sequence[RayNode]) -> bool:
        """Whether one of these other nodes can use the path."""
        return any_passes(nodes, self._copy, self._options.group)

    def preview(self, local: Sequence[LocalData]) -> Decision:
        """Decides, and changes nothing. Raises `RefusedError`, `BucketError`."""
        point = None if self._has_restored(local) else self._options.restore_point
        if point == NEWEST:
            local, point = (), None
        self._starter = self._new_starter(local=local, point=point)
        return self._decision(complete(self._starter.preview()))

    def claim(self) -> Decision:
        """Waits for the present owner, claims the path, and decides again. Raises as `preview`, and `PathOwned`."""
        starter = self._starter
        assert starter is not None, "a claim without a preview"

        def poll() -> StartPlan | Waiting:
            return complete(starter.poll(min(time.time_ns() // 1000, CLOCK_US_MAX)))

        while isinstance(plan := self._repeated(poll), Waiting):
            left_s = COUNTDOWN_S * math.ceil(plan.left_s / COUNTDOWN_S)
            self._progress = f"{self._bucket.uri} belongs to {plan.owner}, which counts as dead within {left_s} s"
            self._ended.wait(POLL_S)
        self._plan = plan
        if plan.claim is not None:
            threading.Thread(target=self._keep_alive, args=(plan.claim,), name="signs of life", daemon=True).start()
        return self._decision(plan)

    def claim_for(self, origin: bytes, last: EntryId | None = None) -> Command | None:
        """Claims the path for a state from elsewhere than the copy, and returns the new life's first command.

        The arguments are those of `Origin`. Raises as `claim`.
        """
        self.probe([this_node()])
        self._starter = self._new_starter(replaces=Origin(origin, last))
        found = complete(self._starter.preview()).survey
        assert found is not None, "only local data goes on without a survey"
        record = found.listing.life_of(origin)
        self.claim()
        return self._first_command(None if record is None else record.life.number, has_survivors=True)

    def download(self) -> bytes:
        """Seeds the first member's directory beside its place. Returns the id of the new cluster."""
        return self._repeated(self._download)

    def begin(self, cluster_id: bytes) -> None:
        """Ties the claim to this cluster. Raises `PathOwned`, `BucketError`."""
        plan = self._plan
        assert plan is not None, "a life without a plan"
        self._repeated(lambda: complete(plan.begin_life(cluster_id)))

    def settle(self) -> None:
        """Gives the downloaded directory its name. Only an empty directory may be in its place."""
        place = self._place
        with named_failures(place.path):
            with suppress(FileNotFoundError):
                if not holds_anything(place.path):
                    delete_directory(place.path, group=place.group, member_id=place.member_id)
            settle(place)

    def release(self) -> None:
        """Gives the claim up, if there is one, so that the next start need not wait."""
        with self._signing:  # a later sign of life would replace the mark
            self._ended.set()
            if self._plan is not None and self._plan.claim is not None:
                complete(self._plan.claim.release())

    def _repeated(self, step: Callable[[], T]) -> T:
        """Repeats a step that finds the bucket unreachable. The probe has just passed, so the trouble is new."""
        until_s = math.inf
        while True:
            try:
                return step()
            except BucketUnreachable as failure:
                until_s = min(until_s, time.monotonic() + REPEAT_S)
                self._progress = f"trying again: {failure}"
                if time.monotonic() >= until_s or self._ended.wait(POLL_S):
                    raise

    def _new_starter(
        self, *, local: Sequence[LocalData] = (), point: str | None = None, replaces: Origin | None = None
    ) -> Starter:
        return Starter(
            self._bucket,
            clock=time.monotonic,
            rng=Random(),
            local=local,
            take_over=self._options.take_over,
            point=point,
            replaces=replaces,
            maker=self._maker,
            about=about_this_cluster(),
            on_progress=partial(self._report, "verifying"),
        )

    def _report(self, activity: str, read_bytes: int, total_bytes: int) -> None:
        self._progress = f"{activity} {self._bucket.uri}: {read_bytes / MIB:.1f} of {total_bytes / MIB:.1f} MiB"

    def _has_restored(self, local: Sequence[LocalData]) -> bool:
        """Whether this keeper went back to its `restore_point` before Ray restarted it. It must not do so again."""
        if self._options.restore_point is None or not local:
            return False
        listing = complete(survey(self._bucket)).listing
        records = filter(None, (listing.life_of(data.cluster_id) for data in local if data.has_majority))
        return any(complete(read_owner(self._bucket, each.life.number)).maker == self._maker for each in records)

    def _keep_alive(self, claim: Ownership) -> None:
        while not self._ended.wait(POLL_S):
            with self._signing:
                if not self._ended.is_set():
                    complete(claim.keep_alive())

    def _decision(self, plan: StartPlan) -> Decision:
        members, record, warnings = self._options.members, None, plan.warnings
        if plan.survey is not None and plan.point is not None:
            header = complete(PointReader(self._bucket, plan.survey, plan.point).header())
            members = admission.judge_copy(self._options, header.genesis.settings, header.meta.configuration)
            written = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(plan.survey.written_s(plan.point)))
            warnings += (f"restored from {plan.survey.uri}: the point {plan.point.name}, written at {written}",)
        if plan.survey is not None and plan.cluster_id is not None:
            record = plan.survey.listing.life_of(plan.cluster_id)
        owner = record if plan.claim is None else plan.claim.owner
        return Decision(
            action=plan.action,
            cluster_id=plan.cluster_id,
            is_checked=plan.survey is not None,
            life=None if owner is None else str(owner.life),
            needs_flush=plan.needs_flush,
            warnings=warnings,
            members=members,
        )

    def _download(self) -> bytes:
        assert self._plan is not None, "a download without a plan"
        found, point = self._plan.survey, self._plan.point
        assert found is not None, "a download without a survey"
        assert point is not None, "a download of no point"
        self._progress = f"restoring {found.uri}"
        reader = PointReader(self._bucket, found, point, partial(self._report, "restoring"))
        header = complete(reader.header())
        count = admission.judge_copy(self._options, header.genesis.settings, header.meta.configuration)
        first = self._first_command(point.life.number, has_survivors=self._has_survivors(found))
        places = [MemberId(number) for number in range(count)]
        with named_failures(self._place.path), SeedWriter(self._place, header.genesis, places, header.meta) as seeding:
            complete(_seed(seeding, reader, first))
        return seeding.genesis.cluster_id

    def _has_survivors(self, found: Survey) -> bool:
        """Whether holders of the last life's locks may still run. They do not outlive their Ray cluster."""
        if self._options.take_over or self._options.restore_point is not None or found.life is None:
            return True
        return complete(read_owner(self._bucket, found.life.number)).about.get(SESSION) == about_this_cluster()[SESSION]

    def _first_command(self, origin: int | None, *, has_survivors: bool) -> Command | None:
        """origin: the number of the life that the state is from, if the path knows it."""
        assert self._plan is not None, "a first command without a plan"
        assert self._plan.claim is not None, "a first command without a claim"
        owner = self._plan.claim.owner
        lives = 1 if origin is None else owner.life.number - origin
        return first_command(
            self._options, Succession(floor_us=owner.floor_us, lives=lives, has_survivors=has_survivors)
        )
