"""`ArchiveStart` creates, resumes or restores a group. The directories are real, and the bucket is in memory."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raft_actors.archive.bucket import complete
from raft_actors.archive.starting import Action, Origin
from raft_actors.archive.times import format_time
from raft_actors.cluster import nodes
from raft_actors.cluster.caller import lifecycle, shutdown
from raft_actors.cluster.caller.unused_arguments import unused_requests
from raft_actors.cluster.keeper.archive_start import STALLED_S, DeadlineExtension, local_state, why_pending
from raft_actors.cluster.keeper.plan import Undecided
from raft_actors.cluster.nodes import FoundDirectory
from raft_actors.cluster.restore import attempt, probing
from raft_actors.cluster.restore.decision import Decision
from raft_actors.cluster.restore.restorer import Restorer
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.cluster.settings.options import NEWEST
from raft_actors.config import UNNAMED_STARTS, ArchiveOptions
from raft_actors.core.entries import Genesis
from raft_actors.core.types import GENESIS_ID, EntryId, LogIndex, MemberId, Term
from raft_actors.errors import (
    ArchiveDamaged,
    ArchiveRejected,
    BucketError,
    BucketForbidden,
    BucketUnreachable,
    BucketUnsupported,
    ConfigError,
    NotFound,
    RecoveryRejected,
)
from raft_actors.storage.inspection import DirectoryContent, inspect_directory
from raft_actors.storage.restoring import RestoreSource
from tests.support import error_cases
from tests.support.archive import rig
from tests.support.storage.disks import directory_id
from tests.unit.cluster import archive_site
from tests.unit.cluster.archive_site import DEAD_S, FIRST, NODES, Died, InProcess, Site, voters

site = archive_site.site


class TestARestore:
    def test_seeds_the_whole_archive_under_a_new_owner_and_is_resumed_next_time(self, site: Site) -> None:
        start = site.start()
        assert (bool(start.restored), start.is_pending, site.owner_of_the_directory()) == (True, True, 2)
        assert site.content().last.index == len(site.old.history.entries) + 1
        assert "restoring from memory://archive: the point 1-7-" in start.warnings[0]
        before = site.content()
        site.path.now_s += DEAD_S
        assert not site.start("another keeper").restored
        assert (site.content(), site.owner_of_the_directory()) == (before, 3)

    @pytest.mark.parametrize("same_keeper", [True, False])
    @pytest.mark.parametrize("steps", range(7))
    def test_an_interrupted_restore_is_completed_by_the_next_start(
        self, site: Site, steps: int, same_keeper: bool
    ) -> None:
        site.start("first")
        (site.root / "g" / "0.aside").mkdir()  # of a member that was once replaced
        outdated, newest = site.content(), site.another_generation()
        site.steps_left = steps
        with pytest.raises(Died):
            site.start()
        site.steps_left = -2
        site.path.now_s += 0 if same_keeper else DEAD_S
        site.start("keeper" if same_keeper else "next")
        assert site.owner_of_the_directory() == site.path.survey().listing.highest_owner
        assert site.content().last.index == len(newest.history.entries) + 1
        assert [inspect_directory(str(each), group="g", member_id=FIRST) for each in site.aside()] == [outdated]

    def test_names_its_generation_before_its_directory(self, site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
        def reject(*_: object) -> None:
            raise BucketError("gone")

        monkeypatch.setattr(Restorer, "begin", reject)
        with pytest.raises(BucketError):
            site.start()
        assert not (site.root / "g" / "0").exists()

    def test_never_deletes_what_an_earlier_one_has_set_aside(self, site: Site) -> None:
        for _ in range(3):
            start = site.start()
            site.another_generation()
        assert len(site.aside()) == 2
        assert any(str(each) in warning for each in site.aside() for warning in start.warnings)

    def test_a_damaged_archive_keeps_the_local_data_and_releases_ownership(self, site: Site) -> None:
        site.start()
        before = site.content()
        site.another_generation()
        name = site.path.names("log-")[-1]
        site.path.bucket.objects[name] += b"damage"
        with pytest.raises(ArchiveDamaged, match=name):
            site.start()
        assert (site.content(), [each.name for each in (site.root / "g").iterdir()]) == (before, ["0"])
        began_s = site.path.now_s
        site.path.plan(replaces=Origin(site.old.cluster_id))
        assert site.path.now_s == began_s

    def test_a_chosen_point_is_restored_once_for_each_keeper(self, site: Site) -> None:
        point = site.path.survey().points[-1]
        start = site.start(restore_point=point.name)
        assert start.decision is not None
        assert (start.decision.needs_flush, site.content().last.index) == (True, point.last.index + 1)
        assert not site.start(restore_point=point.name).restored
        site.path.now_s += DEAD_S
        assert site.start("another keeper", restore_point=NEWEST).restored
        assert site.content().last.index == len(site.old.history.entries) + 1

    @pytest.mark.parametrize(
        ("options", "count"), [({}, 1), ({"expected": {"members": 3}}, 3), ({"placement": ({},) * 3}, 3)]
    )
    def test_has_as_many_members_as_before_unless_they_are_named(self, site: Site, options: Any, count: int) -> None:
        site.start(**options)
        configuration = site.content().configuration
        assert configuration is not None
        assert (len(configuration.members), site.probed[-1]) == (count, NODES[:count])

    @pytest.mark.parametrize(
        ("session", "options", "has_survivors"),
        [("new", {}, False), ("old", {}, True), ("new", {"take_over": True}, True)],
    )
    def test_pauses_grants_if_holders_may_live(
        self, site: Site, session: str, options: Any, has_survivors: bool
    ) -> None:
        site.session = session
        site.start(**options)
        assert [each and each.has_survivors for each in site.successions] == [has_survivors]
        assert [each and each.is_newest_state for each in site.successions] == [True]

    def test_counts_the_generations_since_its_last_entry(self, site: Site) -> None:
        site.start()
        site.path.now_s += DEAD_S
        site.start("next", restore_point=NEWEST)
        assert [each and each.generations for each in site.successions] == [1, 2]

    def test_waits_for_the_nodes_that_placement_names(self, site: Site) -> None:
        del site.nodes[2]
        with pytest.raises(Undecided, match="member 2 waits for a node with rack=c"):
            site.start(placement=tuple(node.labels for node in NODES))
        assert site.path.survey().listing.highest_owner == 1

    @pytest.mark.parametrize("step", ["acquire_ownership", "stage"])
    def test_gives_way_to_data_that_a_node_brings_meanwhile(
        self, site: Site, monkeypatch: pytest.MonkeyPatch, step: str
    ) -> None:
        site.start("first")
        site.path.now_s += DEAD_S
        before, place, away = site.content(), site.root / "g" / "0", site.root / "away"
        place.rename(away)
        absent, real = site.nodes.pop(), getattr(Restorer, step)

        def joins(generation: Restorer) -> Any:
            site.nodes.append(absent)
            away.rename(place)
            return real(generation)

        with monkeypatch.context() as patch:
            patch.setattr(Restorer, step, joins)
            with pytest.raises(Undecided, match="meanwhile"):
                site.start()
        assert (site.start().restored, site.content(), site.owner_of_the_directory()) == (None, before, 4)

    def test_slow_directories_cause_no_restore(self, site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
        site.start()
        monkeypatch.setattr(site, "read_contents", lambda *_: [f"{nodes.NOT_READ} 120 s"])
        with pytest.raises(Undecided, match="not read"):
            site.start()

    @pytest.mark.parametrize("call", ["list", "create", "get_many"])
    def test_outlasts_a_lost_answer(self, site: Site, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
        real = getattr(site.path.bucket, call)

        async def once(*arguments: Any) -> None:
            monkeypatch.setattr(site.path.bucket, call, real)
            await real(*arguments)
            raise BucketUnreachable("503")

        monkeypatch.setattr(attempt, "POLL_S", 0.01)
        monkeypatch.setattr(site.path.bucket, call, once)
        assert site.start().restored
        assert site.owner_of_the_directory() == 2

    @pytest.mark.parametrize(("failure", "owner"), [(BucketUnreachable, 3), (BucketForbidden, 2)])
    @pytest.mark.parametrize("call", ["list", "create"])
    def test_data_resumes_without_ownership_only_if_a_retry_cannot_help(
        self, site: Site, monkeypatch: pytest.MonkeyPatch, call: str, failure: Any, owner: int
    ) -> None:
        site.start()

        def once(kind: str, _: str) -> None:
            if kind == call:
                site.path.bucket.before = None
                raise failure("no")

        monkeypatch.setattr(attempt, "POLL_S", 0.01)
        site.path.bucket.before = once
        options = site.start().for_peers()
        assert (site.owner_of_the_directory(), options.generation is None) == (owner, owner == 2)
        assert options.earlier_starts == {UNNAMED_STARTS: site.content().last}

    def test_begins_again_only_if_its_only_voter_is_lost_before_it_has_started(self, site: Site) -> None:
        start = site.start()
        assert start.has_lost_restored_member(voters(1, joining=2), lambda _: True)
        assert not start.has_lost_restored_member(voters(1, joining=2), lambda _: False)
        assert not start.has_lost_restored_member(voters(2, joining=1), lambda _: True)
        start.is_pending = False
        assert not start.has_lost_restored_member(voters(1), lambda _: True)

    def test_over_a_minority_first_waits_for_the_other_nodes(self, site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
        site.start()
        minority = replace(site.content(), configuration=voters(3))
        monkeypatch.setattr(site, "read_contents", lambda *_: [minority])
        start = InProcess(site, site.options(), "keeper")
        with pytest.raises(Undecided, match="minority"):
            start.prepare(site.reports(), lambda *_: True)
        assert (start.waits, site.aside()) == ([True], [])
        start._minority_until_s = 0.0
        assert start.prepare(site.reports(), lambda *_: True)
        assert (bool(start.restored), len(site.aside())) == (True, 1)


class TestRestoreFrom:
    @pytest.fixture
    def production(self, site: Site) -> rig.Leader:
        site.path = rig.Path()
        return site.source.running(5)

    def start(self, site: Site, *arguments: str, **others: Any) -> InProcess:
        site.source.bucket.calls.clear()
        start = site.start(*arguments, restore_from=ArchiveOptions(storage_path="/production"), **others)
        assert {kind for kind, _ in site.source.bucket.calls} <= {"list", "get", "get_many"}
        return start

    @pytest.mark.parametrize("archive", [{}, {"archive": None}], ids=["own path", "no path"])
    def test_names_no_download_from_an_archive_that_is_not_the_source(
        self, site: Site, production: rig.Leader, archive: Any, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        shown, call = {}, InProcess._call

        def showing(start: InProcess, step: str, *arguments: Any) -> Any:
            shown[step] = start.progress
            return call(start, step, *arguments)

        monkeypatch.setattr(InProcess, "_call", showing)
        self.start(site, **archive)
        assert shown["stage"] == "downloading"
        assert not any("/production/g" in (line or "") for line in shown.values())

    @pytest.mark.parametrize("archive", [{}, {"archive": None}], ids=["own path", "no path"])
    def test_reads_a_running_store_and_a_retry_keeps_its_own_data(
        self, site: Site, production: rig.Leader, archive: Any
    ) -> None:
        start = self.start(site, **archive)
        assert (bool(start.restored), site.content().last.index) == (True, len(production.history.entries) + 1)
        assert (start.for_peers() is None) == bool(archive)
        assert [each and each.has_survivors for each in site.successions] == [False]
        assert [each and each.is_newest_state for each in site.successions] == [False]
        before = site.content()
        assert production.flush(1)
        site.path.now_s += DEAD_S
        objects = dict(site.path.bucket.objects)
        for path, point in (("/production", "1-1-abcdef"), ("/another", None)):
            with pytest.raises(ConfigError, match="created from /production at newest, and RestoreConfig"):
                site.start("other", restore_from=ArchiveOptions(storage_path=path), restore_point=point, **archive)
        assert site.path.bucket.objects == objects
        retry = self.start(site, "retry", **archive)
        assert (retry.restored, site.content()) == (None, before)
        assert ["was not read" in str(each.warnings) for each in (start, retry)] == [False, True]

    @pytest.mark.parametrize("place", ["archive", "both", "disks", "minority"])
    def test_rejects_a_store_with_other_data_and_changes_nothing(
        self, site: Site, place: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        site.source.running(5)
        if place != "archive":
            site.start("first")
        if place == "minority":
            minority = replace(site.content(), configuration=voters(3))
            monkeypatch.setattr(site, "read_contents", lambda *_: [minority])
        objects, directories = dict(site.path.bucket.objects), list(site.root.glob("g/*"))
        with pytest.raises(ConfigError, match="exists already with other data"):
            self.start(site, **({} if place in ("archive", "both") else {"archive": None}))
        assert (site.path.bucket.objects, list(site.root.glob("g/*"))) == (objects, directories)

    def test_an_unknown_origin_is_not_a_missing_one(self, site: Site) -> None:
        """A keeper whose members are all lost knows no origin, and the retried job must still get its recovery."""
        options = site.options(restore_from=ArchiveOptions(storage_path="/production"))
        assert "was not read" in unused_requests(options, options.public(), list, was_running=True)[0]
        with pytest.raises(ConfigError, match="exists already with other data"):
            unused_requests(options, {**options.public(), "origin": None}, list, was_running=True)

    def test_takes_a_time(self, site: Site, production: rig.Leader) -> None:
        time, length = format_time(site.source.now_us()), len(production.history.entries)
        production.run(1)
        assert production.flush(3)
        self.start(site, restore_point=time)
        assert site.content().last.index == length + 1

    def test_never_begins_empty(self, site: Site) -> None:
        site.path = rig.Path()
        with pytest.raises(ArchiveRejected, match="there is no archive"):
            self.start(site)
        assert not site.path.names()

    def test_the_stores_own_path_is_rejected_under_any_name(self, site: Site, tmp_path: Path) -> None:
        for path in ("/archive", "/archive/g"):
            with pytest.raises(ConfigError, match="the same place"):
                site.options(restore_from=ArchiveOptions(storage_path=path))
        (tmp_path / "link").symlink_to("/archive")
        with pytest.raises(ConfigError, match="the same place"):
            Restorer(site.options(restore_from=ArchiveOptions(storage_path=str(tmp_path / "link"))), site).probe(NODES)


class TestARejection:
    @pytest.mark.parametrize("cause", ["settings", "probe", "nodes"])
    def test_changes_nothing(self, site: Site, cause: str) -> None:
        def admits(*_: object) -> bool:
            if cause == "nodes":
                raise ConfigError("unfit")
            return True

        site.probe_failure = BucketForbidden("no") if cause == "probe" else None
        options = site.options(take_over=True, expected={"settings": "00"} if cause == "settings" else {})
        before = dict(site.path.bucket.objects)
        errors: dict[str, error_cases.Expected] = {
            "settings": error_cases.OPTIONS_DIFFER,
            "probe": BucketForbidden,
            "nodes": ConfigError,
        }
        with error_cases.raises(errors[cause]):
            InProcess(site, options, "keeper").prepare(site.reports(), admits)
        assert (site.path.bucket.objects, list(site.root.iterdir())) == (before, [])

    @pytest.mark.parametrize("kind", ["log-", ".part-"])
    def test_for_damage_within_an_object_supersedes_no_living_owner(self, site: Site, kind: str) -> None:
        assert site.old.flush(1)
        site.old.run(2)
        name = site.path.names(kind)[-1]
        site.path.bucket.objects[name] += b"damage"
        before = dict(site.path.bucket.objects)
        with pytest.raises(ArchiveDamaged, match=name):
            site.start(take_over=True)
        assert site.path.bucket.objects == before
        assert site.old.flush(1)

    def test_a_restore_point_without_an_archive_creates_no_group(self, site: Site) -> None:
        site.path = rig.Path()
        with pytest.raises(NotFound, match="/archive/g"):
            site.start(restore_point=NEWEST)

    @pytest.mark.parametrize(
        ("kind", "node", "others_pass", "resumes"),
        [
            (BucketForbidden, 0, False, True),
            (BucketForbidden, 0, True, False),
            (BucketForbidden, 1, False, False),
            (BucketUnsupported, 0, False, False),
        ],
    )
    def test_local_data_is_rejected_for_a_failing_node_but_not_for_a_failing_bucket(
        self, site: Site, monkeypatch: pytest.MonkeyPatch, kind: Any, node: int, others_pass: bool, resumes: bool
    ) -> None:
        site.start()
        site.probe_failure = kind("no rights", node=probing.name_of(NODES[node]))
        monkeypatch.setattr(site, "any_passes", lambda *_: others_pass)
        with contextlib.nullcontext() if resumes else pytest.raises(kind):
            assert "no rights" in site.start().warnings[0]


def acquire_for(generation: Restorer, cluster_id: bytes, last: EntryId | None) -> None:
    genesis = Genesis(cluster_id=cluster_id, group="g", configuration=voters(1), settings=b"")
    generation._acquire_for(RestoreSource(genesis, [FIRST], None, (), last=last))


class TestAStateFromElsewhere:
    @pytest.mark.parametrize(
        ("origin", "is_backup", "take_over", "claims"),
        [
            ("newest", False, False, True),
            ("earlier", True, False, True),
            ("earlier", False, False, False),
            ("foreign", True, False, False),
            ("foreign", True, True, True),
        ],
    )
    def test_takes_only_its_own_path(
        self, site: Site, origin: str, is_backup: bool, take_over: bool, claims: bool
    ) -> None:
        ids = {"earlier": site.old.cluster_id, "newest": site.another_generation().cluster_id, "foreign": bytes(16)}
        generation = site.create(site.nodes[0], site.options(take_over=take_over))
        with contextlib.nullcontext() if claims else pytest.raises(ArchiveRejected, match="take_over"):
            acquire_for(generation, ids[origin], None if is_backup else EntryId(Term(99), LogIndex(99)))
        generation.release()
        assert site.path.survey().listing.highest_owner == 2 + claims


@pytest.mark.parametrize(("terms", "entries"), [(0, -1), (-1, 5)], ids=["short", "long, of a replaced leader"])
def test_a_recovery_gives_up_no_flushed_write_unasked(site: Site, terms: int, entries: int) -> None:
    end, generation = site.old.history.entries[-1].id, site.create(site.nodes[0], site.options())
    with pytest.raises(RecoveryRejected, match="flushed writes"):
        acquire_for(generation, site.old.cluster_id, EntryId(Term(end.term + terms), LogIndex(end.index + entries)))
    acquire_for(generation, site.old.cluster_id, end)
    generation.release()


def test_a_recovery_gives_up_no_write_that_was_flushed_while_it_waited(site: Site) -> None:
    starter = site.path.starter(replaces=Origin(site.old.cluster_id, site.old.history.entries[-1].id))
    complete(starter.preview())
    assert site.old.flush(1)
    site.path.now_s += DEAD_S
    with pytest.raises(RecoveryRejected, match="flushed writes"):
        complete(starter.poll())


def test_a_shutdown_does_not_take_data_without_members_for_flushed(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutdown, "peers_of", lambda _: {})
    monkeypatch.setattr(shutdown, "live_nodes", list)
    monkeypatch.setattr(shutdown, "survey_from_job", lambda *_: site.reports())
    assert shutdown._flush("g", None, 1.0, lambda _: None) is None
    site.start()
    assert "no member runs" in str(shutdown._flush("g", None, 1.0, lambda _: None))
    silent = [replace(each, found=(), answered=False, problem="it is silent") for each in site.reports()]
    monkeypatch.setattr(shutdown, "survey_from_job", lambda *_: silent)
    assert "whether it has data (it is silent)" in str(shutdown._flush("g", None, 1.0, lambda _: None))


def test_a_keeper_does_not_wait_for_a_newcomers_probe(site: Site) -> None:
    begun: list[str] = []
    site.begin_probe = lambda *_: begun.append("probe")
    site.wait = lambda *_: False
    start = InProcess(site, site.options(), "keeper")
    for _ in range(2):
        with pytest.raises(Undecided, match="checking its access"):
            start.why_unfit(NODES[1], NODES[:1])
    site.wait = lambda *_: True
    site.probe_failure = lambda *_: BucketForbidden("no", node=probing.name_of(NODES[1]))
    assert (start.why_unfit(NODES[1], NODES[:1]), begun) == ("no", ["probe"])


def test_a_new_group_has_no_genesis_without_its_claim(site: Site) -> None:
    site.path = rig.Path()
    assert not InProcess(site, site.options(), "restarted").begin_new_group(bytes(16))
    late, start = site.start("late"), site.start(take_over=True)
    assert not late.begin_new_group(bytes(16))
    assert start.begin_new_group(b"c" * 16)
    assert site.path.survey().listing.generation_of(b"c" * 16) is not None


@pytest.mark.parametrize(
    ("clusters", "majorities", "is_opaque"),
    [
        ("aa", {"a"}, False),
        ("ab", set(), False),
        ("aab", {"a"}, False),
        ("a?", {"a"}, False),
        ("?", set(), False),
        ("??", set(), True),
    ],
)
def test_directories_that_cannot_be_read_may_be_the_majority(
    clusters: str, majorities: set[str], is_opaque: bool
) -> None:
    """One letter for each member's directory: its cluster."""
    held = [
        (NODES[at], FoundDirectory(member_id=MemberId(at), directory_id=directory_id(at), empty=False, path="/data"))
        for at in range(len(clusters))
    ]
    content = DirectoryContent(
        cluster=None, last=GENESIS_ID, snapshot_index=LogIndex(0), configuration=voters(3), stopped=None
    )
    contents = ["locked" if each == "?" else replace(content, cluster=each.encode().hex()) for each in clusters]
    local = local_state(held, contents, 3)
    assert {each.cluster_id.decode() for each in local.clusters if each.has_majority} == majorities
    assert local.is_opaque == is_opaque


def test_a_readable_majority_says_where_the_log_and_each_start_ended() -> None:
    """The third directory cannot be read, which must not let a clone pass."""
    held = [
        (NODES[at], FoundDirectory(member_id=MemberId(at), directory_id=directory_id(at), empty=False, path="/data"))
        for at in range(3)
    ]
    ends = [EntryId(Term(1), LogIndex(index)) for index in (5, 7, 9)]
    logs = [
        DirectoryContent(
            cluster="aa", last=end, snapshot_index=LogIndex(0), configuration=voters(3), stopped=None, starts={"s": end}
        )
        for end in ends
    ]
    (whole,), (damaged,) = (local_state(held, each, 3).clusters for each in (logs, [*logs[:2], "damaged"]))
    assert (whole.last, whole.starts, damaged.last, damaged.starts) == (
        ends[1],
        {"s": ends[2]},
        ends[1],
        {"s": ends[1]},
    )


PENDING, SERVING = {"archive_pending": True}, {"archive_pending": False}


@pytest.mark.parametrize(
    ("action", "needs_flush", "joining", "rows", "why"),
    [
        (Action.RESTORE, False, 2, [{}], "members 1 and 2"),
        (Action.RESTORE, False, 0, [{}], None),
        (Action.ADOPT, True, 0, [PENDING | {"archive_error": "full"}], "uploaded to the archive (full)"),
        (Action.CREATE, True, 0, [SERVING, PENDING, {}], "uploaded"),
        (Action.CREATE, True, 0, [SERVING, PENDING, SERVING], None),
        (Action.RESUME, True, 2, [SERVING], None),
        (Action.ADOPT, True, 0, [{"superseded": "by 3"}], None),
    ],
)
def test_a_start_returns_once_its_generation_counts(
    action: Action, needs_flush: bool, joining: int, rows: Any, why: Any
) -> None:
    decision = Decision(
        action=action,
        cluster_id=None,
        is_checked=True,
        generation=None,
        needs_flush=needs_flush,
        warnings=(),
        members=3,
    )
    found = why_pending(decision, voters(3 - joining, joining=joining), dict(enumerate(rows)))
    assert found is None if why is None else why in str(found)


@pytest.mark.parametrize(("joining", "waits"), [(1, False), (2, True)])
def test_a_restore_waits_only_for_a_majority_once_a_repair_has_begun(joining: int, waits: bool) -> None:
    """A learner's node has drained, and its slot waits for a free machine."""
    decision = Decision(
        action=Action.RESTORE,
        cluster_id=None,
        is_checked=True,
        generation=None,
        needs_flush=False,
        warnings=(),
        members=3,
    )
    annotations = Annotations(target_spread=3).as_change().annotations
    configuration = replace(voters(3 - joining, joining=joining), annotations=annotations)
    assert (why_pending(decision, configuration, {}) is not None) is waits


def test_members_are_pending_unless_their_start_knows_better(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    assert InProcess(site, site.options(), "restarted").for_peers().pending_id
    assert site.start().for_peers().pending_id is None, "a restore of the newest point"
    chosen = site.start("next", restore_point=site.path.survey().points[-1].name, take_over=True)
    assert chosen.for_peers().pending_id
    site.path.now_s += DEAD_S
    assert site.start().for_peers().pending_id, "it resumes, and has no snapshot yet"

    async def reject(*_: object) -> None:
        raise BucketError("gone")

    monkeypatch.setattr(site.path.bucket, "list", reject)
    assert site.start().for_peers().pending_id is None, "local data resumes"


def test_only_a_step_that_advances_extends_the_deadline() -> None:
    now_s = 0.0
    extension = DeadlineExtension(lambda: now_s)
    for state in ("a", "b", "a", "b", "a"):
        now_s += 0.6 * STALLED_S
        extension.note(state)
    assert extension.total_s == pytest.approx(3 * 0.6 * STALLED_S)


def test_a_start_gains_the_time_that_the_keeper_adds_while_it_waits() -> None:
    deadline = lifecycle.Deadline(60)
    before_s = deadline.at_s
    for total_s in (100, 130, 0, 5):  # the keeper was restarted
        deadline.extend(total_s)
    assert deadline.at_s == pytest.approx(before_s + 35)
