"""What an operator sees of durable actors: the listing, the notes, crash loops and metrics, without Ray.

A second object of a class plays a restart, or a new actor after `rig.actor` has changed
(tests/support/addons/durable.py).
"""

from __future__ import annotations

import json
import threading
import time
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime
from itertools import repeat
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import pytest
import ray.util.metrics
from click.testing import CliRunner

from raft_actors import kv
from raft_actors.addons.durable_actors import head as head_module
from raft_actors.addons.durable_actors.admin import listing
from raft_actors.addons.durable_actors.admin.inspection import read_with_sizes
from raft_actors.addons.durable_actors.cli import findings as actor_findings
from raft_actors.addons.durable_actors.cli.findings import start_findings, stored_findings
from raft_actors.addons.durable_actors.head import SERIALS
from raft_actors.addons.durable_actors.layout import ActorKeys
from raft_actors.addons.durable_actors.monitoring import notes
from raft_actors.addons.durable_actors.monitoring.metrics import ACTOR_METRICS, ActorMetrics
from raft_actors.addons.durable_actors.monitoring.notes import NotesWriter
from raft_actors.addons.durable_actors.process import advice
from raft_actors.addons.durable_actors.start.crashes import CrashHistory
from raft_actors.addons.durable_actors.store import measure, time_of_day_ms, unreserved
from raft_actors.backends import RAY
from raft_actors.cluster import start_reports
from raft_actors.cluster.keeper.metrics import restart_samples
from raft_actors.cluster.start_reports import StartReport, write_report
from raft_actors.errors import HeadUnreachable
from raft_actors.kv.cli.main import cli
from raft_actors.kv.cli.options import Common
from raft_actors.kv.protocol import commands
from raft_actors.network import ray_internals
from tests.support.addons.advised import durable
from tests.support.addons.durable import DurableRig, PlayedProcess, after, down, full, live
from tests.support.kv.waiters import LONG_S

KEYS = ActorKeys("it")


@kv.durable(transient=["token"])
class Shelf:
    def __init__(self) -> None:
        self.token, self.local, self.cache, self.count = "secret", threading.local(), 0, 0

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "cache"}

    def set(self, **attributes: Any) -> None:
        vars(self).update(attributes)

    def fail(self) -> None:
        raise ValueError


class Bare:
    def set(self, **attributes: Any) -> None:
        vars(self).update(attributes)


def repeated() -> list[str]:
    return [sentence.partition(" ago: ")[2] for sentence in stored_findings("default", LONG_S)[1]]


@contextmanager
def ray_answering(answer: object) -> Iterator[None]:
    """Lets the listing ask Ray, although the store is in memory."""
    with (
        mock.patch.multiple(listing, connection=str, backend_named=lambda _: RAY),
        mock.patch.object(ray_internals, "actor_row", side_effect=repeat(answer)),
    ):
        yield


class TestTheListing:
    @pytest.mark.long
    def test_each_attribute_has_its_bytes_however_they_are_stored(self, store: kv.Client, rig: DurableRig) -> None:
        random = np.random.default_rng(0)
        Shelf().set(
            arrays=deque(random.random(1250) for _ in range(30)),
            flat={random.bytes(20).hex(): None for _ in range(12_000)},
            nested=SimpleNamespace(table=kv.Table({"a": random.bytes(100_000), "b": random.bytes(1000)})),
            table=kv.Table({"a": random.bytes(20_000)}),
        )
        reader = kv.connect(allow_pickle=False)
        sizes = read_with_sizes(reader, "it")[1]
        expected = {"arrays": 300_000, "flat": 540_000, "nested": 101_000, "table": 20_000, "count": 5}
        assert sizes == pytest.approx(expected, rel=0.1)

        [state] = kv.list_durable(reader)
        assert state.quota_bytes > state.size_bytes == pytest.approx(sum(sizes.values()), rel=0.01)

    def test_a_page_of_actors_takes_four_calls(self, rig: DurableRig) -> None:
        for count in range(7):
            durable(Bare, key=f"a/{count}")().set(text="x" * 1000 * count)
        rig.sent.clear()
        with mock.patch.object(listing, "ACTORS_AT_ONCE", 4):
            states = kv.list_durable(kv.connect(allow_pickle=False))
        # Of the further scans, one finds the end of the actors, and one the collections.
        assert Counter(each.op for each in rig.sent) == {"scan": 2 + 2, "get_many": 2 * 2, "measure": 2}
        assert [(each.fields, each.size_bytes // 1000) for each in states] == [(("text",), n) for n in range(7)]

    @pytest.mark.parametrize("keys_at_once", [1, 2, 3, 10_000])
    def test_a_measurement_continues_within_a_prefix(self, store: kv.Client, keys_at_once: int) -> None:
        store.put_many({key: b"x" * 10**at for at, key in enumerate(["a1", "a2", "b1", "b2", "b3"])})
        with mock.patch.object(commands, "SCAN_LIMIT_MAX", keys_at_once):
            value_bytes, quota_bytes = measure(store, ["b", "none", "a", ""])
        assert value_bytes == {"b": 11_100, "none": 0, "a": 11, "": 11_111}
        assert quota_bytes["a"] + quota_bytes["b"] == quota_bytes[""] == store.quota().state_bytes

    def test_only_a_committed_change_moves_the_last_commit(self, store: kv.Client, rig: DurableRig) -> None:
        shelf = Shelf()
        rig.clock.advance(100)
        shelf.set(count=1)
        committed_s = time_of_day_ms(store) // 1000
        rig.clock.advance(100)
        rig.writes += [full, full]  # the second try asks for the overdraft
        with pytest.raises(kv.StoreFull):
            shelf.set(count=2)
        shelf.set()
        Shelf().set()
        assert kv.list_durable(store)[0].last_commit == datetime.fromtimestamp(committed_s, UTC)

    def test_the_head_keeps_the_size_that_it_had_in_release_1_0_0(self, store: kv.Client) -> None:
        stored = json.loads(Path(__file__).with_name("state_of_1.0.0.json").read_text())
        unreserved(store).put_many({key: kv.types.Encoded(bytes.fromhex(value)) for key, value in stored.items()})
        [state], old_head = kv.list_durable(store), store.get(KEYS.head)
        assert (state.class_name, state.last_commit, state.size_bytes > 2000) == ("Released", None, True)
        assert read_with_sizes(kv.connect(allow_pickle=False), "it")[1].keys() == set(state.fields)
        kv.delete_durable(store, "it")
        current = live(shelf := Shelf()).current
        current._last_sent = current._last_sent._replace(serial=SERIALS - 1)
        shelf.set(count=1)
        assert len(store.get(KEYS.head)) == len(old_head)

    @pytest.mark.parametrize(
        ("answer", "expected"),
        [
            (SimpleNamespace(state="RESTARTING", restarts=3), ("restarting", 3)),
            (None, ("dead", None)),
            (HeadUnreachable("silent"), ("unknown", None)),
        ],
    )
    def test_the_status_is_rays(self, store: kv.Client, answer: object, expected: object) -> None:
        with mock.patch.object(PlayedProcess, "cluster", "earlier"):
            Shelf()
        with ray_answering(answer):
            [state] = kv.list_durable(store)
        assert (state.status, state.restarts) == expected

    @pytest.mark.parametrize(("tag", "state"), [("0a1b", "ALIVE"), ("v-1-", "RESTARTING"), ("0a1b", "DEAD")])
    def test_a_running_actor_of_another_release_is_named_until_it_is_created_again(
        self, rig: DurableRig, monkeypatch: pytest.MonkeyPatch, tag: str, state: str
    ) -> None:
        def named() -> list[bool]:
            with ray_answering(SimpleNamespace(state=state, restarts=0)):
                texts = str(stored_findings("default", LONG_S)[0]), CliRunner().invoke(cli, ["actors"]).stderr
            return ["'it'. End each with ray.kill" in text.replace("\\", "") for text in texts]

        monkeypatch.setattr(Common, "connected", lambda _: nullcontext())
        with mock.patch.object(head_module, "RELEASE_TAG", tag):
            Shelf()
        assert named() == [state != "DEAD"] * 2
        Shelf()
        assert named() == [False, False]


class TestNotes:
    def test_they_say_why_an_attribute_is_not_saved_and_are_written_once(self, store: kv.Client) -> None:
        writer, shelf = NotesWriter(["token"]), Shelf()
        assert [writer.update(live(shelf)) for _ in range(2)] == [True, False]
        assert next(listing.listed_actors(store)).notes.unsaved == {
            "cache": "left out by __getstate__",
            "local": "a resource, which __init__ makes again",
            "token": "listed in transient=",
        }

    def test_a_restart_keeps_a_warning_and_a_new_actor_drops_it(self, store: kv.Client, rig: DurableRig) -> None:
        for subject in ("a", "b", "b"):
            advice.WARNED.clear()
            advice.FOR_DOCTOR.clear()
            advice.warn_once("%s is slow", subject)
            NotesWriter(()).update(live(old := Shelf()))
        assert repeated() == ["a is slow", "b is slow"]
        rig.actor = 2
        Shelf()
        NotesWriter(()).update(live(old))
        assert (repeated(), KEYS.notes in store) == ([], False)

    @pytest.mark.parametrize("key", [KEYS.head, KEYS.manifest])
    def test_a_write_that_a_deletion_overtakes_leaves_nothing(
        self, store: kv.Client, rig: DurableRig, key: str
    ) -> None:
        shelf = Shelf()
        rig.writes.append(after(lambda: store.delete(key)))
        NotesWriter(()).update(live(shelf))
        assert (list(rig.writes), KEYS.notes in store) == ([], False)

    def test_a_full_store_allows_a_restart_and_takes_the_notes_later(self, store: kv.Client) -> None:
        Shelf()
        store.set_quota(1)
        writer, shelf = NotesWriter(()), Shelf()
        shelf.set()
        with mock.patch.object(advice.LOG, "disabled", new=True):  # a test's report has to be valid UTF-8
            for number in range(50):
                advice.warn_once("%s", f"{number}\udc80" * 1000)
        with pytest.raises(kv.StoreFull):
            writer.update(live(shelf))
        store.set_quota(10**6)
        writer.update(live(shelf))
        assert list(map(len, repeated())) == [notes.TEXT_CHARACTERS_MAX] * notes.WARNINGS_KEPT

    def test_an_error_passes_with_time(self, store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
        advice.warn_once("%s is slow", "a")
        advice.log_error("%s has stopped: %s", "b", OSError("a password"))
        NotesWriter(()).update(live(Shelf()))
        assert repeated() == ["a is slow", "b has stopped: OSError"]
        monkeypatch.setattr(actor_findings, "EVENT_S", 0)
        assert repeated() == ["a is slow"]

    def test_a_pool_gets_one_sentence(self, rig: DurableRig, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(listing, "ACTORS_AT_ONCE", 2)
        advice.warn_once("%s is slow", "Shelf")
        for key in "abcde":
            with mock.patch.object(PlayedProcess, "default_key", return_value=key):
                NotesWriter(()).update(live(Shelf()))
        [sentence] = stored_findings("default", LONG_S)[1]
        assert sentence.startswith("durable actors 'a', 'b', 'c' and 2 more logged")
        rig.reads.append(down)
        assert "could not be read" in stored_findings("default", LONG_S)[1][0]

    @pytest.mark.parametrize("value", [1, "abc", [f"{1:032x}", {}, {"a": 1}], [f"{1:032x}", {}, 1]])
    def test_damaged_notes_fail_no_start(self, store: kv.Client, value: object) -> None:
        unreserved(store).put(KEYS.notes, value)
        Shelf().set()
        assert KEYS.notes not in store


def test_a_dead_actor_that_could_not_load_is_named_for_a_day(monkeypatch: pytest.MonkeyPatch) -> None:
    reports = [
        StartReport("1", key, "Shelf", [], failure="too old", time_s=int(time.time()) - age_s)
        for key, age_s in (("today", 3600), ("earlier", 90_000))
    ]
    monkeypatch.setattr(actor_findings, "read_reports", lambda _: reports)
    monkeypatch.setattr(ray_internals, "actor_row", lambda _: None)
    problems, [risk] = start_findings("g", LONG_S)
    assert (problems, "'today'" in risk, risk.endswith("is dead: too old")) == ([], True, True)


def test_a_crash_loop_is_five_recent_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    head: dict[str, str] = {}
    row, now_s = SimpleNamespace(state="RESTARTING"), time.time()
    monkeypatch.setattr(ray_internals, "read_from_head", head.get)
    monkeypatch.setattr(ray_internals, "write_to_head", head.__setitem__)
    monkeypatch.setattr(ray_internals, "actor_row", lambda _: row)
    monkeypatch.setattr(start_reports, "ACTORS_MAX", 2)

    def seen() -> list[float]:
        """The doctor's problems and risks, and the metrics of restarts and of loops."""
        return [
            *map(len, start_findings("g", LONG_S)),
            *(value for *_, value in restart_samples(start_reports.read_reports("g"))),
        ]

    times_s = [int(now_s) - age_s for age_s in (700, 450, 360, 270, 180, 90)]
    write_report("g", StartReport("1", "it", "Shelf", times_s[:-1]))
    assert seen() == [0, 0, 4, 0]
    write_report("g", StartReport("1", "it", "Shelf", times_s, was_planned=True))
    for actor_id in "234":
        write_report("g", StartReport(actor_id, "other", "Shelf", times_s[-1:]))
    assert seen() == [1, 0, 6, 1]
    assert "after a rejected commit" in start_findings("g", LONG_S)[0][0]
    with mock.patch.object(start_reports, "RECOVERED_S", 60):
        assert seen() == [0, 1, 6, 0]
    row.state = "DEAD"
    assert seen() == [0, 1, 6, 0]
    monkeypatch.setattr(start_reports, "WINDOW_S", 400)
    assert seen() == [0, 0, 5, 0]
    assert "did not answer in time" in start_findings("g", 0)[1][0]
    monkeypatch.setattr(ray_internals, "read_from_head", mock.Mock(side_effect=HeadUnreachable("silent")))
    assert "did not answer in time" in start_findings("g", LONG_S)[1][0]


def test_the_crash_history_keeps_the_times_of_all_restarts() -> None:
    history: list[str | None] = [None]
    host = mock.Mock(is_restarted=lambda: True, read_history=lambda: history[-1], write_history=history.append)
    for count in (1, 2, 3):
        crashes = CrashHistory(host, "Shelf", is_async=False)
        assert len(crashes.restarts_s) == count
        crashes._note_stable()


def test_metrics_count_each_call_and_commit_once(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    totals = Counter[tuple[str, ...]]()

    def record(metric: ray.util.metrics.Metric, value: int, tags: dict[str, str]) -> None:
        totals[metric.info["name"], *list(tags.values())[2:]] += value

    monkeypatch.setattr(ray.util.metrics.Metric, "_record", record)
    shelf, metrics = Shelf(), ActorMetrics("default", "Shelf")
    live(shelf).current.meter.observers.append(metrics)
    for count in (1, 1, b"x" * 5000):
        shelf.set(count=count)
    with pytest.raises(ValueError, match=r"^$"):
        shelf.fail()
    assert not totals
    metrics.export(1.5)
    metrics.export(0)
    assert {name for name, *_ in totals} == ACTOR_METRICS.keys()
    assert totals["raft_durable_calls_total", "set", "returned"] == 3
    assert totals["raft_durable_calls_total", "fail", "raised"] == 1
    assert totals["raft_durable_commits_total",] == totals["raft_durable_commit_seconds_bucket_total", "+Inf"] == 2
    assert 5000 < totals["raft_durable_written_bytes_total",] < 5100
    assert totals["raft_durable_unsaved_age_seconds",] == 1.5
