"""Uses the fault injector to hold back single Raft messages on real Ray, and to deliver them late.

The first tests re-create Ruaft's regression tests, and the others cover every kind of message. An isolated leader of
this group steps down only after ten seconds. So it still believes that it leads after the others have elected a new
leader, which is when a late message could make it serve a stale read.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest
import ray

from raft_actors import RaftConfig, faults, kv
from raft_actors.core.types import MemberId
from raft_actors.errors import FaultFailed, TransferFailed
from raft_actors.faults import Faults
from raft_actors.faults.model.rules import Part
from raft_actors.kv.protocol.requests import Requests
from raft_actors.network.names import NAMESPACE, peer_name, server_name
from raft_actors.protocol.client_messages import QUERY_ANSWER, Query, QueryDone, encode_query
from raft_actors.server.settings import HASH_POINT_INTERVAL
from tests.integration.cluster.judging import checking_linearizability
from tests.support.cluster.world import (
    all_running,
    compact_logs,
    eventually,
    leader_of,
    others_of_three,
    row_of,
    shutting_down,
)

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]

NAME = "intercepted"
PATIENT = RaftConfig(
    heartbeat_interval_ms=100,
    election_timeout_ms_min=500,
    election_timeout_ms_max=900,
    check_quorum_ms=10_000,
    rpc_deadline_ms=10_000,
    standby_delay_ms=0,  # the tests hold the messages of a write to both followers
    snapshot_log_bytes=300_000,
)
PATIENT_S = 20.0
ELECTED_S = 5.0
"""Within this time after the leader is cut off, a new leader must commit a write."""
HEALED_S = 2.0
"""Within this time after the network heals, all clients must be served."""
LATE_PUTS = 20
"""The number of puts during which late messages keep arriving."""


@pytest.fixture(scope="module")
def group(ray_cluster: None, module_data_dir: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Faults]:
    """The shared group. The history of all tests is checked for linearizability at the end."""
    runs = tmp_path_factory.mktemp("runs")
    config = kv.Config(raft=PATIENT)
    with (
        checking_linearizability(runs),
        shutting_down(NAME),
        kv.start(NAME, data_dir=module_data_dir, config=config, record_dir=str(runs), record_values=True, faults=True),
    ):
        yield faults.connect(NAME)


@pytest.fixture
def injector(group: Faults) -> Iterator[Faults]:
    yield group
    group.close()
    eventually(lambda: all_running(NAME))


@pytest.fixture
def near(injector: Faults) -> Iterator[kv.Client]:
    """A client on the old leader's side of a partition."""
    with kv.connect(NAME, label="near") as client:
        client.put("warm", 0, timeout_s=PATIENT_S)
        yield client


@pytest.fixture
def far(injector: Faults) -> Iterator[kv.Client]:
    """A client on the majority's side of a partition."""
    with kv.connect(NAME, label="far") as client:
        client.put("warm", 1, timeout_s=PATIENT_S)
        yield client


def read_at(member: int, key: str) -> Any:
    """Starts a linearizable read with a 2 s timeout at the member's server. Returns once the read is waiting."""
    server = ray.get_actor(server_name(NAME, MemberId(member)), namespace=NAMESPACE)
    request = Requests(group="default", allow_pickle=False, limits=kv.Limits()).get(key, None, "linearizable")
    ref = server.query.remote(encode_query(Query(requests=[request.data], consistency="linearizable", timeout_ms=2000)))
    peer = ray.get_actor(peer_name(NAME, MemberId(member)), namespace=NAMESPACE)
    eventually(lambda: ray.get(peer.status.remote(), timeout=PATIENT_S)["reads_waiting"] > 0)
    return ref


def was_read(ref: Any) -> bool:
    """Whether the read succeeded."""
    answer = QUERY_ANSWER.decode(ray.get(ref, timeout=PATIENT_S))
    return isinstance(answer, QueryDone)


def assert_old_replies_confirm_no_read(injector: Faults, near: kv.Client, far: kv.Client, leads: int) -> int:
    """Asserts that old, held replies do not let a deposed leader serve a read.

    Cuts the leader off, writes through the new leader, starts a read at the old one, and delivers the held replies.
    Returns the version of the write.
    """
    injector.partition([leads, "near"], [*others_of_three(leads), "far"])
    second = f"second, at {time.monotonic_ns()}"
    version = far.put("x", second, timeout_s=ELECTED_S)
    read = read_at(leads, "x")
    injector.deliver(*injector.held(dst=leads))
    assert not was_read(read), "it missed what had been acknowledged before it began"
    injector.heal()
    assert near.get("x", timeout_s=HEALED_S) == second
    return version


def test_a_put_is_acknowledged_only_when_a_followers_reply_arrives(injector: Faults, near: kv.Client) -> None:
    """Ruaft's `smoke_test`. Each message between the peers is held, and delivered by hand."""
    leads = leader_of(NAME)
    follower, silent = others_of_three(leads)
    for one, other in ((leads, follower), (follower, leads)):
        injector.cut(one, other, held=True, method="append_entries")
    injector.isolate(silent)
    write = near.submit_put("smoke", 1, timeout_s=PATIENT_S)
    injector.wait_for_held(1, src=leads, dst=follower)
    assert not write.done()
    injector.deliver(*injector.held(src=leads, dst=follower))
    answers = injector.wait_for_held(1, src=follower, dst=leads)
    assert not write.done(), "the follower has it, and the leader does not know"
    injector.deliver(*answers)
    while not write.done():  # heartbeats are held too, and the write may have been in the second message
        injector.deliver(*injector.held())
    assert write.result(0) > 0
    read = near.submit_get("smoke", timeout_s=1.0)
    while not read.done():
        injector.deliver(*injector.held())
    assert read.result(0) == 1


def test_delayed_commit_consistency(injector: Faults, near: kv.Client, far: kv.Client) -> None:
    """Ruaft's test: the answers to the first write are held, its leader is cut off, another one commits a second write,
    a read at the old leader begins, and then the answers arrive. The first write succeeds; the read must not: they were
    sent before it began, and prove nothing about who leads now."""
    leads = leader_of(NAME)
    for follower in others_of_three(leads):
        injector.cut(follower, leads, part=Part.REPLY, held=True, method="append_entries")
    first = near.submit_put("x", "first", timeout_s=PATIENT_S)
    injector.wait_for_held(2, dst=leads)
    second_version = assert_old_replies_confirm_no_read(injector, near, far, leads)
    first_version = first.result(PATIENT_S)
    assert first_version < second_version


def test_heartbeat_replies_from_before_a_read_do_not_confirm_it(
    injector: Faults, near: kv.Client, far: kv.Client
) -> None:
    assert_old_replies_confirm_no_read(injector, near, far, leader_without_answers(injector))


def leader_without_answers(injector: Faults) -> int:
    """Returns the leader, once both followers' replies to its heartbeats are held.

    Retries, because on a busy machine the leader may change while the links are being cut.
    """
    for _ in range(5):
        leads = leader_of(NAME)
        for follower in others_of_three(leads):
            injector.cut(follower, leads, part=Part.REPLY, held=True, method="append_entries")
        with suppress(FaultFailed):
            injector.wait_for_held(2, dst=leads)
            return leads
        injector.heal()
    raise AssertionError("no leader stayed for as long as it takes to cut two links")


def test_a_snapshot_reply_from_before_a_read_does_not_confirm_it(
    injector: Faults, near: kv.Client, far: kv.Client
) -> None:
    leads, behind = leave_one_behind(injector, near)
    apart = injector.isolate(behind)
    injector.restart(behind)
    eventually(lambda: row_of(NAME, behind).state == "running")
    injector.cut(behind, leads, part=Part.REPLY, held=True, method="install_snapshot")
    injector.remove(apart)  # only now, because a member that is still starting would not reply
    injector.wait_for_held(1, src=behind, dst=leads, method="install_snapshot", timeout_s=PATIENT_S)
    assert_old_replies_confirm_no_read(injector, near, far, leads)


def leave_one_behind(injector: Faults, near: kv.Client) -> tuple[int, int]:
    """The leader, and a follower that is kept down and needs a snapshot when it comes back."""
    leads = leader_of(NAME)
    behind = others_of_three(leads)[0]
    injector.kill(behind, stay_down=True)
    for number in range(8):
        near.put_many({f"s{number}.{part}": "x" * 16_000 for part in range(3)}, timeout_s=PATIENT_S)
    compact_logs(near, *others_of_three(behind))
    assert row_of(NAME, leads).role == "leader", "the leader went, and nothing was wrong with its majority"
    return leads, behind


@pytest.mark.catalogue
@pytest.mark.parametrize("part", list(Part))
@pytest.mark.parametrize("method", ["install_snapshot", "read_snapshot"])
def test_a_snapshot_transfer_completes_after_its_messages_are_held(
    injector: Faults, near: kv.Client, method: str, part: Part
) -> None:
    """The group must serve clients meanwhile."""
    _, behind = leave_one_behind(injector, near)
    injector.cut(None, None, part=part, held=True, method=method)
    injector.restart(behind)
    held = injector.wait_for_held(1, method=method, timeout_s=PATIENT_S)
    assert {(each.message.method, each.message.part) for each in held} == {(method, part)}
    near.put("snapshots", f"{method} {part.value}", timeout_s=PATIENT_S)
    injector.deliver(*held)
    eventually(lambda: not set(held) & set(injector.held()))
    injector.heal()
    assert len(set(eventually(hashes_at_rest))) == 1


@pytest.mark.parametrize("part", list(Part))
@pytest.mark.parametrize("method", ["append_entries", "request_vote", "hello", "submit", "query"])
def test_the_store_continues_after_each_kind_of_message_is_held(
    injector: Faults, near: kv.Client, method: str, part: Part
) -> None:
    """Snapshots, state hashes and invitations have their own tests."""
    leads = leader_of(NAME)
    old, new = near.get("each", timeout_s=PATIENT_S), f"{method} {part.value}"
    injector.cut(None, None, part=part, held=True, method=method)
    if method in ("request_vote", "hello"):
        injector.kill(leads)  # causes an election, and a hello from the restarted member
    write, read = near.submit_put("each", new, timeout_s=2 * PATIENT_S), near.submit_get("each", timeout_s=PATIENT_S)
    held = injector.wait_for_held(1, method=method, timeout_s=PATIENT_S)
    assert {(each.message.method, each.message.part) for each in held} == {(method, part)}
    injector.deliver(*held)
    eventually(lambda: not set(held) & set(injector.held()))
    injector.heal()
    assert write.result(2 * PATIENT_S) > 0
    assert read.result(PATIENT_S) in (old, new)
    assert near.get("each", timeout_s=PATIENT_S) == new


def test_a_late_timeout_now_does_not_depose_the_new_leader(injector: Faults, near: kv.Client) -> None:
    """A leadership transfer's TimeoutNow is held until another member has become the leader."""
    leads = leader_of(NAME)
    first, second = others_of_three(leads)
    injector.cut(leads, first, part=Part.REQUEST, held=True, method="request_vote")
    membership = kv.membership(NAME)
    with pytest.raises(TransferFailed):
        membership.move_leader(first, timeout_s=PATIENT_S)
    late = injector.wait_for_held(1, src=leads, dst=first, method="request_vote")
    assert membership.move_leader(second, timeout_s=PATIENT_S) == second
    term = max(row.term for row in kv.status(NAME).members)
    injector.deliver(*late)
    eventually(lambda: not set(late) & set(injector.held()))
    for number in range(LATE_PUTS):
        near.put("moved", number, timeout_s=PATIENT_S)
    assert max(row.term for row in kv.status(NAME).members) == term, "somebody obeyed who had been leader"


@pytest.mark.catalogue
@pytest.mark.parametrize("part", list(Part))
def test_held_state_hash_reports_do_not_block_the_store(injector: Faults, near: kv.Client, part: Part) -> None:
    leader_of(NAME)
    injector.cut(None, None, part=part, held=True, method="report_hashes")
    for number in range(HASH_POINT_INTERVAL):
        near.put("state_hashes", number, timeout_s=PATIENT_S)
    held = injector.wait_for_held(1, method="report_hashes", timeout_s=PATIENT_S)
    injector.deliver(*held)
    eventually(lambda: not set(held) & set(injector.held()))
    injector.heal()
    assert near.get("state_hashes", timeout_s=PATIENT_S) == HASH_POINT_INTERVAL - 1
    assert eventually(hashes_at_rest)


@pytest.mark.catalogue
@pytest.mark.parametrize("part", list(Part))
def test_a_replacement_completes_after_its_invitation_is_held(injector: Faults, near: kv.Client, part: Part) -> None:
    behind = others_of_three(leader_of(NAME))[0]
    old = row_of(NAME, behind).directory_id
    injector.cut(None, None, part=part, held=True, method="join")
    with ThreadPoolExecutor(1) as pool:
        replacing = pool.submit(kv.membership(NAME).replace, behind, timeout_s=2 * PATIENT_S)
        held = injector.wait_for_held(1, method="join", timeout_s=PATIENT_S)
        near.put("joins", part.value, timeout_s=PATIENT_S)
        injector.deliver(*held)
        injector.heal()
        replacing.result()
    eventually(lambda: all_running(NAME))
    assert row_of(NAME, behind).directory_id not in (None, old)
    assert near.get("joins", timeout_s=PATIENT_S) == part.value


@pytest.mark.parametrize("method", ["append_entries", "request_vote"])
def test_requests_that_arrive_an_election_late_change_nothing(
    injector: Faults, near: kv.Client, far: kv.Client, method: str
) -> None:
    """Ray can queue calls during a partition and run them afterwards, when a new leader has already committed."""
    leads = leader_of(NAME)
    injector.partition([leads, "near"], [*others_of_three(leads), "far"], held=True)
    old = near.submit_put("late", "old", timeout_s=PATIENT_S)
    far.put("late", "new", timeout_s=ELECTED_S)
    term = max(row.term for row in kv.status(NAME).members)
    late = injector.wait_for_held(1, method=method)
    injector.deliver(*late)
    eventually(lambda: not set(late) & set(injector.held()))
    for number in range(LATE_PUTS):
        new_version = far.put("late", f"new {number}", timeout_s=PATIENT_S)
        injector.deliver(*injector.held(method=method))
    assert max(row.term for row in kv.status(NAME).members) == term, "somebody was deposed by what is over"
    injector.heal()
    old_version = old.result(PATIENT_S)
    newest = f"new {LATE_PUTS - 1}"
    assert near.get("late", timeout_s=PATIENT_S) == ("old" if old_version > new_version else newest)
    state_hashes = eventually(hashes_at_rest)
    assert len(set(state_hashes)) == 1


def hashes_at_rest() -> list[str | None] | None:
    """Returns the members' state hashes if all have applied the same entries."""
    rows = all_running(NAME)
    return [row.state_hash for row in rows] if len({row.last_applied for row in rows}) == 1 else None
