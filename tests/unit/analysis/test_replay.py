"""The replay's window, its tables and its command. tests/integration/browser tests the page itself."""

from __future__ import annotations

import html
import json
import re
from dataclasses import replace
from itertools import permutations
from pathlib import Path
from zipfile import ZipFile

import pytest
from click.testing import CliRunner

from raft_actors import ConfigError, analysis, kv, simulate
from raft_actors.analysis.__main__ import main
from raft_actors.analysis.player import window
from raft_actors.analysis.player.faults import cut_links
from raft_actors.faults.model.rules import Cut, Drop, Isolate, Message, Part, Partition, Rule, Topology
from tests.support.analysis.replays import MARKUP, data_of, eventful_run, with_second_leader
from tests.support.repository.sources import ROOT

pytestmark = pytest.mark.long

RUN_ON_RAY = ROOT / "docs/examples/recorded_run"


@pytest.mark.parametrize(
    "rule",
    [
        Cut(src=0, dst=1),
        Cut(dst=0, held=True),
        Cut(src=2, method="request_vote"),
        Cut(src=2, dst=3, part=Part.REPLY),
        Cut(src="s1"),
        Isolate(node=0),
        Isolate(node="ann"),
        Partition(sides=((0, "ann"), (1, 2))),
        Partition(sides=((0,), (1,), (2, 3))),
        Topology(name="star", links=((0, 1), (2, 0))),
    ],
    ids=str,
)
def test_the_cut_links_are_those_on_which_the_rule_stops_messages(rule: Rule) -> None:
    expected = []
    for src, dst in permutations(range(4), 2):
        kinds = [(method, part) for method in ("request_vote", "append_entries") for part in Part]
        if any(stopped := [rule.matches(Message(src, dst, *kind)) for kind in kinds]):
            expected.append((src, dst, all(stopped)))
    assert cut_links(json.loads(json.dumps(rule.row())), range(4)) == expected


def test_a_lossy_link_is_not_cut() -> None:
    assert cut_links(Drop(probability=0.5).row(), range(3)) == []


class TestTheWindow:
    def test_a_short_run_is_whole_and_opens_at_its_start(self) -> None:
        replay = (run := eventful_run()).replay()
        assert (replay.path, replay.start_s, replay.at_s, replay.end_s) == (None, 0, 0, run.meta["t_end"] / 1e9)
        assert data_of(replay)["notices"] == []

    def test_it_opens_at_the_first_violation_or_says_where_that_is(self) -> None:
        run = with_second_leader(eventful_run(), at_s=2)
        assert (run.replay().at_s, run.replay(at_s=1).at_s) == (2, 1)
        assert "1 violation outside this window, the first at 2.000 s" in data_of(run.replay(end_s=1))["notices"][1]

    @pytest.mark.slow(except_cases=2)
    @pytest.mark.parametrize("arguments", [{}, {"at_s": 0}, {"at_s": 3}, {"at_s": 99}, {"start_s": 1}], ids=str)
    def test_too_many_rows_are_cut_around_the_opening(self, arguments: dict, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(window, "ROWS_MAX", 100)
        replay = (run := eventful_run()).replay(**arguments)
        rpcs = run.rpcs[[not isinstance(src, str) for src in run.rpcs["src"]]]
        times = (rpcs["t_sent"], run.logs["t_change"], run.events["t_event"], run.faults["t_start"])
        assert 90 <= sum((each / 1e9).between(replay.start_s, replay.end_s).sum() for each in times) <= 110
        (wanted_s,) = arguments.values() or [run.faults["t_start"].min() / 1e9]
        assert replay.start_s <= replay.at_s == min(wanted_s, run.meta["t_end"] / 1e9) <= replay.end_s
        (notice,) = data_of(replay)["notices"]
        assert f"only {replay.start_s:.3f} s to {replay.end_s:.3f} s of the run, because" in notice

    @pytest.mark.parametrize(
        "arguments",
        [{"start_s": 2, "end_s": 1}, {"start_s": 99}, {"end_s": 0}, {"end_s": 1, "at_s": 2}, {"at_s": -1}],
        ids=str,
    )
    def test_a_wrong_window_writes_nothing(self, arguments: dict, tmp_path: Path) -> None:
        with pytest.raises(ConfigError):
            eventful_run().replay(tmp_path / "replay.html", **arguments)
        assert list(tmp_path.iterdir()) == []


def test_a_notebook_gets_the_whole_page_in_a_frame_of_its_own() -> None:
    replay = eventful_run().replay()
    (page,) = re.findall(r'sandbox="allow-scripts" .*srcdoc="([^"]*)"></iframe>', replay._repr_html_())
    assert html.unescape(page) == replay.html
    assert len(repr(replay)) < 200


def test_a_runs_text_cannot_end_the_data() -> None:
    run = eventful_run()
    replay = replace(run, meta=run.meta | {"name": f"{MARKUP}\udc80"}).replay()
    assert data_of(replay)["title"] == f"{MARKUP}\udc80"
    assert b"<img" not in replay.html.encode()


def test_the_story_tells_pauses_and_changes_of_members() -> None:
    with simulate() as sim:
        sim.faults.pause(1, for_s=0.2)
        sim.sleep(0.3)
        sim.gather(sim.task(lambda: kv.membership().add()))
    data = data_of(sim.run.replay())
    told = {text for *_, text in data["events"]["rows"]}
    assert {"Member 1 is paused.", "Member 1 runs again.", "Injected: add member 3."} <= told
    states = [state for _, state in data["members"][3]["states"]["rows"]]
    assert states == ["not a member", "learner", "follower"]


def test_the_story_tells_a_cause_before_its_effect() -> None:
    told = [text for *_, text in data_of(eventful_run().replay())["events"]["rows"]]
    elected = next(number for number, text in enumerate(told) if text.endswith("is elected leader of term 2."))
    assert re.fullmatch(r"Member \d appends entry \d of term 2\.", told[elected + 1])
    assert "Member 0 drops entries 3 to 4." in told


def test_an_old_run_on_ray_has_only_estimated_messages_and_says_what_it_lacks(tmp_path: Path) -> None:
    data = data_of(analysis.load_run(RUN_ON_RAY).replay())
    column = data["messages"]["columns"].index("estimated")
    assert {row[column] for row in data["messages"]["rows"]} == {1}
    assert data["notices"][0].startswith("On Ray, the times at which requests arrive")
    with ZipFile(ROOT / "tests/support/analysis/run-closed-by-2.3.0.zip") as archive:
        archive.extractall(tmp_path)
    assert "The run has no record of the members' logs." in data_of(analysis.load_run(tmp_path).replay())["notices"]


class TestTheCommand:
    def test_it_writes_the_window(self, tmp_path: Path) -> None:
        path = tmp_path / "page.html"
        arguments = ["--start", "1", "--end", "2", "--at", "1.5", "--output", str(path)]
        assert CliRunner().invoke(main, ["replay", str(RUN_ON_RAY), *arguments]).stdout == f"{path}\n"
        assert path.read_text() == analysis.load_run(RUN_ON_RAY).replay(start_s=1, end_s=2, at_s=1.5).html

    @pytest.mark.parametrize(("option", "error"), [("--start=9999", "no part of the run"), ("--at=nan", "--at")])
    def test_a_wrong_time_is_a_usage_error(self, option: str, error: str) -> None:
        result = CliRunner().invoke(main, ["replay", str(RUN_ON_RAY), option])
        assert (result.exit_code, error in result.stderr) == (2, True), result.stderr


@pytest.mark.slow
@pytest.mark.usefixtures("without_figures")
def test_a_report_links_only_a_replay_that_is_beside_it(tmp_path: Path) -> None:
    run = replace(eventful_run(), path=tmp_path)

    def links(report: Path) -> bool:
        analysis.write_report(run, analysis.check_run(run), report)
        return '<a href="replay.html">' in report.read_text()

    assert not links(tmp_path / "report.html")
    run.replay(tmp_path / "replay.html")
    (tmp_path / "elsewhere").mkdir()
    assert (links(tmp_path / "report.html"), links(tmp_path / "elsewhere/report.html")) == (True, False)
