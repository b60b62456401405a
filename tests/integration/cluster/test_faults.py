"""The fault injector on real processes: faults take effect, end, are written down, and are nowhere unasked."""

from __future__ import annotations

import contextlib
import json
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest
import ray

from raft_actors import (
    FaultFailed,
    OperationError,
    RaftConfig,
    UnknownGroup,
    faults,
    kv,
)
from raft_actors.analysis import load_run
from raft_actors.faults import Faults
from raft_actors.network.fault_rules import Part
from raft_actors.network.names import NAMESPACE, faults_name
from tests.support.cluster.world import (
    FAST,
    REPOSITORY,
    actors_of,
    all_running,
    eventually,
    leader_of,
    others_of_three,
    row_of,
    run_script,
    shutting_down,
)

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
    """Of the group that the module's tests share; all is well again afterwards."""
    found = faults.connect(NAME, seed=7)
    yield found
    found.close()
    eventually(lambda: len(all_running(NAME)) == len(ALL))  # one without actors has no row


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


class TestWhoMay:
    def test_a_group_without_faults_has_no_door_for_them(self, group_name: str, data_dir: str) -> None:
        with kv.start(group_name, members=1, data_dir=data_dir):
            with pytest.raises(FaultFailed, match="faults=True"):
                faults.connect(group_name)
            assert faults_name(group_name) not in actors_of(group_name)
            peer = ray.get_actor(f"raft:{group_name}:peer:0", namespace=NAMESPACE)
            assert [name for name in dir(peer) if "fault" in name or "set_rules" in name] == []

    def test_without_a_group_there_is_nothing_to_connect_to(self, ray_cluster: None) -> None:
        with pytest.raises(UnknownGroup):
            faults.connect("nobody", timeout_s=0.1)

    def test_all_members_and_all_clients_follow(self, injector: Faults, c1: kv.Client, c2: kv.Client) -> None:
        assert {*ALL, "c1", "c2"} <= set(injector.followers())

    def test_a_second_connect_finds_the_same_injector(self, injector: Faults) -> None:
        fault = injector.isolate(0)
        found = faults.connect(NAME).faults()
        assert fault in [row["fault_id"] for row in found]


class TestLinks:
    def test_a_partition_leaves_each_client_with_its_side(self, injector: Faults, c1: kv.Client, c2: kv.Client) -> None:
        """Links join members, servers and clients."""
        alone = leader_of(NAME)
        injector.partition([alone, "c1"], [*others_of_three(alone), "c2"])
        assert c2.put("side", 2, timeout_s=PATIENT_S) > 0
        with pytest.raises(OperationError):
            c1.get("side", timeout_s=1.0)
        injector.heal()
        assert c1.get("side", timeout_s=PATIENT_S) == 2

    def test_what_is_cut_does_not_arrive_and_what_is_not_does(self, injector: Faults, c1: kv.Client) -> None:
        cut_off = others_of_three(leader_of(NAME))[0]
        injector.isolate(cut_off)
        before = row_of(NAME, cut_off).commit_index
        c1.put("cut", 1, timeout_s=PATIENT_S)
        assert row_of(NAME, cut_off).commit_index == before
        injector.heal()
        eventually(lambda: row_of(NAME, cut_off).commit_index == row_of(NAME, leader_of(NAME)).commit_index)

    @pytest.mark.long
    def test_a_lost_reply_leaves_an_outcome_that_happened_once(self, injector: Faults, c1: kv.Client) -> None:
        """The handler has run; the client asks again, and its session knows it (exactly once)."""
        key = f"replies-{time.monotonic_ns()}"
        injector.drop(reply=0.3, dst="c1")
        for number in range(6):
            c1.append(key, f"{number},", timeout_s=PATIENT_S)
        injector.heal()
        assert c1.get(key, timeout_s=PATIENT_S) == "".join(f"{number}," for number in range(6))

    def test_duplicates_happen_once(self, injector: Faults, c1: kv.Client) -> None:
        key = f"copies-{time.monotonic_ns()}"
        injector.duplicate(1.0, late_ms=(0, 30))
        for number in range(10):
            c1.append(key, f"{number},", timeout_s=PATIENT_S)
        injector.heal()
        assert c1.get(key, timeout_s=PATIENT_S) == "".join(f"{number}," for number in range(10))
        assert sum(row["duplicated"] for row in injector.counts()) > 0

    @pytest.mark.long
    def test_on_an_unreliable_network_four_calls_in_five_succeed(self, injector: Faults) -> None:
        """labrpc's own test: 81 %, strictly between 75 and 85 (a thousand calls; here two thousand, of heartbeats and
        puts, so that chance alone misses it once in 400,000 runs)."""

        def write(client: kv.Client) -> None:
            for _ in range(20):
                client.put("u", 1, timeout_s=PATIENT_S)

        with ExitStack() as stack:
            clients = [stack.enter_context(kv.connect(NAME, label=f"u{number}")) for number in range(8)]
            pool = stack.enter_context(ThreadPoolExecutor(len(clients)))
            before = legs_of(injector)
            injector.unreliable()
            while (legs := legs_of(injector) - before)[Part.REQUEST, "offered"] < 2000:
                list(pool.map(write, clients))
        kept = [1 - legs[part, "dropped"] / legs[part, "offered"] for part in Part]
        assert 0.75 < kept[0] * kept[1] < 0.85

    def test_a_member_that_comes_up_in_a_partition_does_not_talk_across_it(self, injector: Faults) -> None:
        """Its first message meets the rules: nothing of it passes, not even its hello."""
        apart = others_of_three(leader_of(NAME))[0]
        injector.isolate(apart)
        passed = requests_of(injector, apart)["untouched"]
        injector.kill(apart)
        eventually(lambda: row_of(NAME, apart).state == "running")
        before = requests_of(injector, apart)["cut"]
        eventually(lambda: requests_of(injector, apart)["cut"] >= before + 2 * ELECTIONS)
        assert requests_of(injector, apart)["untouched"] == passed
        injector.check()

    def test_words_that_make_no_sense_are_rejected(self, injector: Faults) -> None:
        with pytest.raises(ValueError, match="probability"):
            injector.duplicate(1.5)
        with pytest.raises(ValueError, match="two sides"):
            injector.partition([0, 1], [1, 2])
        with pytest.raises(FaultFailed, match="clients, which run in user processes"):
            injector.kill("c1")
        with pytest.raises(FaultFailed, match="no 7 in group"):
            injector.isolate(7)
        with pytest.raises(FaultFailed, match="no 's7' in group"):
            injector.cut("c1", "s7")
        with pytest.raises(FaultFailed, match="unknown method 'append'"):
            injector.cut(0, 1, method="append")
        with pytest.raises(FaultFailed, match="adds no rule"):
            injector.drop(src=1)
        with pytest.raises(FaultFailed, match="no fault 'f999'"):
            injector.remove("f999")
        with pytest.raises(FaultFailed, match="whole members"):
            injector.kill("s0", stay_down=True)
        assert injector.set_rules() is None, "none of these left a rule"


def legs_of(injector: Faults) -> Counter[tuple[Part, str]]:
    """How many requests and replies there were, and how many of them were lost by chance."""
    found = Counter[tuple[Part, str]]()
    for row in injector.counts():
        found.update({(Part(row["part"]), name): row[name] for name in ("offered", "dropped")})
    return found


ELECTIONS = 4
"""So many campaigns of a member that is cut off, two requests each: more than it begins with."""


def requests_of(injector: Faults, member: int) -> Counter[str]:
    """What became of this member's requests."""
    found = Counter[str]()
    for row in injector.counts():
        if row["src"] == member and row["part"] == Part.REQUEST:
            found.update({name: row[name] for name in ("cut", "untouched")})
    return found


class TestSingleMessages:
    def test_one_reply_that_is_held_is_let_go_while_the_link_stays_cut(self, injector: Faults, c1: kv.Client) -> None:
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

    def test_one_that_is_lost_never_arrives(self, injector: Faults, c1: kv.Client) -> None:
        injector.cut("c1", None, part=Part.REQUEST, held=True, method="query")
        read = c1.submit_get("warm", timeout_s=PATIENT_S)
        injector.lose(*injector.wait_for_held(1, src="c1", method="query"))
        injector.heal()
        assert read.result(PATIENT_S) is not None

    def test_waiting_for_a_message_that_nobody_sends_says_so(self, injector: Faults) -> None:
        with pytest.raises(FaultFailed, match="0 of the 1 expected messages"):
            injector.wait_for_held(1, method="install_snapshot", timeout_s=0.1)


def is_there(pid: int | None) -> bool:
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
        assert not is_there(pid)
        c1.put("killed", 1, timeout_s=PATIENT_S)
        eventually(lambda: all_running(NAME) and row_of(NAME, victim).pid != pid)

    def test_one_that_is_kept_down_runs_only_when_it_may(self, injector: Faults, c1: kv.Client) -> None:
        down = others_of_three(leader_of(NAME))[0]
        for _ in range(2):  # the second time the one that waits for its directory
            pid = row_of(NAME, down).pid
            injector.kill(down, stay_down=True)
            assert not is_there(pid)
            eventually(lambda: "in use by" in (row_of(NAME, down).error or ""))
        c1.put("down", 1, timeout_s=PATIENT_S)
        assert row_of(NAME, down).state == "starting"
        injector.restart(down)
        eventually(lambda: row_of(NAME, down).state == "running")
        assert all(row["t_end"] for row in injector.faults()[-2:])
        eventually(lambda: down in injector.followers())  # it runs before it first asks for orders
        injector.kill(f"s{down}")
        assert down in injector.followers(), "what was killed before is not this one"

    def test_actors_that_are_gone_for_good_are_recreated_by_the_keeper(self, injector: Faults, c1: kv.Client) -> None:
        gone = others_of_three(leader_of(NAME))[0]
        pids = row_of(NAME, gone).pid, row_of(NAME, gone).server_pid
        injector.remove_actor(gone)
        assert not any(is_there(pid) for pid in pids)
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

    def test_a_pause_that_nobody_ends_ends_by_itself_and_is_written_down_as_it_was(self, injector: Faults) -> None:
        stopped = others_of_three(leader_of(NAME))[0]
        process = psutil.Process(row_of(NAME, stopped).pid)
        looks_ns, answered_ns = [time.monotonic_ns()], []
        with ThreadPoolExecutor(1) as pool:
            pause = pool.submit(injector.pause, stopped, only="peer", for_s=1.0)
            pause.add_done_callback(lambda _: answered_ns.append(time.monotonic_ns()))
            eventually(lambda: looks_ns.append(time.monotonic_ns()) or process.status() == psutil.STATUS_STOPPED)
            last_ns = looked_ns = time.monotonic_ns()
            while process.status() == psutil.STATUS_STOPPED:  # not earlier than looked_ns
                last_ns, looked_ns = looked_ns, time.monotonic_ns()
            pause.result()
        asked_ns = eventually(lambda: time.monotonic_ns() > looked_ns + 1e9 and time.monotonic_ns())
        row = injector.faults()[-1]
        # It still ran at the last look but one; the injector knows its stop as exactly as the agent's answer is quick.
        assert looks_ns[-2] <= row["t_start"] <= answered_ns[0]
        assert last_ns <= row["t_end"] < asked_ns, "when it ended, not when somebody asked"

    def test_who_is_paused_stays_so_though_its_server_is_killed(self, injector: Faults) -> None:
        stopped = others_of_three(leader_of(NAME))[0]
        process = psutil.Process(row_of(NAME, stopped).pid)
        injector.pause(stopped)
        injector.kill(f"s{stopped}")
        injector.isolate(stopped)
        assert process.status() == psutil.STATUS_STOPPED
        assert stopped not in injector.followers()
        (pause,) = [row for row in injector.faults()[-3:] if row["kind"] == "pause"]
        assert pause["t_end"] is None
        assert injector.resume(stopped)
        assert stopped in injector.followers(), "and it obeys, though it was isolated while it stood still"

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

    def test_slow_and_killed_in_between_leaves_nobody_stopped(self, injector: Faults, c1: kv.Client) -> None:
        """One of the two processes dies in the middle: the other one has to continue all the same."""
        slow = others_of_three(leader_of(NAME))[0]
        pid = row_of(NAME, slow).pid
        injector.slow(slow, stop_ms=80, run_ms=20)
        injector.kill(f"s{slow}")
        injector.end_slow(slow)
        assert pid is not None
        eventually(lambda: psutil.Process(pid).status() != psutil.STATUS_STOPPED)
        c1.put("slowed", 1, timeout_s=PATIENT_S)

    def test_a_server_alone(self, injector: Faults, c1: kv.Client) -> None:
        victim = leader_of(NAME)
        before = row_of(NAME, victim)
        injector.kill(f"s{victim}")
        eventually(lambda: row_of(NAME, victim).server_pid not in (None, before.server_pid))
        assert row_of(NAME, victim).pid == before.pid
        c1.put("server", 1, timeout_s=PATIENT_S)

    def test_a_slow_member_is_still_one(self, injector: Faults, c1: kv.Client) -> None:
        slow = others_of_three(leader_of(NAME))[0]
        injector.slow(slow, stop_ms=60, run_ms=40)
        c1.put("slow", 1, timeout_s=PATIENT_S)
        assert injector.end_slow(slow)
        eventually(lambda: all_running(NAME))

    def test_a_disk_that_rejects_ends_the_process_and_costs_nothing(self, injector: Faults, c1: kv.Client) -> None:
        failing = others_of_three(leader_of(NAME))[0]
        pid = row_of(NAME, failing).pid
        injector.fail_disk(failing)
        c1.put("disk", 1, timeout_s=PATIENT_S)
        eventually(lambda: row_of(NAME, failing).pid not in (None, pid), within_s=PATIENT_S)
        eventually(lambda: all_running(NAME))
        assert c1.get("disk", timeout_s=PATIENT_S) == 1


class TestWhatIsWritten:
    @pytest.mark.long
    def test_a_run_holds_every_fault_and_whether_it_bit(self, group_name: str, data_dir: str, tmp_path: Path) -> None:
        with kv.start(group_name, members=2, data_dir=data_dir, record_dir=str(tmp_path / "runs"), faults=True):
            injector = faults.connect(group_name)
            injector.isolate(0)
            eventually(lambda: injector.faults()[0]["params"]["took_effect"])
            injector.heal()
            injector.pause(1)
            injector.resume(1)
            kv.shutdown(group_name)
        (directory,) = (tmp_path / "runs").iterdir()
        run = load_run(directory)
        assert [*run.faults.kind] == ["isolate", "pause"]
        assert [*run.faults.target] == [0, 1]
        assert (run.faults.t_end >= run.faults.t_start).all()
        assert run.faults.params.str.contains('"took_effect": true').all()

    def test_a_fault_that_did_nothing_voids_the_run(self, injector: Faults) -> None:
        """Two hundred calls pass, and none is touched: an error in the plan, not a group that bears it."""
        fault = injector.duplicate(0.0)
        began = sum(row["offered"] for row in injector.counts())
        eventually(lambda: sum(row["offered"] for row in injector.counts()) > began + 200)
        with pytest.raises(FaultFailed, match=str(fault)) as rejection:
            injector.check()
        assert [row["fault_id"] for row in rejection.value.faults] == [fault]


def test_who_is_stopped_by_another_hand_is_not_waited_for_for_ever(injector: Faults) -> None:
    """A process that stands still and was not stopped by the injector holds a word up for some seconds, no longer."""
    pid = row_of(NAME, others_of_three(leader_of(NAME))[0]).pid
    assert pid is not None
    psutil.Process(pid).suspend()
    try:
        began_s = time.monotonic()
        injector.isolate(0)
        assert time.monotonic() - began_s < 10
    finally:
        psutil.Process(pid).resume()


def left_behind(injector: Faults, client: kv.Client) -> tuple[int, int]:
    """A follower that is down and lacks what all others have forgotten, and an index that it has not passed."""
    behind = others_of_three(leader_of(NAME))[0]
    injector.kill(behind, stay_down=True)
    ended = max(row.commit_index or 0 for row in kv.status(NAME).members)
    for number in range(40):
        client.put_many({f"k{number}.{part}": "x" * 16_000 for part in range(4)}, timeout_s=PATIENT_S)
    eventually(lambda: all((row_of(NAME, other).snapshot_index or 0) > ended for other in others_of_three(behind)))
    return behind, ended


def test_small_snapshots_travel_under_faults(injector: Faults, c1: kv.Client) -> None:
    """A snapshot's owner dies between its answer and the fetch of its bytes: the follower asks again, another one."""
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


@pytest.mark.catalogue
def test_a_full_object_store_makes_a_snapshot_late_and_no_worse(injector: Faults, c1: kv.Client) -> None:
    """What others put into it waits and goes to the file system; the member that lags catches up all the same."""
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
def test_a_damaged_log_is_rejected_and_an_empty_disk_counts_nowhere(store: kv.Client) -> None:
    """The last one of that group: a member does not come back from these."""
    for number in range(20):
        store.put(f"k{number}", "x" * 100, timeout_s=PATIENT_S)
    injector = faults.connect(NAME)
    where = injector.damage(0)
    found = eventually(lambda: [row for row in kv.status(NAME).members if row.state == "failed"])
    assert where.split()[0] in (found[0].error or "")
    kv.membership(NAME).replace(0)
    injector.wipe(1)
    eventually(lambda: row_of(NAME, 1).state != "running")
    assert store.get("k7", timeout_s=PATIENT_S) == "x" * 100


@pytest.mark.catalogue
def test_a_machine_is_lost(module_data_dir: str) -> None:
    """Its raylet killed, on three nodes: the others continue; the injector's own node is not killed."""
    printed = run_script(
        Path(__file__).with_name("lost_machine.py"), module_data_dir, environment={"PYTHONPATH": str(REPOSITORY)}
    )
    saw = json.loads(printed.split("SAW ")[1].splitlines()[0])
    assert saw == {
        "its own node was spared": True,
        "acknowledged": True,
        "faults": [["kill_node", "2", True]],
        "killed in time": True,
    }
