"""A simulated run says when each message between members left and arrived, what it said, and what became of it."""

from __future__ import annotations

from pathlib import Path

import pandas as pd

from raft_actors import Durations, analysis, simulate
from raft_actors.analysis.stats.messages import messages

LINK_NS = 10_000_000
DISK_NS = 3_000_000
DURATIONS = Durations(link_ms=(10, 10), disk_ms=(3, 3))


def microseconds(times_ns: pd.Series[int]) -> set[int]:
    """The rows of one virtual instant are nanoseconds apart."""
    return set((times_ns / 1000).round().astype(int))


def test_a_voter_enters_the_term_when_the_request_arrives_and_replies_after_its_write() -> None:
    with simulate(durations=DURATIONS) as sim:
        pass
    found = messages(sim.run)
    delivered = found.query("fate == 'delivered'")
    assert microseconds(delivered["t_end"] - delivered["t_sent"]) == {LINK_NS // 1000}
    assert not found["is_estimated"].any()
    request, reply = found.query("kind == 'RequestVote' and (src == 1 or dst == 1)").to_dict("records")
    assert request["fields"] == {"term": 1, "last_log_index": 0, "last_log_term": 0}
    assert reply["fields"] == {"term": 1, "vote_granted": True}
    roles = sim.run.events.query("member == 1 and kind == 'role'")
    assert 0 <= roles["t_event"].iloc[0] - request["t_end"] < 1000
    assert reply["t_sent"] - request["t_end"] == DISK_NS


def test_each_fate_is_told_apart() -> None:
    with simulate(5, durations=DURATIONS) as sim:
        sim.sleep(0.5)
        sim.faults.cut(0, 1, part="request")
        sim.faults.cut(2, 0, part="reply")
        sim.faults.kill(3, stay_down=True)
        sim.faults.cut(0, 4, part="request", held=True)
        since_ns = sim.now_s * 1e9
        sim.sleep(0.3)
        run = sim.run
    beats = messages(run, since_ns).query("kind == 'heartbeat' and t_sent > @since_ns")
    assert set(beats[["src", "dst", "fate"]].itertuples(index=False, name=None)) >= {
        (0, 1, "dropped"),
        (0, 2, "delivered"),
        (2, 0, "dropped"),
        (0, 3, "unavailable"),
        (0, 4, "open"),
    }
    assert set(beats.query("is_reply")["src"]) == {2}


def test_an_open_call_has_one_row_however_often_the_run_is_read(tmp_path: Path) -> None:
    with simulate(durations=DURATIONS, record_dir=str(tmp_path)) as sim:
        sim.faults.cut(0, 1, part="request", held=True)
        sim.sleep(0.3)
        t_sent = sim.run.rpcs.query("outcome == 'open' and dst == 1")["t_sent"].max()
        assert analysis.rpc_latency(sim.run).eval("count == ok + late + dropped + unavailable").all()
        sim.faults.heal()
        sim.sleep(0.0101)
        (arrived,) = sim.run.rpcs[sim.run.rpcs["t_sent"] == t_sent].to_dict("records")
        assert (arrived["outcome"], arrived["t_arrived"] > t_sent) == ("open", True)
        sim.sleep(0.1)
    assert analysis.close_run(sim.run.path)
    for run in (sim.run, analysis.load_run(sim.run.path)):
        assert run.rpcs.loc[run.rpcs["t_sent"] == t_sent, "outcome"].tolist() == ["ok"]
        assert run.gaps == []


def test_the_reply_to_a_killed_member_is_not_under_way_for_ever() -> None:
    with simulate(durations=DURATIONS) as sim:
        sim.connect().submit_put("a", 1)
        sim.sleep(0.005)
        sim.faults.kill(0, stay_down=True)
        killed_ns = sim.now_s * 1e9
        sim.sleep(0.1)
        run = sim.run
    replies = messages(run, killed_ns).query("is_reply and dst == 0")
    assert set(replies["fate"]) == {"unavailable"}
    assert (replies["t_end"] < killed_ns + 3 * LINK_NS).all()
