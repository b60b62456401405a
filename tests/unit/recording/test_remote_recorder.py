"""`RemoteRecorder` sends a process's recorded rows to `RunRecorder`, the actor that writes the run to disk.

Every row must arrive or be counted as dropped, even just before a process exits. Actor handles are fakes.
"""

from __future__ import annotations

import json
import pickle
import queue
import subprocess
import sys
import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import ray
from ray.exceptions import ActorDiedError, GetTimeoutError, OutOfMemoryError

from raft_actors import __version__, analysis, endpoint, kv
from raft_actors.addons.durable_actors.monitoring.measuring import ActorMeter, CallMeasurement
from raft_actors.addons.durable_actors.monitoring.recording import ActorRecording
from raft_actors.addons.durable_actors.process.interface import LocalProcess
from raft_actors.client import discovery, remote_recorder
from raft_actors.client.discovery import recorder_of
from raft_actors.client.operation_rows import Records
from raft_actors.client.remote_recorder import RemoteRecorder, find_recorder
from raft_actors.cluster import recorder
from raft_actors.cluster.recorder import RunRecorder
from raft_actors.common.system import boot_id
from raft_actors.errors import IncompatibleVersion, RecorderUnreachable
from raft_actors.recording.columns import Lines, lines_of
from raft_actors.recording.fingerprints import Fingerprinter
from raft_actors.recording.recorder import RunClock
from raft_actors.recording.schema import Row
from tests.support.addons.durable import PlayedProcess
from tests.support.kv.waiters import until

EVENT: Row = {"time": 1, "kind": "term"}

LAST_ROWS = """
import os, sys, ray
from types import SimpleNamespace
from raft_actors.client import remote_recorder as recorder
from raft_actors.recording.fingerprints import Fingerprinter
from raft_actors.recording.recorder import RunClock

recorder.result_of = lambda ref, timeout_s: ref
recorder.SEND_INTERVAL_S = 60.0
append = SimpleNamespace(remote=lambda written, *_: os.write(1, b"x" * written[0][1].row_count))
rows = recorder.RemoteRecorder("g", SimpleNamespace(append=append), RunClock.start(), Fingerprinter())
for number in range(5):
    rows.record("events", {"time": number, "kind": "term"})
sys.exit(3)
"""
"""A driver that ends long before the next batch is due."""


@pytest.fixture(autouse=True)
def no_load_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, a run would have more events than a test has recorded."""
    monkeypatch.setattr(recorder, "Machines", Mock())


@pytest.mark.long
def test_a_process_that_ends_sends_its_last_rows() -> None:
    ended = subprocess.run([sys.executable, "-c", LAST_ROWS], capture_output=True, text=True, timeout=60, check=False)
    assert (ended.returncode, ended.stdout) == (3, "xxxxx"), ended.stderr


def test_an_open_span_is_sent_with_its_newest_tags_and_announces_no_write(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[remote_recorder.RowBatch] = []
    monkeypatch.setattr(RemoteRecorder, "_send_for_ever", lambda _: None)
    monkeypatch.setattr(RemoteRecorder, "_append", lambda _, batch: sent.append(batch))
    monkeypatch.setattr(remote_recorder, "has_left_ray", lambda: False)
    monkeypatch.setattr(remote_recorder, "SPAN_OPEN_NS", 1)
    rows = RemoteRecorder("g", None, RunClock.start(), Fingerprinter())
    with Records(rows, None).marked_span("job", {}) as span:
        rows._send(is_last=False)
        rows._send(is_last=False)
        span.tag(id=17)
        rows._send(is_last=False)
    rows.close()
    lines = [json.loads(each.data) for batch in sent for _, each in batch.written]
    expected = [(None, False), ([{"id": 17}], False), ([{"id": 17}], True)]
    assert [(each.get("tags"), "t_return" in each) for each in lines] == expected
    assert not any(batch.more_may_come for batch in sent)


def test_a_correction_never_sets_the_time_of_rows_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """A call that returned before it began would make the whole run unloadable."""
    hour_ns = 3600 * 10**9
    monkeypatch.setattr(RemoteRecorder, "_send_for_ever", lambda _: None)
    monkeypatch.setattr(remote_recorder, "compare", lambda *_: (-hour_ns, 1))
    rows = RemoteRecorder("g", None, replace(RunClock.start(), boot_id="another"), Fingerprinter())
    invoked_ns = rows.now_ns()
    assert invoked_ns < -hour_ns / 2, "the first correction precedes all rows, and applies in full"
    rows._compare()
    assert rows.now_ns() >= invoked_ns


def test_rows_dropped_from_a_full_buffer_are_reported_to_the_recorder(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[tuple[dict[str, int], dict[str, int]]] = []

    def append(written: list[tuple[str, Lines]], dropped: dict[str, int], *_: object) -> None:
        sent.append(({frame: lines.row_count for frame, lines in written}, dropped))

    monkeypatch.setattr(remote_recorder, "result_of", lambda ref, timeout_s: ref)
    monkeypatch.setattr(RemoteRecorder, "_send_for_ever", lambda _: None)
    monkeypatch.setattr(remote_recorder, "ROWS_WAITING_MAX", 2)
    rows = RemoteRecorder(
        "g", SimpleNamespace(append=SimpleNamespace(remote=append)), RunClock.start(), Fingerprinter()
    )
    for frame in ("events", "events", "events", "samples"):
        rows.record(frame, EVENT)
    rows.flush()
    rows.record("events", EVENT)
    rows.close()
    assert sent == [({"events": 2}, {"events": 1, "samples": 1}), ({"events": 1}, {})]


def test_a_malformed_row_does_not_lose_other_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    arrived: queue.SimpleQueue[list[tuple[str, Lines]]] = queue.SimpleQueue()
    append = SimpleNamespace(remote=lambda written, *_: arrived.put(pickle.loads(pickle.dumps(written))))
    monkeypatch.setattr(remote_recorder, "result_of", lambda ref, timeout_s: ref)
    rows = RemoteRecorder("g", SimpleNamespace(append=append), RunClock.start(), Fingerprinter())
    for details in ({"x": threading.Lock()}, {"x": 2}):
        rows.record("events", EVENT | {"details": details})
    rows.close()
    ((frame, lines),) = arrived.get(timeout=20.0)
    assert (frame, lines.row_count, lines.malformed_count) == ("events", 1, 1)


def unanswered(*_: object) -> None:
    raise GetTimeoutError("the recorder is busy")


def test_a_comparison_of_clocks_that_times_out_costs_no_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[int] = []
    append = SimpleNamespace(remote=lambda written, *_: sent.append(written[0][1].row_count))
    monkeypatch.setattr(remote_recorder, "result_of", lambda ref, timeout_s: ref)
    monkeypatch.setattr(RemoteRecorder, "_send_for_ever", lambda _: None)
    actor = SimpleNamespace(append=append, now_ns=SimpleNamespace(remote=unanswered))
    rows = RemoteRecorder("g", actor, RunClock.start(), Fingerprinter())
    rows._compare_at_s = 0.0  # as on another machine
    rows.record("events", EVENT)
    rows.close()
    assert sent == [1]


class TestFindRecorder:
    """`find_recorder` returns None only if the group has no recorder actor."""

    def test_without_ray_or_a_recorder_actor_the_result_is_none(self, monkeypatch: pytest.MonkeyPatch) -> None:
        assert find_recorder("nobody's") is None

        def get_actor(name: str, namespace: str) -> Any:
            raise ValueError(f"no actor {name}")

        monkeypatch.setattr(remote_recorder, "connection", lambda: "this one")
        monkeypatch.setattr(ray, "get_actor", get_actor)
        assert find_recorder("nobody's") is None

    def test_a_restarted_group_gets_a_new_recorder(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Rows sent to the old recorder would be lost."""
        join = SimpleNamespace(remote=lambda: (RunClock.start(), Fingerprinter()))
        ignored = dict.fromkeys(("enrol", "sign_off", "append"), SimpleNamespace(remote=lambda *_: None))
        actors = [SimpleNamespace(join=join, run=run, **ignored) for run in (1, 2)]
        monkeypatch.setattr(ray, "is_initialized", lambda: True)
        monkeypatch.setattr(remote_recorder, "connection", lambda: "this one")
        monkeypatch.setattr(remote_recorder, "find_actor", lambda name: actors[0])
        monkeypatch.setattr(remote_recorder, "result_of", lambda ref, timeout_s: ref)
        first = find_recorder("twice")
        assert find_recorder("twice") is first
        del actors[0]
        second = find_recorder("twice")
        assert second is not first
        monkeypatch.setattr(remote_recorder, "connection", lambda: "another Ray")
        assert find_recorder("twice") not in (first, second)
        with remote_recorder.closing_recorders("twice"):
            assert first is not None
            assert not first.closed
        assert first.closed

    def test_a_remote_recorder_that_stops_answering_raises_recorder_unreachable(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        join = SimpleNamespace(remote=lambda: (replace(RunClock.start(), boot_id="another machine"), Fingerprinter()))
        actor = SimpleNamespace(join=join, now_ns=SimpleNamespace(remote=unanswered))
        monkeypatch.setattr(remote_recorder, "connection", lambda: "this one")
        monkeypatch.setattr(remote_recorder, "find_actor", lambda name: actor)
        monkeypatch.setattr(remote_recorder, "result_of", lambda ref, timeout_s: ref)
        with pytest.raises(RecorderUnreachable):
            find_recorder("far")

    def test_a_busy_recorder_raises_recorder_unreachable(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(remote_recorder, "connection", lambda: "this one")

        def result_of(ref: object, timeout_s: float) -> Any:
            raise GetTimeoutError(f"nothing within {timeout_s} s")

        monkeypatch.setattr(ray, "is_initialized", lambda: True)
        monkeypatch.setattr(
            ray, "get_actor", lambda name, namespace: SimpleNamespace(join=SimpleNamespace(remote=object))
        )
        monkeypatch.setattr(remote_recorder, "result_of", result_of)
        with pytest.raises(RecorderUnreachable, match="try again"):
            find_recorder("busy")
        with pytest.raises(RecorderUnreachable) as raised:
            recorder_of("busy", {}, 0.5)
        assert "within 0.5 s" in str(raised.value.__cause__)


@pytest.mark.parametrize(("rests", "cut_off"), [(False, 1), (True, 0)], ids=["killed at work", "killed at rest"])
def test_the_run_counts_clients_that_were_killed_with_unsent_rows(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, rests: bool, cut_off: int
) -> None:
    """Other clients may have read such a client's last write, although no row records it."""
    arrived: queue.SimpleQueue[bool] = queue.SimpleQueue()

    def append(*sent: Any) -> None:
        run.append(*sent)
        arrived.put(sent[-1])

    monkeypatch.setattr(recorder, "COLLECT_INTERVAL_S", 60.0)
    monkeypatch.setattr(recorder, "LAST_ROWS_S", 0.0)
    monkeypatch.setattr(remote_recorder, "SEND_INTERVAL_S", 0.01 if rests else 60.0)
    monkeypatch.setattr(recorder, "peers_of", lambda _: {})
    monkeypatch.setattr(ray, "nodes", list)
    monkeypatch.setattr(remote_recorder, "result_of", lambda ref, timeout_s: ref)
    run = RunRecorder("g", "created", 1, str(tmp_path), {})
    client = RemoteRecorder("g", SimpleNamespace(append=SimpleNamespace(remote=append)), *run.join())
    client.record("events", EVENT)  # sent at once, although the next batch is due in a minute
    assert arrived.get(timeout=20.0)
    assert not rests or not arrived.get(timeout=20.0)
    path = run.close()
    loaded = analysis.load_run(path)
    assert loaded.meta["clients_cut_off"] == len(loaded.gaps) == cut_off
    client.close()


class TestEnrolment:
    """A process that dies right after a write has announced nothing. Only its silence shows that a row may be lost."""

    @pytest.fixture
    def run(self, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> RunRecorder:
        monkeypatch.setattr(recorder, "LAST_ROWS_S", 0.0)
        monkeypatch.setattr(recorder, "peers_of", lambda _: {})
        monkeypatch.setattr(ray, "nodes", list)
        run = RunRecorder("g", "created", 1, str(tmp_path), {})
        methods = ("join", "enrol", "sign_off", "append")
        actor = SimpleNamespace(**{name: SimpleNamespace(remote=getattr(run, name)) for name in methods})
        monkeypatch.setattr(remote_recorder, "connection", lambda: "this one")
        monkeypatch.setattr(remote_recorder, "find_actor", lambda name: actor)
        monkeypatch.setattr(remote_recorder, "result_of", lambda ref, timeout_s: ref)
        monkeypatch.setattr(RemoteRecorder, "_send_for_ever", lambda _: None)  # a test sends each round itself
        monkeypatch.setattr(RemoteRecorder, "send_now", lambda client, _: client._send(is_last=False))
        return run

    @staticmethod
    def connect(label: str, **options: Any) -> RemoteRecorder:
        client = find_recorder("g", label=label, **options)
        assert client is not None
        return client

    @pytest.mark.parametrize("keeper", ["of another version", "of this version", "silent", "missing"])
    def test_an_unpickled_client_joins_no_run_of_another_version(
        self, run: RunRecorder, monkeypatch: pytest.MonkeyPatch, keeper: str
    ) -> None:
        version = "1.0.0" if keeper == "of another version" else __version__
        options = Mock(side_effect=unanswered if keeper == "silent" else lambda: {"version": version})
        actor = None if keeper == "missing" else SimpleNamespace(options=SimpleNamespace(remote=options))
        monkeypatch.setattr(discovery, "find_actor", lambda name: actor)
        monkeypatch.setattr(discovery, "result_of", lambda ref, timeout_s: ref)
        monkeypatch.setattr(endpoint, "connection", lambda: "this one")
        pickle.loads(pickle.dumps(kv.Client("g")))
        assert not options.called, "a copy that does not record must not wait for another process"
        pickled = pickle.dumps(kv.Client("g", record=Mock(enabled=True)))
        if keeper == "of another version":
            with pytest.raises(IncompatibleVersion, match=r"runs raft-actors 1\.0\.0"):
                pickle.loads(pickled)
        else:
            (joined,) = {pickle.loads(pickled)._calls.records.recorder for _ in range(2)}
            assert options.call_count == (keeper != "missing")
            joined.close()
        assert analysis.load_run(run.close()).gaps == []

    def test_a_silent_process_is_a_gap_with_its_newest_labels(self, run: RunRecorder) -> None:
        (client,) = {self.connect(label) for label in "abcdefb"}
        (gap,) = analysis.load_run(run.close()).gaps
        assert "1 client process ('b', 'c', 'd', 'e', 'f') may have no rows" in gap
        client.close()

    @pytest.mark.parametrize("how", ["signs off", "closes", "never writes", "lives"])
    def test_a_process_that_has_not_died_is_no_gap(
        self, run: RunRecorder, monkeypatch: pytest.MonkeyPatch, how: str
    ) -> None:
        client = self.connect("ann", enrols=how != "never writes")
        {"signs off": client.sign_off, "closes": client.close}.get(how, client.flush)()
        monkeypatch.setattr(remote_recorder, "HEARTBEAT_S", 0.0)
        if how == "lives":
            monkeypatch.setattr(run, "_try_to_collect", lambda: client.send_now(1))
        assert analysis.load_run(run.close()).gaps == []
        client.close()

    @pytest.mark.parametrize("how", ["resumes", "writes", "connects", "its rows are lost"])
    def test_a_sign_off_does_not_cover_what_follows_it(
        self, run: RunRecorder, monkeypatch: pytest.MonkeyPatch, how: str
    ) -> None:
        client = self.connect("ann")
        if how == "its rows are lost":
            client.record("events", EVENT)
            monkeypatch.setattr(client._actor.append, "remote", unanswered)
        client.close() if how == "resumes" else client.sign_off()
        if how == "resumes":
            client.resume()
        elif how == "writes":
            client.record("events", EVENT)
            client.flush()
        elif how == "connects":
            self.connect("ann")
        assert analysis.load_run(run.close()).meta["labels_cut_off"] == ["ann"]
        client.close()

    @pytest.mark.parametrize("answer", [True, False, None, GetTimeoutError()])
    def test_only_a_worker_that_ray_has_reaped_as_idle_is_excused(
        self, run: RunRecorder, monkeypatch: pytest.MonkeyPatch, answer: object
    ) -> None:
        monkeypatch.setattr(recorder, "was_reaped_as_idle", Mock(side_effect=[answer] * 2))
        run.enrol("sender", ["ann"], "worker")
        assert bool(analysis.load_run(run.close()).gaps) == (answer is not True)


@pytest.mark.parametrize(
    ("case", "row_count", "gap"),
    [("its run", 2, None), ("a failed call", 1, "dropped"), ("a newer run", 0, "had connected in an earlier run")],
)
def test_the_rows_of_a_worker_without_ray_are_forwarded_or_are_a_gap(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, case: str, row_count: int, gap: str | None
) -> None:
    monkeypatch.setattr(recorder, "LAST_ROWS_S", 0.0)
    monkeypatch.setattr(recorder, "peers_of", lambda _: {})
    monkeypatch.setattr(ray, "nodes", list)
    monkeypatch.setattr(RemoteRecorder, "_send_for_ever", lambda _: None)
    run = RunRecorder("g", "created", 1, str(tmp_path), {})
    clock, fingerprinter = run.join()
    client = RemoteRecorder("g", None, RunClock.start() if case == "a newer run" else clock, fingerprinter)
    works = iter([case != "a failed call", True])
    monkeypatch.setattr(remote_recorder, "has_left_ray", lambda: True)
    monkeypatch.setattr(
        remote_recorder, "call_local_server", lambda *call: next(works) and run.append_forwarded(call[2])
    )
    for send in (client.flush, client.close):
        client.record("events", EVENT)
        send()
    loaded = analysis.load_run(run.close())
    assert len(loaded.events) == row_count
    assert [gap in each for each in loaded.gaps] == [True] if gap else not loaded.gaps


def test_the_run_waits_for_a_client_that_is_about_to_finish(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(recorder, "peers_of", lambda _: {})
    monkeypatch.setattr(ray, "nodes", list)
    run = RunRecorder("g", "created", 1, str(tmp_path), {})
    more_may_come = iter([True, True, False])

    def sleep(_: float) -> None:
        run.append([], {}, "boot", 0, "client", next(more_may_come))

    monkeypatch.setattr(recorder, "time", SimpleNamespace(sleep=sleep, monotonic=lambda: 0.0))
    assert analysis.load_run(run.close()).gaps == []


def test_the_polls_of_an_idle_process_leave_no_gap_even_while_the_run_closes(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(recorder, "LAST_ROWS_S", 0.0)
    monkeypatch.setattr(recorder, "peers_of", lambda _: {})
    monkeypatch.setattr(ray, "nodes", list)
    monkeypatch.setattr(remote_recorder, "result_of", lambda ref, timeout_s: ref)
    monkeypatch.setattr(RemoteRecorder, "_send_for_ever", lambda _: None)
    run = RunRecorder("g", "created", 1, str(tmp_path), {})
    client = RemoteRecorder("g", SimpleNamespace(append=SimpleNamespace(remote=run.append)), *run.join())
    shut = run._writer._buffer.shut

    def poll() -> None:
        client.record("rpcs", {"t_sent": 1, "src": "c", "dst": 0, "method": "watch", "outcome": "ok"})
        client.record("ops", {"op_id": "c-1", "client": "c", "op": "get", "status": "ok", "t_invoke": 1, "t_return": 2})
        client.record("events", {"time": 1, "kind": "stall", "details": {"process": "driver", "ms": 300, "cpu_ms": 0}})
        client._send(is_last=False)

    def shut_and_poll() -> None:
        shut()
        poll()

    poll()
    monkeypatch.setattr(run._writer._buffer, "shut", shut_and_poll)
    loaded = analysis.load_run(run.close())
    client.close()
    assert (len(loaded.rpcs), loaded.gaps) == (1, [])


def test_a_durable_actor_whose_call_hangs_is_seen_until_the_end(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    arrived: queue.SimpleQueue[list[str]] = queue.SimpleQueue()

    def append(*sent: Any) -> None:
        run.append_with_heartbeat(*sent)
        arrived.put([frame for frame, _ in sent[0]])

    monkeypatch.setattr(recorder, "LAST_ROWS_S", 0.0)
    monkeypatch.setattr(remote_recorder, "SEND_INTERVAL_S", 0.01)
    monkeypatch.setattr(remote_recorder, "HEARTBEAT_S", 0.01)
    monkeypatch.setattr(recorder, "peers_of", lambda _: {})
    monkeypatch.setattr(ray, "nodes", list)
    monkeypatch.setattr(remote_recorder, "result_of", lambda ref, timeout_s: ref)
    run = RunRecorder("g", "created", 1, str(tmp_path), {})
    client = RemoteRecorder("g", SimpleNamespace(append_with_heartbeat=SimpleNamespace(remote=append)), *run.join())
    actor = ActorRecording(client, LocalProcess("it"), "it", "Cart")
    actor.call_began(CallMeasurement("hang", ActorMeter()))
    until(lambda: "calls" in arrived.get(timeout=20.0))
    assert [arrived.get(timeout=20.0) for _ in range(3)] == [[], [], []]
    loaded = analysis.load_run(run.close())
    client.close()
    assert list(loaded.calls["outcome"]) == ["unfinished"]
    assert list(loaded.events["kind"]) == ["actor_start", "actor_last_seen"]
    assert "was killed or still at work" in loaded.gaps[0]


def test_a_stalled_recorder_delays_a_durable_actor_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    resumed = threading.Event()
    monkeypatch.setattr(remote_recorder, "result_of", lambda *_: resumed.wait())
    recorder_actor = SimpleNamespace(append_with_heartbeat=SimpleNamespace(remote=lambda *_: None))
    client = RemoteRecorder("g", recorder_actor, RunClock.start(), Fingerprinter())
    try:
        actor = ActorRecording(client, PlayedProcess(1, is_restarted=True), "it", "Cart")
        monkeypatch.setattr(client, "send_now", lambda _: pytest.fail("a second wait"))
        actor.loaded(0.0, is_first=True)
        actor.call_began(CallMeasurement("add", ActorMeter()))
    finally:
        resumed.set()
        client.close()


def test_a_sample_is_stamped_with_the_time_of_the_request(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A silent member delays the collection, which must not distort the CPU usage of the other members."""
    now_ms, pauses_ms, cpu_s = [1000], iter((0, 300, 0)), iter((1.0, 1.1, 1.2))

    def answers(refs: dict[int, str], *_: object) -> dict[int, Any]:
        match refs[0]:
            case "events":
                now_ms[0] += next(pauses_ms)
                return {0: ()}
            case "status":
                return {0: {"pid": 7, "cpu_s": next(cpu_s), "rss_bytes": 1}}
        return {0: None}

    monkeypatch.setattr(recorder, "COLLECT_INTERVAL_S", 60.0)
    monkeypatch.setattr(recorder, "LAST_ROWS_S", 0.0)
    monkeypatch.setattr(ray, "nodes", list)
    monkeypatch.setattr(recorder, "peers_of", lambda _: {0: None})
    monkeypatch.setattr(recorder, "begin", lambda _, method, *__: method)
    monkeypatch.setattr(recorder, "answers_of", answers)
    run = RunRecorder("g", "created", 1, str(tmp_path), {})
    monkeypatch.setattr(run, "_clock_of", lambda *_: SimpleNamespace(clock=None))
    monkeypatch.setattr(run._writer, "now_ns", lambda: now_ms[0] * 10**6)
    for _ in range(2):
        run._collect()
        now_ms[0] += 100
    samples = analysis.load_run(run.close()).samples
    assert samples["cpu_percent"].tolist()[1:] == pytest.approx([100, 25])


def test_rows_of_a_member_whose_clock_is_not_known_yet_come_later(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """On a busy or distant machine, the clock comparison may time out although the rows arrive."""
    lines = lines_of("events", [EVENT])
    said = {"events": (), "rows": (7, boot_id(), 1, [("events", lines)], {}), "status": None}
    peer = SimpleNamespace(run_time=SimpleNamespace(remote=lambda _: None))
    times = [GetTimeoutError("late"), GetTimeoutError("late"), (boot_id(), 0), (boot_id(), 0)]

    def get(*_: object, **__: object) -> Any:
        answer = times.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    monkeypatch.setattr(recorder, "COLLECT_INTERVAL_S", 60.0)
    monkeypatch.setattr(recorder, "LAST_ROWS_S", 0.0)
    monkeypatch.setattr(ray, "nodes", list)
    monkeypatch.setattr(ray, "get", get)
    monkeypatch.setattr(recorder, "peers_of", lambda _: {0: peer})
    monkeypatch.setattr(recorder, "begin", lambda _, method, *__: method)
    monkeypatch.setattr(recorder, "answers_of", lambda refs, *_: {each: said[ref] for each, ref in refs.items()})
    run = RunRecorder("g", "created", 1, str(tmp_path), {})
    for _ in range(3):
        run._collect()
    assert len(analysis.load_run(run.close()).events) == 1


def test_a_run_is_completed_though_its_last_rows_cannot_be_fetched(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(recorder, "COLLECT_INTERVAL_S", 60.0)
    monkeypatch.setattr(recorder, "LAST_ROWS_S", 0.0)
    monkeypatch.setattr(ray, "nodes", list)
    run = RunRecorder("g", "created", 1, str(tmp_path), {})
    monkeypatch.setattr(run, "_collect", lambda: {}["a column that this version does not know"])
    assert analysis.load_run(run.close()).meta["closed"]


def test_a_concurrent_second_close_waits_for_the_last_rows(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Each caller kills the recorder's process as soon as its `close` returns."""
    is_asked, may_answer = threading.Event(), threading.Event()

    def collect() -> None:
        is_asked.set()
        assert may_answer.wait(20.0)
        run._writer.record("events", EVENT)

    monkeypatch.setattr(recorder, "COLLECT_INTERVAL_S", 60.0)
    monkeypatch.setattr(recorder, "LAST_ROWS_S", 0.0)
    monkeypatch.setattr(ray, "nodes", list)
    run = RunRecorder("g", "created", 1, str(tmp_path), {})
    monkeypatch.setattr(run, "_collect", collect)
    first, second = (threading.Thread(target=run.close) for _ in range(2))
    first.start()
    assert is_asked.wait(20.0)
    second.start()
    second.join(0.3)
    is_second_done = not second.is_alive()
    may_answer.set()
    for each in (first, second):
        each.join(20.0)
    assert (is_second_done, len(analysis.load_run(run.directory()).events)) == (False, 1)


def test_a_process_that_gives_due_times_records_its_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[str] = []
    append = SimpleNamespace(remote=lambda written, *_: sent.extend(frame for frame, _ in written))
    monkeypatch.setattr(remote_recorder, "result_of", lambda ref, timeout_s: ref)
    monkeypatch.setattr(remote_recorder, "STALL_MS_MIN", 0)
    rows = RemoteRecorder("g", SimpleNamespace(append=append), RunClock.start(), Fingerprinter())
    try:
        rows.record("ops", {"op_id": "1", "client": "c", "op": "get", "status": "ok", "t_invoke": 2, "t_intended": 1})
        until(lambda: "events" in sent)
    finally:
        rows.close()


@pytest.mark.parametrize("death", [ActorDiedError(), OutOfMemoryError("killed")], ids=["died", "out of memory"])
def test_a_recorder_that_dies_in_mid_call_fails_neither_a_client_nor_a_shutdown(
    death: Exception, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for module, wait in ((remote_recorder, "result_of"), (recorder, "get")):
        monkeypatch.setattr(module, "find_actor", Mock())
        monkeypatch.setattr(module, wait, Mock(side_effect=death))
    monkeypatch.setattr(remote_recorder, "connection", lambda: "connected")
    assert remote_recorder.find_recorder("g") is None

    notes = {"g": Mock(describe_early_end=lambda: "has ended early")}
    monkeypatch.setattr(recorder, "find_open_run", notes.get)
    monkeypatch.setattr(recorder, "forget_open_run", notes.pop)
    monkeypatch.setattr(ray, "kill", Mock())
    assert recorder.stop_recorder("g") is None
    assert (caplog.messages, notes) == (["store=g has ended early"], {})

    notes["g"] = Mock(directory="/runs/g", node="10.0.0.1")
    monkeypatch.setattr(recorder, "get", Mock(side_effect=GetTimeoutError()))
    with pytest.raises(GetTimeoutError):
        recorder.stop_recorder("g")
    assert caplog.messages[-1] == "store=g could not complete its run in /runs/g on node 10.0.0.1"
