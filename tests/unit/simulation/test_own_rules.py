"""`simulate` and `explore` run a user's `Rules`, and give unsafe ones a verdict."""

from __future__ import annotations

import asyncio
import contextlib
import pickle
import traceback
from pathlib import Path
from typing import Any

import pytest

import raft_actors
from raft_actors import (
    ConfigError,
    Counterexample,
    Durations,
    EntryId,
    OperationError,
    Rules,
    SafetyViolation,
    Simulation,
    analysis,
    explore,
    kv,
    simulate,
)
from raft_actors.core import replication
from raft_actors.simulation.explore import shrinking
from tests.support.simulation.changed_rules import SAFE, UNSAFE, AnyLog, Quorums, puts_and_gets

FAILS_AT_THE_START: dict[str, Any] = {
    "rules": Quorums(election=1),
    "durations": Durations(link_ms=(400, 400)),
    "election_timeout_ms": (150, 155),
}


def answering(method: str, answer: object) -> Rules:
    return type("Odd", (Rules,), {method: lambda *_: answer})()


def lose_a_commit(sim: Simulation[Any]) -> Any:
    """Needs a leader that commits alone. Returns a client."""
    store = sim.connect()
    sim.faults.partition([0], [1, 2])
    store.put("k", "lost")
    sim.faults.pause(0)
    sim.sleep(3)
    return store


class TestSafeRules:
    def test_the_defaults_change_no_row(self) -> None:
        runs = []
        for rules in None, Rules():
            with simulate(seed=3, rules=rules) as sim:
                sim.faults.pause("leader")
                puts_and_gets(sim)
            runs.append(sim.run)
        for name in "ops", "events", "logs", "rpcs":
            plain, with_rules = (getattr(run, name).drop(columns="run_uid") for run in runs)
            assert plain.equals(with_rules), name
        assert [run.meta["simulation"].get("rules") for run in runs] == [None, "Rules()"]

    def test_a_commit_quorum_of_two_serves_and_expires_keys_with_three_of_five_down(self) -> None:
        with simulate(5, rules=Quorums(election=4, commit=2)) as sim:
            for member in 2, 3, 4:
                sim.faults.kill(member, stay_down=True)
            store = sim.connect()
            store.put("brief", 1, ttl_s=3)
            sim.sleep(4)
            puts_and_gets(sim)
            assert ("brief" in store, sim.connect(consistency="lease").get("k")) == (False, 9)
            assert sim.faults.pick("leader") == 0
        assert len(analysis.elections(sim.run)) == 1

    def test_the_timeout_follows_the_role_and_the_failed_campaigns(self) -> None:
        class BackingOff(Rules):
            def election_timeout_ms(self, role: str, failed: int, configured: tuple[int, int]) -> tuple[int, int]:
                return configured if role == "follower" else (100 << failed, 100 << failed)

        with simulate(rules=BackingOff()) as sim:
            sim.faults.isolate(2)
            sim.sleep(3)
        events = sim.run.events.query("member == 2 and kind == 'role'")
        began = events.loc[analysis.detail(events, "role") == "pre_candidate", "t_event"]
        assert (began.diff()[1:5] / 1e6).round().tolist() == [100, 200, 400, 800]

    def test_members_can_change(self) -> None:
        class AllButOneElect(Rules):
            def election_quorum(self, voters: int) -> int:
                return voters - 1

            def commit_quorum(self, voters: int) -> int:
                return 2

        with simulate(4, rules=AllButOneElect()) as sim:
            sim.membership.move_leader(sim.membership.add())
            sim.membership.remove(0)
            puts_and_gets(sim)
        assert analysis.check_raft(sim.run)

    def test_an_undecided_verdict_raises_nothing(self) -> None:
        with simulate(rules=Rules()) as sim:
            sim.connect().queue("q").put(1)
        assert analysis.check_run(sim.run).judgement is analysis.Judgement.UNKNOWN

    def test_the_error_of_the_block_stays(self) -> None:
        with pytest.raises(KeyError), simulate(rules=Rules()):
            raise KeyError


class TestInvalidRules:
    @pytest.mark.parametrize("method", ["election_quorum", "commit_quorum"])
    @pytest.mark.parametrize("answer", [0, 4, 2.0, None, True])
    def test_a_quorum_is_from_one_to_the_voters(self, method: str, answer: object) -> None:
        with pytest.raises(ConfigError, match=rf"Odd\.{method}\(3\) has returned {answer}: .* from 1 to 3"):
            simulate(rules=answering(method, answer))

    def test_a_quorum_is_checked_for_each_new_number_of_voters(self) -> None:
        with pytest.raises(ConfigError, match=r"commit_quorum\(2\)"), simulate(rules=Quorums(commit=3)) as sim:
            sim.membership.remove(2)

    @pytest.mark.parametrize("answer", [100, (0, 5), (9, 5), (1.5, 3), (1, 2, 3), None])
    def test_a_timeout_is_a_range(self, answer: object) -> None:
        with pytest.raises(ConfigError, match="the least and the most whole milliseconds"):
            simulate(rules=answering("election_timeout_ms", answer))

    @pytest.mark.parametrize("method", ["is_up_to_date", "may_commit"])
    def test_a_decision_is_true_or_false(self, method: str) -> None:
        with pytest.raises(ConfigError, match="has returned None: return True or False"):
            simulate(rules=answering(method, None))

    def test_a_class_is_no_instance(self) -> None:
        with pytest.raises(ConfigError, match=r"write rules=AnyLog\(\)"):
            simulate(rules=AnyLog)

    @pytest.mark.parametrize("start", [kv.start, raft_actors.start])
    def test_a_store_on_ray_takes_none(self, start: Any) -> None:
        with pytest.raises(TypeError, match="rules"):
            start("jobs", rules=Rules())


class FailsLater(Rules):
    def may_commit(self, entry: EntryId, current_term: int) -> bool:
        assert current_term == 1, "my own"
        return True


class TestAnExceptionOfARule:
    @pytest.mark.parametrize("swallowed", [(), (Exception,)])
    def test_it_reaches_the_user_with_its_traceback(self, swallowed: tuple[type[Exception], ...]) -> None:
        sim = simulate(rules=FailsLater())
        sim.faults.kill("leader")
        with pytest.raises(AssertionError, match="my own") as caught, sim, contextlib.suppress(*swallowed):
            puts_and_gets(sim)
        assert traceback.extract_tb(caught.tb)[-1].name == "may_commit"
        assert analysis.elections(sim.run)["leader"].count() == 2

    def test_explore_shows_its_line(self) -> None:
        with pytest.raises(Counterexample, match=r"AssertionError: my own(.|\n)*in may_commit"):
            explore(puts_and_gets, rules=FailsLater(), runs=20)


class TestViolations:
    def test_the_end_of_the_block_raises_and_the_run_stays_readable(self) -> None:
        with (
            pytest.raises(SafetyViolation, match=r"with the rules Quorums\(election=None, commit=1\)") as caught,
            simulate(rules=Quorums(commit=1)) as sim,
        ):
            lose_a_commit(sim)
        first = caught.value.verdict.violations[0]
        assert (first.property, first.at_ns / 1e9) == ("leader completeness", caught.value.at_s)
        assert caught.value.run is sim.run
        assert pickle.loads(pickle.dumps(caught.value)).at_s == caught.value.at_s
        sim.close()  # a second call does nothing

    def test_a_violation_replaces_the_failed_assertion_of_the_block(self) -> None:
        with pytest.raises(SafetyViolation) as caught, simulate(rules=Quorums(commit=1)) as sim:
            assert lose_a_commit(sim).get("k") == "lost"
        assert isinstance(caught.value.__context__, AssertionError)

    def test_it_never_replaces_ctrl_c(self) -> None:
        lose_a_commit(sim := simulate(rules=Quorums(commit=1)))
        with pytest.raises(KeyboardInterrupt), sim:
            raise KeyboardInterrupt

    def test_the_leader_of_the_later_term_is_picked(self) -> None:
        with contextlib.suppress(SafetyViolation), simulate(rules=Quorums(commit=1)) as sim:
            sim.faults.isolate(0)
            sim.sleep(3)
            leader = sim.faults.pick("leader")
        assert leader in (1, 2)

    def test_a_stale_read_is_found_by_the_clients_history(self) -> None:
        sim = simulate(rules=Quorums(commit=1))
        ann, bob = sim.connect("ann"), sim.connect("bob")
        ann.put("k", "old")
        sim.sleep(0.5)
        sim.faults.partition([0, "ann"], [1, 2, "bob"])
        bob.put("k", "new")
        assert ann.get("k") == "old"
        with pytest.raises(SafetyViolation, match="not linearizable") as caught:
            sim.close()
        assert analysis.check_raft(sim.run)
        assert caught.value.at_s == pytest.approx(sim.now_s, abs=0.01)

    def test_a_violation_in_the_first_election_comes_with_its_run(self) -> None:
        with pytest.raises(SafetyViolation) as caught, simulate(**FAILS_AT_THE_START):
            pass
        assert analysis.check_raft(caught.value.run).violations[0].property == "election safety"


class TestAMembersAssertion:
    @staticmethod
    def put_with_a_broken_core(sim: Simulation[Any], monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(replication, "commit", lambda state, *_: setattr(state, "commit_index", 99))
        sim.connect().put("k", 1)

    @pytest.mark.parametrize("swallowed", [(), (SafetyViolation,)])
    def test_with_rules_it_is_a_violation(self, swallowed: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        with (
            pytest.raises(SafetyViolation, match=r"safe rules exclude.*committed 99") as caught,
            simulate(rules=Rules()) as sim,
            contextlib.suppress(*swallowed),
        ):
            self.put_with_a_broken_core(sim, monkeypatch)
        assert isinstance(caught.value.__cause__, AssertionError)
        assert len(caught.value.run.logs) > 0

    def test_it_may_fail_while_the_simulation_closes(self, monkeypatch: pytest.MonkeyPatch) -> None:
        async def writes_when_cancelled(store: Any) -> None:
            try:
                await asyncio.sleep(60)
            finally:
                await store.put("k", 1)

        sim = simulate(rules=Rules())
        sim.spawn(writes_when_cancelled(sim.connect().aio))
        sim.sleep(1)
        monkeypatch.setattr(replication, "commit", lambda state, *_: setattr(state, "commit_index", 99))
        with pytest.raises(SafetyViolation, match="committed 99") as caught:
            sim.close()
        assert caught.value.run is sim.run

    def test_without_rules_it_is_a_bug(self, monkeypatch: pytest.MonkeyPatch) -> None:
        with pytest.raises(AssertionError, match="committed 99"), simulate() as sim:
            self.put_with_a_broken_core(sim, monkeypatch)


class TestExplore:
    @pytest.mark.slow(except_cases=1)
    @pytest.mark.long
    @pytest.mark.parametrize("name", UNSAFE)
    def test_it_finds_an_unsafe_rule_and_offers_code_that_repeats_it(self, name: str) -> None:
        with pytest.raises(Counterexample) as caught:
            explore(puts_and_gets, runs=60, **UNSAFE[name])
        error = caught.value
        assert isinstance(violation := error.__cause__, SafetyViolation)
        assert len(error.faults) <= 2
        with pytest.raises(SafetyViolation) as repeated:
            exec(error.code, globals())
        assert str(repeated.value) == str(violation)

    def test_it_offers_a_replay_that_opens_at_the_violation(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(shrinking, "RUNS_MAX", 0)
        with pytest.raises(Counterexample) as caught:
            explore(puts_and_gets, rules=Quorums(commit=1))
        monkeypatch.chdir(tmp_path)
        replay = eval(caught.value.message.partition("and call ")[2].splitlines()[0], {"error": caught.value})
        assert replay.at_s == pytest.approx(analysis.check_raft(caught.value.run).violations[0].at_ns / 1e9, abs=1e-6)
        assert "which member 0 committed" in (tmp_path / "violation.html").read_text()
        first_call_s = caught.value.story.query("kind == 'call' and what.str.startswith('put')")["began_s"].min()
        story_start_s = caught.value.run.ops.query("op == 'put'")["t_invoke"].min() / 1e9 - first_call_s
        assert f"The violation is at {replay.at_s - story_start_s:.3f} s" in caught.value.message

    @pytest.mark.slow(except_cases=1)
    @pytest.mark.long
    @pytest.mark.parametrize("name", SAFE)
    def test_it_passes_a_safe_rule(self, name: str) -> None:
        tried = explore(puts_and_gets, runs=8, **SAFE[name])
        assert min(tried["faults"]["partition"], tried["elections"]) > 0

    def test_a_scenario_need_not_wait_for_an_election(self) -> None:
        def never_waits(sim: Simulation[Any]) -> None:
            sim.connect().submit_put("k", 1)
            sim.sleep(0.05)

        assert explore(never_waits, runs=3, rules=Rules())["elections"] > 0

    def test_a_scenario_without_a_write_is_rejected(self) -> None:
        with pytest.raises(ConfigError, match="writes nothing"):
            explore(lambda sim: sim.connect().get("k"), rules=AnyLog())

    def test_a_violation_before_the_scenario_names_its_seed(self) -> None:
        with pytest.raises(SafetyViolation, match=r"simulate\(seed=100000, "):
            explore(puts_and_gets, seed=1, **FAILS_AT_THE_START)

    def test_it_hits_only_the_members(self) -> None:
        def work() -> None:
            with contextlib.suppress(OperationError):
                kv.connect("jobs").put("k", 1)

        def scenario(sim: Simulation[Any]) -> None:
            sim.gather(sim.task(work))
            assert not any("task" in str(row["target"]) for row in sim.faults.faults())

        tried = explore(scenario, runs=4, rules=Rules())
        assert (tried["crash_points"] > 0, tried["crash_points_tried"]) == (True, 0)
