"""Tests the fault injector (`raft_actors.faults`) on real Ray.

Each network, process and disk fault must take effect, end when it is healed, and be recorded. A group that was started
without `faults=True` must accept no faults.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
import pytest
import ray

from raft_actors import FaultFailed, OperationError, RaftConfig, UnknownStore, connect, faults, kv
from raft_actors.analysis import Judgement, Run, check_run, detail, load_run
from raft_actors.analysis.plots.figures import NOT_SIMULATED
from raft_actors.faults import Faults
from raft_actors.faults.model.rules import Part
from raft_actors.network.names import NAMESPACE, faults_name
from raft_actors.recording.schema import FRAMES
from tests.support.cluster.world import (
    FAST,
    PATIENCE_S,
    REPOSITORY,
    actors_of,
    all_running,
    checks_every_event,
    compact_logs,
    eventually,
    leader_of,
    others_of_three,
    row_of,
    run_script,
    shutting_down,
)
from tests.support.simulation import programs

pytestmark = pytest.mark.cluster

NAME = "faulted"
CONFIG = kv.Config(raft=RaftConfig(**{**FAST.to_dict(), "snapshot_log_bytes": 300_000}))
PATIENT_S = 20.0
ALL = (0, 1, 2)


@pytest.fixture(scope="module")
def store(ray_cluster: None, module_data_dir: str) -> Iterator[kv.Client]:
    with (
        shutting_down(NAME),
        kv.start(NAME, data_dir=module_data_dir, config=CONFIG, faults=True) as client,
    ):
        yield client


@pytest.fixture
def injector(store: kv.Client) -> Iterator[Faults]:
    """The injector of the shared group. After the test, ends all faults and waits until all members run."""
    found = faults.connect(NAME, seed=7)
    yield found
    found.close()
    eventually(lambda: len(all_running(NAME)) == len(ALL))  # a member without actors is missing from the status


@pytest.fixture
def c1(injector: Faults) -> Iterator[kv.Client]:
    with kv.connect(NAME, label="c1") as client:
        client.put("warm", 1, timeout_s=PATIENT_S)
        yield client


@pytest.fixture
def c2(injector: Faults) -> Iterator[kv.Client]:
    with kv.connect(NAME, label="c2") as client:
        client.put("warm", 2, timeout_s=PATIENT_S)
        yield client


@pytest.mark.quick
def test_the_peers_of_these_tests_check_their_state_after_every_event(store: kv.Client) -> None:
    eventually(lambda: all(checks_every_event(NAME, member_id) for member_id in ALL))


class TestConnecting:
    def test_a_group_started_without_faults_accepts_none(self, group_name: str, data_dir: str) -> None:
        with kv.start(group_name, members=1, data_dir=data_dir):
            with pytest.raises(FaultFailed, match="faults=True"):
                faults.connect(group_name)
            assert faults_name(group_name) not in actors_of(group_name)
            peer = ray.get_actor(f"raft:{group_name}:peer:0", namespace=NAMESPACE)
            assert [name for name in dir(peer) if "fault" in name or "set_rules" in name] == []

    @pytest.mark.slow
    def test_a_restart_with_faults_accepts_them_as_the_error_advises(self, group_name: str, data_dir: str) -> None:
        kv.start(group_name, members=1, data_dir=data_dir).put("kept", 1)
        with pytest.raises(FaultFailed, match="shut it down, and start it again with faults=True"):
            faults.connect(group_name)
        kv.shutdown(group_name)
        with kv.start(group_name, members=1, data_dir=data_dir, faults=True) as store:
            faults.connect(group_name).heal()
            assert store.get("kept") == 1

    def test_connecting_to_an_unknown_group_fails(self, ray_cluster: None) -> None:
        with pytest.raises(UnknownStore):
            faults.connect("nobody", timeout_s=0.1)

    def test_all_members_and_clients_subscribe_to_the_injector(
        self, injector: Faults, c1: kv.Client, c2: kv.Client
    ) -> None:
        assert {*ALL, "c1", "c2"} <= set(injector.subscribers())

    def test_a_list_may_name_a_client_that_makes_no_call(self, injector: Faults) -> None:
        with kv.connect(NAME, label="idle"), connect(NAME, label="idle group"):
            eventually(lambda: {"idle", "idle group"} <= set(injector.subscribers()))
            injector.play([(0, 600, "partition", ["idle"], ["idle group", *ALL])])
            eventually(lambda: [row["kind"] for row in injector.faults()][-1:] == ["partition"])
        injector.check()

    def test_the_agent_runs_before_the_first_fault(self, injector: Faults) -> None:
        actors = ray._private.state.actors().values()
        assert ("NodeAgent", "ALIVE") in {(each["ActorClassName"], each["State"]) for each in actors}

    def test_a_second_connect_finds_the_same_injector(self, injector: Faults) -> None:
        fault = injector.isolate(0)
        found = faults.connect(NAME).faults()
        assert fault in [row["fault_id"] for row in found]


class TestLinks:
    @pytest.mark.long
    def test_a_role_names_the_member_that_has_it_at_the_call(self, injector: Faults) -> None:
        first = leader_of(NAME)
        eventually(lambda: all(row.leader == first for row in kv.status(NAME).members))
        injector.isolate("leader")
        assert injector.faults()[-1]["target"] == str(first)
        second = injector.pick("leader", timeout_s=PATIENT_S)
        (third,) = set(ALL) - {first, second}
        pid = row_of(NAME, third).pid
        injector.pause("follower")
        assert psutil.Process(pid).status() == psutil.STATUS_STOPPED
        with pytest.raises(FaultFailed, match="has no leader"):
            injector.kill("leader")
        assert injector.resume(third)
        assert [row["params"]["roles"] for row in injector.faults()[-2:]] == [{"leader": first}, {"follower": third}]

    @pytest.mark.quick
    def test_a_partition_leaves_each_client_with_its_side(self, injector: Faults, c1: kv.Client, c2: kv.Client) -> None:
        alone = leader_of(NAME)
        injector.partition([alone, "c1"], [*others_of_three(alone), "c2"])
        assert c2.put("side", 2, timeout_s=PATIENT_S) > 0
        with pytest.raises(OperationError):
            c1.get("side", timeout_s=1.0)
        injector.heal()
        assert c1.get("side", timeout_s=PATIENT_S) == 2

    def test_a_client_that_is_cut_off_from_the_leader_is_told_so(self, injector: Faults, c1: kv.Client) -> None:
        leader = injector.pick("leader", timeout_s=PATIENT_S)
        injector.partition([leader], ["c1"])
        cut_s = time.monotonic()

        def error_of_put() -> str:
            with pytest.raises(OperationError) as raised:
                c1.put("cut off", 1, timeout_s=1.5)
            return str(raised.value)

        # A leader whose last answer is recent counts as slow. On a busy machine, that lasts longer than one put.
        while ", but is slow" in (error := error_of_put()):
            assert time.monotonic() < cut_s + PATIENT_S
        assert f"follow member {leader}, but that leader does not answer this" in error
        injector.heal()
        c1.put("cut off", 2, timeout_s=PATIENT_S)

    def test_a_network_and_a_slow_disk_add_their_times_to_a_write(self, injector: Faults, c1: kv.Client) -> None:
        injector.network("wan", round_trip_ms=[[40] * 3] * 3)
        for member in ALL:
            injector.slow_disk(member, 30)
        for _ in range(3):
            began_s = time.monotonic()
            c1.put("far", 1, timeout_s=PATIENT_S)
            assert time.monotonic() - began_s > 0.068  # the wire's clock counts whole milliseconds
        injector.heal()
        rows = injector.faults()[-4:]
        assert [(row["kind"], row["target"]) for row in rows[:2]] == [("network", "wan"), ("slow_disk", "0")]
        assert sum(row["params"]["took_effect"] is True for row in rows) >= 3, "the network, and a majority of disks"

    def test_an_isolated_member_gets_no_entries_until_the_network_heals(self, injector: Faults, c1: kv.Client) -> None:
        cut_off = others_of_three(leader_of(NAME))[0]
        injector.isolate(cut_off)
        before = row_of(NAME, cut_off).commit_index
        c1.put("cut", 1, timeout_s=PATIENT_S)
        assert row_of(NAME, cut_off).commit_index == before
        injector.heal()
        eventually(lambda: row_of(NAME, cut_off).commit_index == row_of(NAME, leader_of(NAME)).commit_index)

    @pytest.mark.quick
    def test_a_write_whose_reply_is_lost_is_applied_once(self, injector: Faults, c1: kv.Client) -> None:
        """The client retries, and its session recognizes the retry."""
        key = f"replies-{time.monotonic_ns()}"
        injector.drop(reply=0.3, dst="c1")
        for number in range(6):
            c1.append(key, f"{number},", timeout_s=PATIENT_S)
        injector.heal()
        assert c1.get(key, timeout_s=PATIENT_S) == "".join(f"{number}," for number in range(6))

    @pytest.mark.quick
    def test_duplicated_writes_are_applied_once(self, injector: Faults, c1: kv.Client) -> None:
        key = f"copies-{time.monotonic_ns()}"
        injector.duplicate(1.0, late_ms=(0, 30))
        for number in range(10):
            c1.append(key, f"{number},", timeout_s=PATIENT_S)
        injector.heal()
        assert c1.get(key, timeout_s=PATIENT_S) == "".join(f"{number}," for number in range(10))
        assert sum(row["duplicated"] for row in injector.counts()) > 0

    @pytest.mark.slow
    def test_on_an_unreliable_network_four_calls_in_five_succeed(self, injector: Faults) -> None:
        """81 % should succeed. With 2,000 calls, chance alone leaves the range of 75 to 85 % once in 400,000 runs."""

        def write(client: kv.Client) -> None:
            for _ in range(20):
                client.put("u", 1, timeout_s=PATIENT_S)

        with ExitStack() as stack:
            clients = [stack.enter_context(kv.connect(NAME, label=f"u{number}")) for number in range(8)]
            pool = stack.enter_context(ThreadPoolExecutor(len(clients)))
            before = message_counts(injector)
            injector.unreliable()
            while (legs := message_counts(injector) - before)[Part.REQUEST, "offered"] < 2000:
                list(pool.map(write, clients))
        kept = [1 - legs[part, "dropped"] / legs[part, "offered"] for part in Part]
        assert 0.75 < kept[0] * kept[1] < 0.85

    @pytest.mark.slow
    @pytest.mark.long
    def test_a_member_that_comes_up_in_a_partition_does_not_talk_across_it(self, injector: Faults) -> None:
        """The rules apply even to the member's first message, its hello."""
        apart = others_of_three(leader_of(NAME))[0]
        injector.isolate(apart)
        passed = requests_of(injector, apart)["untouched"]
        injector.kill(apart)
        eventually(lambda: row_of(NAME, apart).state == "running")
        before = requests_of(injector, apart)["cut"]
        eventually(lambda: requests_of(injector, apart)["cut"] >= before + 2 * ELECTIONS)
        assert requests_of(injector, apart)["untouched"] == passed
        injector.check()

    def test_invalid_faults_are_rejected(self, injector: Faults) -> None:
        programs.reject_invalid_faults(injector)


def message_counts(injector: Faults) -> Counter[tuple[Part, str]]:
    """Counts the requests and replies that were offered, and those that were dropped at random."""
    found = Counter[tuple[Part, str]]()
    for row in injector.counts():
        found.update({(Part(row["part"]), name): row[name] for name in ("offered", "dropped")})
    return found


ELECTIONS = 4
"""How many campaigns of an isolated member to wait for. Each sends two requests."""


def requests_of(injector: Faults, member: int) -> Counter[str]:
    """Counts the member's requests that were cut, and those that passed."""
    found = Counter[str]()
    for row in injector.counts():
        if row["src"] == member and row["part"] == Part.REQUEST:
            found.update({name: row[name] for name in ("cut", "untouched")})
    return found


class TestSingleMessages:
    def test_a_held_reply_can_be_delivered_while_the_link_stays_cut(self, injector: Faults, c1: kv.Client) -> None:
        leads = leader_of(NAME)
        for follower in others_of_three(leads):
            injector.cut(follower, leads, part=Part.REPLY, held=True, method="append_entries")
        write = c1.submit_put("held", 1, timeout_s=PATIENT_S)
        first = injector.wait_for_held(1, dst=leads, method="append_entries")
        assert not write.done()
        injector.deliver(*first)
        eventually(lambda: not set(first) & set(injector.held()))
        injector.heal()
        assert write.result(PATIENT_S) > 0
        assert injector.held() == []

    def test_a_read_succeeds_after_its_held_request_is_dropped(self, injector: Faults, c1: kv.Client) -> None:
        injector.cut("c1", None, part=Part.REQUEST, held=True, method="query")
        read = c1.submit_get("warm", timeout_s=PATIENT_S)
        injector.lose(*injector.wait_for_held(1, src="c1", method="query"))
        injector.heal()
        assert read.result(PATIENT_S) is not None

    def test_wait_for_held_times_out_if_no_such_message_is_sent(self, injector: Faults) -> None:
        with pytest.raises(FaultFailed, match="0 of the 1 expected messages"):
            injector.wait_for_held(1, method="install_snapshot", timeout_s=0.1)


def is_alive(pid: int | None) -> bool:
    """Whether this process lives."""
    assert pid is not None
    with contextlib.suppress(psutil.NoSuchProcess):
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    return False


@pytest.mark.long
class TestProcesses:
    def test_a_killed_member_comes_back_by_itself(self, injector: Faults, c1: kv.Client) -> None:
        victim = leader_of(NAME)
        pid = row_of(NAME, victim).pid
        injector.kill(victim)
        assert not is_alive(pid)
        c1.put("killed", 1, timeout_s=PATIENT_S)
        eventually(lambda: all_running(NAME) and row_of(NAME, victim).pid != pid)

    @pytest.mark.slow
    def test_disks_slower_than_the_election_timeout_elect_a_leader(self, group_name: str, data_dir: str) -> None:
        with kv.start(group_name, data_dir=data_dir, faults=True) as store, faults.connect(group_name) as injector:
            for member in ALL:
                injector.slow_disk(member, 800)
            store.put("key", 1, timeout_s=PATIENCE_S)
            injector.kill("leader", stay_down=True)
            store.put("key", 2, timeout_s=PATIENCE_S)
            assert store.get("key", timeout_s=PATIENCE_S) == 2

    @pytest.mark.slow
    def test_a_member_killed_with_stay_down_runs_only_after_restart(self, injector: Faults, c1: kv.Client) -> None:
        down = others_of_three(leader_of(NAME))[0]
        for _ in range(2):  # the second kill hits the process that waits for the directory
            pid = row_of(NAME, down).pid
            injector.kill(down, stay_down=True)
            assert not is_alive(pid)
            # While the next process starts, the member is unreachable, with the keeper's earlier reason as its error.
            eventually(lambda: (row := row_of(NAME, down)).state == "starting" and "in use by" in (row.error or ""))
        c1.put("down", 1, timeout_s=PATIENT_S)
        assert row_of(NAME, down).state == "starting"
        injector.restart(down)
        eventually(lambda: row_of(NAME, down).state == "running")
        assert all(row["t_end"] for row in injector.faults()[-2:])
        eventually(lambda: down in injector.subscribers())  # the member runs before it subscribes
        injector.kill(f"s{down}")
        assert down in injector.subscribers(), "what was killed before is not this one"

    @pytest.mark.slow
    def test_the_keeper_recreates_removed_actors(self, injector: Faults, c1: kv.Client) -> None:
        gone = others_of_three(leader_of(NAME))[0]
        pids = row_of(NAME, gone).pid, row_of(NAME, gone).server_pid
        injector.remove_actor(gone)
        assert not any(is_alive(pid) for pid in pids)
        c1.put("gone", 1, timeout_s=PATIENT_S)
        eventually(lambda: len(all_running(NAME)) == len(ALL))
        c1.put("made anew", 1, timeout_s=PATIENT_S)
        written = row_of(NAME, leader_of(NAME)).commit_index
        eventually(lambda: (row_of(NAME, gone).last_applied or 0) >= written)  # the others have found the new actors

    def test_a_stopped_leader_is_replaced_and_follows_when_it_continues(self, injector: Faults, c1: kv.Client) -> None:
        stopped = leader_of(NAME)
        pid = row_of(NAME, stopped).pid
        injector.pause(stopped)
        assert psutil.Process(pid).status() == psutil.STATUS_STOPPED
        c1.put("paused", 1, timeout_s=PATIENT_S)
        assert injector.resume(stopped)
        assert psutil.Process(pid).status() != psutil.STATUS_STOPPED
        assert not injector.resume(stopped)
        eventually(lambda: row_of(NAME, stopped).role == "follower")

    def test_a_timed_pause_ends_by_itself_and_its_real_times_are_recorded(self, injector: Faults) -> None:
        stopped = others_of_three(leader_of(NAME))[0]
        process = psutil.Process(row_of(NAME, stopped).pid)
        polls_ns, answered_ns = [time.monotonic_ns()], []
        with ThreadPoolExecutor(1) as pool:
            pause = pool.submit(injector.pause, stopped, only="peer", for_s=1.0)
            pause.add_done_callback(lambda _: answered_ns.append(time.monotonic_ns()))
            eventually(lambda: polls_ns.append(time.monotonic_ns()) or process.status() == psutil.STATUS_STOPPED)
            last_ns = polled_ns = time.monotonic_ns()
            while process.status() == psutil.STATUS_STOPPED:  # not earlier than polled_ns
                last_ns, polled_ns = polled_ns, time.monotonic_ns()
            pause.result()
        asked_ns = eventually(lambda: time.monotonic_ns() > polled_ns + 1e9 and time.monotonic_ns())
        row = injector.faults()[-1]
        # The pause began after the last poll that saw the process running, and before `pause` returned.
        assert polls_ns[-2] <= row["t_start"] <= answered_ns[0]
        assert last_ns <= row["t_end"] < asked_ns, "when it ended, not when somebody asked"

    def test_a_paused_peer_stays_paused_when_its_server_is_killed(self, injector: Faults) -> None:
        stopped = others_of_three(leader_of(NAME))[0]
        process = psutil.Process(row_of(NAME, stopped).pid)
        injector.pause(stopped)
        injector.kill(f"s{stopped}")
        injector.isolate(stopped)
        assert process.status() == psutil.STATUS_STOPPED
        assert stopped not in injector.subscribers()
        (pause,) = [row for row in injector.faults()[-3:] if row["kind"] == "pause"]
        assert pause["t_end"] is None
        assert injector.resume(stopped)
        assert stopped in injector.subscribers(), "and it obeys, though it was isolated while it stood still"

    @pytest.mark.slow
    def test_a_stopped_process_continues_though_the_injector_is_dead(self, group_name: str, data_dir: str) -> None:
        with kv.start(group_name, members=1, data_dir=data_dir, faults=True) as store:
            injector = faults.connect(group_name)
            pid = kv.status(group_name).members[0].pid
            injector.pause(0, for_s=3.0)
            ray.kill(ray.get_actor(faults_name(group_name), namespace=NAMESPACE), no_restart=True)
            assert psutil.Process(pid).status() == psutil.STATUS_STOPPED
            assert store.put("after", 1, timeout_s=PATIENT_S) > 0
            injector = faults.connect(group_name)
            injector.isolate(0)
            assert "f1" in [row["fault_id"] for row in injector.faults()], "another injector, another count"

    def test_killing_the_server_of_a_slowed_member_does_not_leave_its_peer_stopped(
        self, injector: Faults, c1: kv.Client
    ) -> None:
        slow = others_of_three(leader_of(NAME))[0]
        pid = row_of(NAME, slow).pid
        injector.slow(slow, stop_ms=80, run_ms=20)
        injector.kill(f"s{slow}")
        injector.end_slow(slow)
        assert pid is not None
        eventually(lambda: psutil.Process(pid).status() != psutil.STATUS_STOPPED)
        c1.put("slowed", 1, timeout_s=PATIENT_S)

    def test_killing_a_server_leaves_its_peer_running(self, injector: Faults, c1: kv.Client) -> None:
        victim = leader_of(NAME)
        before = row_of(NAME, victim)
        injector.kill(f"s{victim}")
        eventually(lambda: row_of(NAME, victim).server_pid not in (None, before.server_pid))
        assert row_of(NAME, victim).pid == before.pid
        c1.put("server", 1, timeout_s=PATIENT_S)

    def test_a_pause_and_a_slow_do_not_end_each_other(self, injector: Faults) -> None:
        programs.reject_a_pause_with_a_slow(injector, injector.pick("follower", timeout_s=PATIENT_S))

    def test_a_long_entry_of_a_list_outlasts_a_short_one(self, injector: Faults) -> None:
        injector.pick("follower", timeout_s=PATIENT_S)
        programs.overlap_entries(injector, eventually, 0.1)
        injector.check()

    def test_the_store_serves_while_a_member_is_slowed(self, injector: Faults, c1: kv.Client) -> None:
        slow = others_of_three(leader_of(NAME))[0]
        injector.slow(slow, stop_ms=60, run_ms=40)
        c1.put("slow", 1, timeout_s=PATIENT_S)
        assert injector.end_slow(slow)
        eventually(lambda: all_running(NAME))

    @pytest.mark.linux("prlimit")
    def test_a_disk_failure_restarts_the_peer_and_loses_no_write(self, injector: Faults, c1: kv.Client) -> None:
        failing = others_of_three(leader_of(NAME))[0]
        pid = row_of(NAME, failing).pid
        injector.fail_disk(failing)
        c1.put("disk", 1, timeout_s=PATIENT_S)
        eventually(lambda: row_of(NAME, failing).pid not in (None, pid), within_s=PATIENT_S)
        eventually(lambda: all_running(NAME))
        assert c1.get("disk", timeout_s=PATIENT_S) == 1


ONLY_SIMULATED = {"t_arrived", "t_replied"}
BY_CHANCE = {
    "open",
    "stall",
    "waiting",
    "pressure",
    "disk_stuck",
    "disk_recovered",
    "join",
    "late",
    "unavailable",
    "load_unknown",
}
"""The kinds of events, methods and outcomes that depend on the timing, or on the machine."""
ONE_WAY = {"hello", "report_hashes"}
"""The calls whose answer is ignored. They are rare, so a short run may have none."""


def contents_of(run: Run) -> dict[str, object]:
    """Returns what a run of `programs.experiment` contains, as far as that does not depend on the timing."""
    frames = {name: getattr(run, name) for name in FRAMES}
    ops, events = run.ops[run.ops["client"] == "c1"], run.events[~run.events["kind"].isin(BY_CHANCE)]
    return {
        "types": {name: frame.dtypes.astype(str).to_dict() for name, frame in frames.items()},
        "filled": {
            name: {*frame.columns[frame.notna().any()]} - {*NOT_SIMULATED, *ONLY_SIMULATED}
            for name, frame in frames.items()
        },
        "ops": ops[["op", "key", "status", "error", "value", "value_size", "found", "consistency"]].to_csv(index=False),
        "versions": (ops["version"] - ops["version"].min()).astype(str).tolist(),
        "events": {(row.kind, *sorted(json.loads(row.details))) for row in events.itertuples()},
        "faults": [(row.kind, *sorted(json.loads(row.params))) for row in run.faults.itertuples()],
        "effects": detail(run.faults, "took_effect").tolist(),
        "rpcs": {column: {*run.rpcs[column]} - BY_CHANCE - ONE_WAY for column in ("method", "outcome", "dst")},
    }


class TestFaultRecords:
    @pytest.mark.slow
    @pytest.mark.long
    def test_one_experiment_gives_the_same_run_on_ray_and_in_a_simulation(
        self, group_name: str, data_dir: str, tmp_path: Path
    ) -> None:
        options: dict[str, Any] = {"record_dir": str(tmp_path / "runs"), "record_values": True, "faults": True}
        with kv.start(group_name, data_dir=data_dir, start_timeout_s=PATIENCE_S, **options):
            injector = faults.connect(group_name, timeout_s=programs.PATIENT_S)
            with kv.connect(group_name, label="c1", timeout_s=programs.PATIENT_S) as store:
                programs.experiment(store, injector, eventually)
            kv.shutdown(group_name)
        real, simulated = load_run(*(tmp_path / "runs").iterdir()), programs.simulated_experiment()
        assert contents_of(simulated) == contents_of(real)
        assert [check_run(run).judgement for run in (real, simulated)] == [Judgement.OK] * 2
        assert real.samples[[*NOT_SIMULATED]].notna().any().all()
        assert (real.faults.t_end >= real.faults.t_start).all()

    def test_check_passes_if_each_fault_had_an_effect(self, injector: Faults) -> None:
        injector.duplicate(1.0)
        eventually(lambda: injector.faults()[-1]["params"]["took_effect"])
        assert sum(row["offered"] for row in injector.counts()) > 0
        injector.check()

    @pytest.mark.long
    def test_check_fails_if_a_fault_had_no_effect(self, injector: Faults) -> None:
        """A fault for a client that sends nothing shows a mistake in the test plan, not a robust group."""
        fault = injector.duplicate(1, src="misspelt")
        with pytest.raises(FaultFailed, match=str(fault)) as rejection:
            injector.check()
        assert [row["fault_id"] for row in rejection.value.faults] == [fault]

    @pytest.mark.long
    def test_a_list_ends_its_faults_by_itself_or_at_a_heal_and_is_checked(self, injector: Faults) -> None:
        """Comes after the tests in which `check` passes, because the injector is shared."""
        injector.pick("follower", timeout_s=PATIENT_S)
        programs.play_lists(injector, eventually)


@pytest.mark.long
def test_the_injector_does_not_wait_long_for_a_process_that_it_did_not_suspend(injector: Faults) -> None:
    pid = row_of(NAME, others_of_three(leader_of(NAME))[0]).pid
    assert pid is not None
    psutil.Process(pid).suspend()
    try:
        began_s = time.monotonic()
        injector.isolate(0)
        assert time.monotonic() - began_s < 10
    finally:
        psutil.Process(pid).resume()


def test_a_follower_runs_again_after_a_pause_and_after_a_kill(injector: Faults) -> None:
    follower = others_of_three(leader_of(NAME))[0]
    pid = row_of(NAME, follower).pid
    injector.pause(follower)
    eventually(lambda: psutil.Process(pid).status() == psutil.STATUS_STOPPED)
    injector.resume(follower)
    eventually(lambda: psutil.Process(pid).status() != psutil.STATUS_STOPPED)
    injector.kill(follower, stay_down=True)
    injector.restart(follower)
    eventually(lambda: (row := row_of(NAME, follower)).state == "running" and row.pid != pid and row.server_pid)


def left_behind(injector: Faults, client: kv.Client) -> tuple[int, int]:
    """Keeps a follower down until it needs a snapshot. Returns the follower and an index that it has not passed."""
    behind = others_of_three(leader_of(NAME))[0]
    injector.kill(behind, stay_down=True)
    ended = max(row.commit_index or 0 for row in kv.status(NAME).members)
    for number in range(40):
        client.put_many({f"k{number}.{part}": "x" * 16_000 for part in range(4)}, timeout_s=PATIENT_S)
    compact_logs(client, *others_of_three(behind))
    return behind, ended


@pytest.mark.quick
def test_a_follower_catches_up_although_the_snapshots_sender_dies(injector: Faults, c1: kv.Client) -> None:
    """The sender dies after answering, before its bytes are fetched. The follower must request a snapshot again."""
    behind, ended = left_behind(injector, c1)
    injector.cut(None, behind, part=Part.REPLY, held=True, method="read_snapshot")
    injector.restart(behind)
    held = injector.wait_for_held(1, dst=behind, method="read_snapshot", timeout_s=30.0)
    injector.kill(held[0].message.src)
    injector.heal()
    eventually(lambda: (row_of(NAME, behind).snapshot_index or 0) > ended)
    assert c1.get("k39.3", timeout_s=PATIENT_S) == "x" * 16_000
    newest = max(row.commit_index or 0 for row in kv.status(NAME).members)
    eventually(lambda: (row_of(NAME, behind).last_applied or 0) >= newest)


@pytest.mark.slow
@pytest.mark.long
def test_a_full_object_store_only_delays_a_snapshot_transfer(injector: Faults, c1: kv.Client) -> None:
    """Ray spills to disk, and the lagging member still catches up."""
    behind, ended = left_behind(injector, c1)
    injector.fill_object_store(behind)
    injector.restart(behind)
    eventually(lambda: (row_of(NAME, behind).snapshot_index or 0) > ended)
    c1.put("beside it", 1, timeout_s=PATIENT_S)
    assert injector.free_object_store(behind)
    assert [(row["kind"], row["params"]["took_effect"]) for row in injector.faults()[-2:]] == [
        ("kill", True),
        ("fill_object_store", True),
    ]


@pytest.mark.long
def test_a_damaged_member_is_replaced_and_a_wiped_one_does_not_rejoin(store: kv.Client, module_data_dir: str) -> None:
    """Must be the last test on the shared group, because the wiped member does not come back."""
    for number in range(20):
        store.put(f"k{number}", "x" * 100, timeout_s=PATIENT_S)
    injector = faults.connect(NAME)
    damaged_id = eventually(lambda: row_of(NAME, 0).directory_id)
    where = injector.damage(0)
    eventually(lambda: (slot := kv.membership(NAME).list()[0]).is_ == "voter" and slot.directory_id != damaged_id)
    (stopped,) = Path(module_data_dir, NAME).glob("0.aside-*/STOPPED")
    assert where.split()[0] in stopped.read_text()
    injector.wipe(1)
    eventually(lambda: row_of(NAME, 1).state != "running")
    assert store.get("k7", timeout_s=PATIENT_S) == "x" * 100


@pytest.mark.slow
def test_kill_node_removes_one_of_three_nodes_and_the_store_continues(module_data_dir: str) -> None:
    """The injector must refuse to kill its own node."""
    script = Path(__file__).with_name("lost_machine.py")
    printed = run_script(script, module_data_dir, environment={"PYTHONPATH": str(REPOSITORY)}, timeout_s=PATIENCE_S)
    saw = json.loads(printed.split("SAW ")[1].splitlines()[0])
    assert saw == {
        "its own node was spared": True,
        "acknowledged": True,
        "faults": [["kill_node", "2", True]],
        "killed in time": True,
    }
