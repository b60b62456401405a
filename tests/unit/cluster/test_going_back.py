"""A start with a `restore_point`: repeated, in the future, and with the settings that it inherits."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import pytest

from raft_actors.archive import starting
from raft_actors.archive.starting import Action, Origin
from raft_actors.archive.times import format_time
from raft_actors.cluster.keeper import archive_start
from raft_actors.cluster.keeper.plan import Undecided
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.cluster.settings.options import NEWEST
from raft_actors.config import ArchiveOptions
from raft_actors.errors import ArchiveDamaged, ArchiveRejected
from tests.support.archive import rig
from tests.unit.cluster import archive_site
from tests.unit.cluster.archive_site import DEAD_S, Site

site = archive_site.site


def oldest(site: Site) -> str:
    return site.path.survey().points[-1].name


class TestARepeatedPoint:
    def test_keeps_the_newest_state_on_any_cluster_until_again_is_given(self, site: Site) -> None:
        path, point = site.path, oldest(site)
        first = path.running(point=point)
        assert path.plan(point=point, local=first.local).action is Action.RESUME
        assert first.resume().flush(1)
        path.running()
        last = path.running(replaces=Origin(site.old.cluster_id))  # a backup from before the rollback
        assert path.read(path.plan(point=point).point) == last.history.entries
        assert path.plan(point=point, again=True).point.name == point

    def test_goes_back_if_the_first_attempt_never_served(self, site: Site) -> None:
        site.path.start(point=(point := oldest(site)))
        assert site.path.plan(point=point).point.name == point

    def test_is_remembered_if_a_plain_start_has_completed_the_first_attempt(self, site: Site) -> None:
        assert site.path.start(point=(point := oldest(site))).resume().flush(1)
        assert site.path.plan(point=point).is_repetition

    def test_is_remembered_after_the_point_and_the_record_have_expired(self, site: Site) -> None:
        point, old = oldest(site), site.path.names("lives/")
        site.path.running(point=point)
        for name in (*old, *site.path.names(".life")):
            site.path.bucket.objects.pop(name, None)
        assert site.path.plan(point=point).is_repetition

    def test_only_the_latest_points_are_remembered(self, site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(starting, "ROLLBACKS_MAX", 2)
        a, b, c = (format_time(site.path.now_us() - each) for each in range(3))
        for point in (a, b, a, c):
            site.path.running(0, point=point)
        assert site.path.survey().own.rollbacks == (a, c)

    def test_waits_for_the_other_members_like_a_plain_start(self, site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
        site.path.running(point=(point := oldest(site)))
        site.path.now_s += DEAD_S
        assert "has already gone back" in str(site.start(restore_point=point).warnings)
        monkeypatch.setattr(archive_start, "majority", lambda _: 2)
        with pytest.raises(Undecided, match="only a minority"):
            site.start("retry", restore_point=point)

    def test_newest_is_never_remembered(self, site: Site) -> None:
        assert site.start(restore_point=NEWEST).decision.rollbacks == ()

    def test_the_advice_for_a_damaged_archive_names_again(self, site: Site) -> None:
        point = site.path.survey().newest.name
        before = site.path.names("lives/")
        site.path.running(point=point)
        for name in {*site.path.names("lives/")} - {*before}:
            del site.path.bucket.objects[name]
        with pytest.raises(ArchiveDamaged, match=f"choose the point {point}.*again=True"):
            site.path.plan(point=point)
        assert site.path.plan(point=point, again=True).point.name == point


@pytest.mark.parametrize("source", [{}, {"archive": None, "restore_from": ArchiveOptions(storage_path="/other")}])
@pytest.mark.parametrize("end", [1, 2])
def test_a_time_in_the_future_is_rejected_with_a_range_that_works(site: Site, source: Any, end: int) -> None:
    site.source, objects = site.path, dict(site.path.bucket.objects)
    with pytest.raises(ArchiveRejected, match="2:00:00 in the future") as rejection:
        site.start(restore_point=format_time(site.path.now_us() + 7200 * 10**6), **source)
    assert site.path.bucket.objects == objects
    assert site.start(restore_point=re.search(r"from (\S+) to (\S+),", str(rejection.value))[end], **source).restored


class TestSettings:
    @pytest.fixture(autouse=True)
    def changed_twice(self, site: Site) -> None:
        entries = site.old.history.entries
        for seconds in (30, 60):
            site.old.history.write()
            change = Annotations(
                settings={"recover_after_s": seconds, "replace_after_s": 9}, target_spread=3
            ).as_change()
            entries[-1] = replace(entries[-1], payload=replace(rig.CONFIGURATION, annotations=change.annotations))
            assert site.old.flush()
        site.path.now_s += DEAD_S

    def restored(self, site: Site, **given: Any) -> Annotations:
        site.start(**given)
        return Annotations.decode(site.content().configuration.annotations)

    @pytest.mark.parametrize("goes_back", [False, True])
    def test_the_latest_come_back_whatever_the_point(self, site: Site, goes_back: bool) -> None:
        annotations = self.restored(site, restore_point=oldest(site) if goes_back else None)
        assert annotations == Annotations(settings={"recover_after_s": 60, "replace_after_s": 9})

    def test_the_archive_does_not_override_an_argument(self, site: Site) -> None:
        assert self.restored(site, recover_after_s=float("inf")).settings == {"replace_after_s": 9}

    def test_damage_after_the_point_only_warns(self, site: Site, caplog: pytest.LogCaptureFixture) -> None:
        site.path.bucket.objects[str(site.path.survey().newest.segments[-1])] += b"damage"
        assert self.restored(site, restore_point=oldest(site)).settings["recover_after_s"] == 30
        assert "recover_after_s may be lost" in caplog.text
