"""Changing the archive's settings (retention, upload interval) while the group runs, and what the change survives.

`Path` simulates a storage path, with an in-memory bucket and a manual clock. `path.running()` returns the leader of a
store that uploads there.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raft_actors.archive.bucket import complete
from raft_actors.archive.times import format_time
from raft_actors.config import ArchiveSettings
from tests.support.archive.memory_bucket import failing
from tests.support.archive.rig import History, Leader, Path

LONGER = {"retain_s": 7200, "retain_bytes_max": 10**9, "upload_every_s": 2}
OMITTED: dict[str, Any] = dict.fromkeys(LONGER)


def values(settings: ArchiveSettings | None) -> dict[str, Any]:
    return {name: getattr(settings, name) for name in LONGER}


def change(leader: Leader, **given: Any) -> ArchiveSettings:
    """Commits a change, and lets the leader work for two seconds."""
    wanted = leader.path.survey().settings.changed(given)
    leader.uploader.note_change(wanted)
    leader.run(2)
    return wanted


def changed() -> tuple[Path, Leader, ArchiveSettings]:
    """Returns a group that was started without any retention, and has confirmed `LONGER`."""
    path = Path(retain_s=0, retain_bytes_max=0)
    leader = path.running()
    wanted = change(leader, **LONGER)
    assert leader.uploader.status.settings == wanted
    return path, leader, wanted


def assert_keeps_history(leader: Leader) -> None:
    assert leader.flush(1)
    leader.run(1)
    time, entries = format_time(leader.path.now_us()), list(leader.history.entries)
    leader.run(1)
    for _ in range(5):
        leader.snapshot()
    assert leader.path.read(time) == entries
    assert values(leader.uploader.status.settings) == values(leader.path.survey().settings) == LONGER


def restored(path: Path, **options: Any) -> Leader:
    start, cluster_id = path.options(**options), path.rng.randbytes(16)
    plan = path.plan(start)
    complete(plan.begin_generation(cluster_id))
    return Leader(path, cluster_id, History(path.read(plan.point, plan.survey)), start)


def test_a_longer_retention_applies_at_once() -> None:
    assert_keeps_history(changed()[1])


def test_a_shorter_retention_applies_at_once() -> None:
    path, leader, _ = changed()
    assert_keeps_history(leader)
    change(leader, retain_s=0)
    assert len(path.names("manifest")) == path.limits.snapshots_kept
    assert values(path.survey().settings) == {**LONGER, "retain_s": 0}


def test_a_shorter_interval_does_not_wait_for_the_longer_one() -> None:
    leader = Path(upload_every_s=3600).running()
    index = leader.history.write()
    leader.run(20)
    assert leader.uploader.status.flushed_index < index
    change(leader, upload_every_s=1)
    assert leader.uploader.status.flushed_index == index


def test_a_change_survives_a_new_leader_with_the_first_arguments() -> None:
    assert_keeps_history(changed()[1].successor())


def test_a_change_survives_a_shutdown_and_a_start_that_omits_it() -> None:
    _, leader, _ = changed()
    assert leader.end()
    assert_keeps_history(leader.resume(**OMITTED))


def test_a_change_survives_a_delayed_heartbeat_and_a_restore_on_a_new_cluster() -> None:
    path = Path(retain_s=0)
    leader = path.running()
    delayed = {name: path.bucket.objects[name] for name in path.names(".sign")}
    change(leader, **LONGER)
    path.bucket.objects.update(delayed)
    assert_keeps_history(restored(path, **OMITTED))


@pytest.mark.long
@pytest.mark.parametrize("field", ["start_id", "recovers"], ids=["restarted keeper", "recovery"])
def test_a_change_survives_a_generation_that_repeats_the_first_arguments(field: str) -> None:
    path, leader, _ = changed()
    for _ in range(2):
        assert_keeps_history(restored(path, **{field: leader.options.start_id}))


def test_a_recovery_does_not_undo_the_change_of_a_cluster_that_has_run_meanwhile() -> None:
    path = Path(retain_s=0)
    lost, other = path.running(), path.running()
    for _ in range(5):
        other.snapshot()
    assert len(path.survey().generations) == 1
    change(other, **LONGER)
    assert_keeps_history(restored(path, recovers=lost.options.start_id))


def test_a_recovery_applies_the_arguments_of_a_start_that_never_reached_the_bucket() -> None:
    path = Path(retain_s=0)
    path.running()
    assert_keeps_history(restored(path, recovers="deferred", **LONGER))


def test_a_change_survives_an_expiry_rule() -> None:
    path, leader, _ = changed()
    complete(path.bucket.delete([name for name in path.names("owners/") if not name.endswith(".sign")]))
    leader = leader.successor()
    leader.run(120)
    assert_keeps_history(leader)


def test_a_damaged_change_is_reported_and_the_heartbeat_replaces_it() -> None:
    path, _, wanted = changed()
    (name,) = path.names(".settings-")
    path.bucket.objects[name] = b"damaged"
    assert ([flaw.name for flaw in path.survey().flaws], path.survey().settings) == ([name], wanted)


def test_an_argument_of_a_later_start_wins_over_the_change_in_its_log() -> None:
    path, leader, logged = changed()
    assert leader.end()
    leader = leader.resume(**{**OMITTED, "retain_s": 9000})
    leader.uploader.note_change(logged)
    leader.run(5)
    assert values(path.survey().settings) == {**LONGER, "retain_s": 9000}


def test_an_earlier_change_does_not_undo_a_later_one() -> None:
    path, leader, logged = changed()
    later = change(leader.successor(), retain_s=9000)
    leader.uploader.note_change(logged)
    leader.run(path.limits.survey_every_s + 1)
    assert path.survey().settings == later


def with_planned_garbage() -> tuple[Path, Leader]:
    path = Path(retain_s=0)
    leader = path.running()
    path.bucket.before = failing("delete")
    for _ in range(5):
        leader.snapshot()
    path.bucket.before = None
    return path, leader


def test_a_deposed_leader_drops_the_clean_up_that_it_has_planned() -> None:
    path, deposed = with_planned_garbage()
    names = path.names("lives/")
    change(deposed.successor(), **LONGER)
    deposed.run(100)
    assert set(names) <= set(path.names())


def test_a_change_that_cannot_be_written_is_not_confirmed_and_stops_the_clean_up() -> None:
    path, leader = with_planned_garbage()
    names, path.bucket.before = path.names("lives/"), failing("put", ".settings-")
    wanted = change(leader, **LONGER)
    leader.run(100)
    assert (path.names("lives/"), values(leader.uploader.status.settings)["retain_s"]) == (names, 0)
    path.bucket.before = None
    leader.run(100)
    assert leader.uploader.status.settings == wanted


def test_a_change_that_a_successor_has_missed_is_not_confirmed() -> None:
    path = Path()
    leader = path.running()
    before = path.survey().settings
    path.start(take_over=True)
    leader.uploader.note_change(replace(before, retain_s=9e5, revision=1))
    leader.run(10)
    assert path.names(".settings-")
    assert leader.uploader.status.settings == before
