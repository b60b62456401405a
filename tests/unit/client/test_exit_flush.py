"""Which archives a leaving driver flushes, whom it asks, and how long it waits. Ray and the clock are fakes."""

from __future__ import annotations

import signal
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from raft_actors.client import exit_flush
from raft_actors.core.types import LogIndex, MemberId
from raft_actors.errors import HeadUnreachable
from raft_actors.network.names import server_name
from raft_actors.protocol.client_messages import QUERY_ANSWER, NoArchive, QueryDone, Uploading, decode_query
from raft_actors.protocol.rejections import NotLeader, Superseded

DONE = QueryDone(results=b"", failed=(), applied_index=LogIndex(7))
BROKEN = Uploading(index=LogIndex(7), cause="AccessDenied")
FOLLOWER = NotLeader(leader=MemberId(2))


class Cluster:
    """Each member has a function that returns its answer; None: the member hangs."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.groups: dict[str, list[Callable[[], Any]]] = {}
        self.asked: list[tuple[str, int, int | None]] = []
        """The group, the member and the index of each call."""
        self._answers: list[Any] = []

    def add(self, group: str, *answers: Any, leader: int | None = 0, path: str | None = "s3://b") -> None:
        self.groups[group] = [each if callable(each) else (lambda each=each: each) for each in answers]  # type: ignore[misc]
        exit_flush.note_connected(group, {"storage_path": path, "likely_leader": leader})

    def members_with(self, group: str, *_: str) -> set[int]:
        return set(range(len(self.groups[group])))

    def begin_named(self, name: str, method: str, data: bytes) -> int | None:
        for group, members in self.groups.items():
            for member, answer in enumerate(members):
                if name == server_name(group, MemberId(member)):
                    self.asked.append((group, member, decode_query(data).flush_index))
                    self._answers.append(answer())
                    return len(self._answers) - 1
        return None

    def wait(self, calls: list[int], timeout: float, num_returns: int = 1) -> tuple[list[int], None]:
        self.sleep(timeout)
        return [call for call in calls if self._answers[call] is not None], None

    def answer_of(self, call: int, _: float) -> bytes:
        return QUERY_ANSWER.encode(self._answers[call])

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    cluster = Cluster()
    for name in ("members_with", "begin_named", "answer_of"):
        monkeypatch.setattr(exit_flush, name, getattr(cluster, name))
    monkeypatch.setattr(exit_flush, "ray", cluster)
    monkeypatch.setattr(exit_flush, "time", SimpleNamespace(monotonic=lambda: cluster.now_s, sleep=cluster.sleep))
    monkeypatch.setattr(exit_flush, "find_actor", lambda _: None)
    monkeypatch.setattr(exit_flush, "connection", lambda: "driver")
    monkeypatch.setattr(exit_flush, "_groups", {})
    return cluster


def leave() -> None:
    exit_flush._flush_at_disconnect()


def in_turn(*answers: Any) -> Callable[[], Any]:
    """Returns a member that gives these answers, or raises them, and then repeats the last."""
    left = list(answers)

    def answer() -> Any:
        if isinstance(given := left.pop(0) if len(left) > 1 else left[0], BaseException):
            raise given
        return given

    return answer


@pytest.mark.parametrize("answer", [DONE, NoArchive()])
def test_with_nothing_to_upload_it_makes_one_call(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, answer: object
) -> None:
    cluster.add("a", FOLLOWER, FOLLOWER, answer, leader=2)
    leave()
    leave()
    assert (cluster.asked, caplog.text) == ([("a", 2, 0)], "")


def test_a_store_without_an_archive_and_a_stopped_store_get_no_call(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.add("plain", None, path=None)
    cluster.add("stopped")
    leave()
    assert (cluster.asked, caplog.text) == ([], "")


def test_a_worker_does_not_flush(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exit_flush, "is_worker", lambda: True)
    cluster.add("a", DONE)
    leave()
    assert not cluster.asked


@pytest.mark.parametrize("former_leader", [FOLLOWER, None], ids=["follows", "hangs"])
def test_it_finds_a_new_leader_in_mid_upload_and_waits_for_no_later_write(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, former_leader: object
) -> None:
    cluster.add("a", in_turn(BROKEN, former_leader), None, DONE)
    leave()
    assert (cluster.asked[-1], caplog.text) == (("a", 2, 7), "")
    assert cluster.now_s < 1


@pytest.mark.parametrize(
    ("answer", "wait_s", "cause"),
    [
        (None, 5, "no leader has answered"),
        (FOLLOWER, 5, "no leader has answered"),
        (BROKEN, 30, "AccessDenied"),
        (Superseded(why="taken over"), 0, "taken over"),
        (HeadUnreachable("the head is lost"), 0, "the head is lost"),
    ],
)
def test_a_failure_is_logged_in_bounded_time_and_spares_other_stores(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, answer: object, wait_s: int, cause: str
) -> None:
    cluster.add("failing", in_turn(answer))
    cluster.add("healthy", in_turn(BROKEN, DONE))
    leave()
    (record,) = caplog.records
    assert (record.levelname, round(cluster.now_s)) == ("ERROR", wait_s)
    assert record.getMessage().startswith("store=failing ")
    assert cause in record.getMessage()


def test_ctrl_c_ends_the_flush(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    cluster.add("a", in_turn(BROKEN, KeyboardInterrupt(), DONE))
    with pytest.raises(KeyboardInterrupt):
        leave()
    assert "AccessDenied" in caplog.text


def test_sigterm_takes_effect_after_the_flush(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    cluster.add("a", in_turn(BROKEN, SystemExit(15), DONE))
    with pytest.raises(SystemExit):
        leave()
    assert (len(cluster.asked), caplog.text) == (3, "")


@pytest.mark.parametrize(
    ("left_s", "handler", "is_postponed"),
    [(2.9, "_raylet.so", True), (0, "_raylet.so", False), (60, "_raylet.so", False), (2.9, "", False)],
)
def test_only_rays_abort_after_a_sigterm_is_postponed(
    cluster: Cluster, left_s: float, handler: object, is_postponed: bool
) -> None:
    alarms: list[float] = []
    cluster.add("a", DONE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(signal, "getitimer", lambda _: (left_s, 0))
        patch.setattr("raft_actors.network.disconnecting.library_of_handler", lambda _: handler)
        patch.setattr(signal, "setitimer", lambda _, seconds: alarms.append(seconds))
        leave()
    assert any(seconds > exit_flush.FLUSH_S for seconds in alarms) is is_postponed


@pytest.mark.parametrize(("answer", "repeats"), [(DONE, True), (BROKEN, False)])
def test_an_exit_flushes_before_rays_handler_which_repeats_only_a_success(
    cluster: Cluster, answer: object, repeats: bool
) -> None:
    cluster.add("a", answer)
    exit_flush.flush_driver()
    assert cluster.asked
    cluster.asked.clear()
    leave()
    assert bool(cluster.asked) is repeats


def test_a_command_flushes_only_what_it_has_started_or_written_to(cluster: Cluster) -> None:
    def client(group: str, *, has_written: bool) -> Any:
        return SimpleNamespace(group=group, leader=1, generations=SimpleNamespace(has_unflushed=has_written))

    for group in ("read", "started", "written"):
        cluster.add(group)
    exit_flush.note_started("started")
    exit_flush.note_client(client("read", has_written=False))
    exit_flush.note_client(client("written", has_written=True))
    exit_flush.note_client(client("written", has_written=False))
    assert exit_flush.take_archives(only_written=True) == {"started": 0, "written": 1}
    assert not exit_flush.take_archives()
