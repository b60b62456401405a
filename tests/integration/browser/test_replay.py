"""The replay in Chromium: it shows what the frames say, and each of its controls works.

The expected values come straight from the frames, and not from the code that derives the page's tables. Times are
microseconds.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pandas as pd
import pytest

from raft_actors import RaftConfig, analysis, simulate
from tests.support.analysis.replays import MARKUP, eventful_run, with_second_leader

if TYPE_CHECKING:
    from playwright.sync_api import Page

pytestmark = pytest.mark.browser

type Show = Callable[..., Page]

READ_AT_TIMES = """times => times.map(time => {
    const all = (selector, within = document) => [...within.querySelectorAll(selector)];
    const slider = document.getElementById("slider");
    slider.value = time;
    slider.dispatchEvent(new Event("input"));
    const entry = shape => [Number(shape.dataset.index), shape.classList[1], shape.textContent];
    return {
        members: all(".member").map(shape => all("text", shape).map(text => text.textContent)),
        logs: all(".log").map(log => all(".entry", log).map(entry)),
        commits: all(".log .commit").map(text => Number(text.textContent)),
        messages: all(".message").map(shape => shape.ariaLabel).sort(),
        cuts: all(".link:not(.open)").map(link => `${link.dataset.between} ${link.classList[1]}`),
    };
})"""

FAKE_FRAMES = """() => {
    let [waiting, now] = [null, 0];
    window.requestAnimationFrame = callback => { waiting = callback; return 1; };
    window.cancelAnimationFrame = () => { waiting = null; };
    window.passFrames = count => {
        for (let i = 0; i < count && waiting; i++) {
            const callback = waiting;
            waiting = null;
            callback(now += 20);
        }
    };
}"""
"""Lets a test decide when the page gets its animation frames, which are 20 ms apart."""


def now(page: Page) -> int:
    return round(1e6 * float(page.inner_text("#clock").removesuffix(" s")))


def go_to(page: Page, time: int) -> None:
    page.fill("#slider", str(time))


def fields(page: Page) -> dict[str, str]:
    return dict(zip(page.locator("dt").all_inner_texts(), page.locator("dd").all_inner_texts(), strict=True))


def rows(frame: pd.DataFrame) -> list[dict[str, Any]]:
    return frame.astype(object).where(frame.notna(), None).to_dict("records")


def calls(run: analysis.Run, query: str) -> list[dict[str, Any]]:
    """The members' calls that match, with `t_sent`, `t_arrived`, `t_replied` and `t_answered` in microseconds."""
    rpcs = run.rpcs[[not isinstance(src, str) for src in run.rpcs["src"]]].query(query)
    rpcs = rpcs.assign(t_answered=rpcs["t_sent"] + (1e6 * rpcs["latency_ms"]).round().astype("Int64"))
    return rows(rpcs.assign(**{name: rpcs[name] // 1000 for name in rpcs if name.startswith("t_")}))


class Frames:
    """Says what a page must show at a time."""

    def __init__(self, run: analysis.Run) -> None:
        self.members = range(run.meta["cluster_size"])
        self.logs, self.faults = rows(run.logs), rows(run.faults)
        self.calls = calls(run, "t_sent >= 0")
        kills = [(each["t_start"], each["target"], {"role": "down"}) for each in self.faults if each["kind"] == "kill"]
        events = [(each["t_event"], each["member"], json.loads(each["details"])) for each in rows(run.events)]
        self.changes = sorted(events + kills, key=lambda change: change[0])

    def member(self, member: int, time: int) -> list[str]:
        role, term = "not started", ""
        for at_ns, who, details in self.changes:
            if who == member and at_ns // 1000 <= time:
                role = "follower" if details.get("state") == "running" else details.get("role", role)
                term = f"term {details['term']}" if "role" in details and "term" in details else term
        return [f"member {member}", role.replace("_", "-"), term]

    def log(self, member: int, time: int) -> tuple[dict[int, list[Any]], int]:
        """Returns each entry by its index, and the commit index."""
        terms, synced, committed, first = {}, 0, 0, 1
        for row in (row for row in self.logs if row["member"] == member and row["t_change"] // 1000 <= time):
            match row["kind"]:
                case "listed":
                    terms, synced, committed, first = {}, row["synced_index"], row["commit_index"], row["first_index"]
                case "appended" | "held":
                    terms |= dict.fromkeys(range(row["first_index"], row["last_index"] + 1), row["term"])
                case "truncated":
                    terms = {index: term for index, term in terms.items() if index < row["first_index"]}
                    synced = min(synced, len(terms) + first - 1)
                case "synced":
                    synced = row["last_index"]
                case "committed":
                    committed = row["last_index"]
                case "compacted":
                    first = row["last_index"] + 1
        entries = {}
        for index, term in terms.items():
            state = "committed" if index <= committed else "synced" if index <= synced else "in-memory"
            entries[index] = [index, state, str(term)]
        return entries | {index: [index, "in-snapshot", ""] for index in range(1, first)}, committed

    def messages(self, time: int) -> Iterator[tuple[str, bool]]:
        """Yields the messages that may be under way, and whether they must be: a lost one has no recorded end."""
        for call in self.calls:
            kind = "heartbeat" if call["entries"] == 0 else call["message"] or call["method"]
            src, dst, answered = call["src"], call["dst"], call["t_answered"] if call["outcome"] == "ok" else None
            for label, sent, arrived in (
                (f"{kind} from {src} to {dst}", call["t_sent"], call["t_arrived"]),
                (f"Reply to {kind} from {dst} to {src}", call["t_replied"], answered),
            ):
                if sent is not None and sent <= time < (math.inf if arrived is None else arrived):
                    yield label, arrived is not None or time - sent < 500

    def cuts(self, time: int) -> Iterator[str]:
        for fault in self.faults:
            if fault["t_start"] // 1000 <= time < (fault["t_end"] or math.inf) // 1000:
                if fault["kind"] == "partition":
                    yield from (f"{one} {other} total" for one in (0, 1) for other in (2, 3, 4))
                elif fault["kind"] == "cut":
                    yield f"{' '.join(sorted(fault['target'].split('->')))} partial"


def assert_shows_the_frames(page: Page, run: analysis.Run, start: int, end: int, *, is_whole_log: bool) -> list[Any]:
    """Compares the page with the frames at each change of a role, a log or a fault, and just before it."""
    frames = Frames(run)
    changes = pd.concat([run.events["t_event"], run.logs["t_change"], run.faults["t_start"]]) // 1000
    times = sorted({time for change in changes.tolist() for time in (change - 1, change) if start <= time <= end})
    seen = page.evaluate(READ_AT_TIMES, times)
    for time, shown in zip(times, seen, strict=True):
        assert shown["members"] == [frames.member(member, time) for member in frames.members], time
        for member in frames.members:
            entries, committed = frames.log(member, time)
            drawn = {entry[0]: entry for entry in shown["logs"][member]}
            assert drawn == (entries if is_whole_log else {index: entries[index] for index in drawn}), (time, member)
            assert (max(drawn, default=0), shown["commits"][member]) == (max(entries, default=0), committed)
        possible = list(frames.messages(time))
        for label in {*shown["messages"], *(label for label, _ in possible)}:
            musts = [must for each, must in possible if each == label]
            assert sum(musts) <= shown["messages"].count(label) <= len(musts), (time, label)
        assert shown["cuts"] == list(frames.cuts(time)), time
    return seen


class TestWhatItShows:
    def test_each_moment_equals_the_frames(self, show: Show) -> None:
        run = eventful_run()
        assert "truncated" in {*run.logs["kind"]}
        seen = assert_shows_the_frames(show(run.replay().html), run, 0, run.meta["t_end"] // 1000, is_whole_log=True)
        roles = {role for shown in seen for _, role, _ in shown["members"]}
        assert roles == {"follower", "pre-candidate", "candidate", "leader", "down"}
        assert {len(shown["cuts"]) for shown in seen} == {0, 1, 6}

    def test_a_narrow_window_of_time_and_screen_has_the_end_of_each_log(self, show: Show) -> None:
        with simulate(config=RaftConfig(snapshot_log_bytes=4096)) as sim:
            store = sim.connect()
            for _ in range(8):
                store.put("a", bytes(5000))
                sim.sleep(0.2)
            sim.faults.kill(2, stay_down=True)
            for number in range(20):
                store.put("a", number)
        start, end = round(1e6 * sim.now_s) - 50_000, round(1e6 * sim.now_s) - 10_000
        page = show(sim.run.replay(start_s=start / 1e6, end_s=end / 1e6).html, width=360)
        assert f"This page has only {start / 1e6:.3f} s to {end / 1e6:.3f} s" in page.inner_text("#notices")
        seen = assert_shows_the_frames(page, sim.run, start, end, is_whole_log=False)
        assert "in-snapshot" in {state for shown in seen for log in shown["logs"] for _, state, _ in log}
        assert page.evaluate("document.documentElement.scrollWidth") == 360

    def test_a_request_moves_to_its_receiver_and_the_reply_moves_back(self, show: Show) -> None:
        page = show(eventful_run().replay().html)
        call = calls(eventful_run(), "message == 'RequestVote'")[0]

        def distance(label: str, time: int) -> float:
            """From the called member to the message."""
            go_to(page, time)
            boxes = [
                page.locator(each).bounding_box() for each in (f"#member-{call['dst']}", f"[aria-label='{label}']")
            ]
            return math.dist(*((box["x"] + box["width"] / 2, box["y"] + box["height"] / 2) for box in boxes))

        request, reply = "RequestVote from {src} to {dst}", "Reply to RequestVote from {dst} to {src}"
        there = [distance(request.format(**call), time) for time in (call["t_sent"], call["t_arrived"] - 1)]
        back = [distance(reply.format(**call), time) for time in (call["t_replied"], call["t_answered"] - 1)]
        assert there[0] > there[1] + 50
        assert back[1] > back[0] + 50

    def test_a_dropped_message_dies_on_its_way(self, show: Show) -> None:
        page = show(eventful_run().replay().html)
        call = calls(eventful_run(), "outcome == 'dropped' and t_arrived.isna()")[0]
        message = page.locator(f".message[aria-label$='from {call['src']} to {call['dst']}']")
        stages = []
        for elapsed in (1000, 7500, 15_000):  # a message takes 8 to 14 ms
            go_to(page, call["t_sent"] + elapsed)
            stages.append((message.count(), message.locator(".cross").is_visible()))
        assert stages == [(1, False), (1, True), (0, False)]

    def test_a_refused_vote_differs_from_a_granted_one(self, show: Show) -> None:
        page, looks = show(eventful_run().replay().html), {}
        for accepted in (True, False):
            call = calls(eventful_run(), f"message == 'PreVote' and outcome == 'ok' and accepted == {accepted}")[0]
            go_to(page, call["t_replied"])
            text = page.locator("[aria-label='Reply to PreVote from {dst} to {src}'] text".format(**call))
            looks[text.text_content()] = text.evaluate("text => getComputedStyle(text).fill")
        assert (list(looks), len({*looks.values()})) == (["✓ yes", "✕ no"], 2)

    def test_an_entry_has_the_colour_of_its_term(self, show: Show) -> None:
        page = show(eventful_run().replay(at_s=99).html)
        read = "all => all.map(entry => [entry.textContent, getComputedStyle(entry.firstChild).fill])"
        terms, colours = zip(*{tuple(each) for each in page.locator(".entry").evaluate_all(read)}, strict=True)
        assert len(terms) == len({*terms}) == len({*colours}) == 3

    def test_estimated_times_are_drawn_and_named_as_such(self, show: Show) -> None:
        run, call = eventful_run(), calls(eventful_run(), "message == 'RequestVote'")[0]
        for is_simulated in (True, False):
            page = show(replace(run, meta=run.meta | {"simulated": is_simulated}).replay().html)
            go_to(page, call["t_sent"] + 5000)
            page.get_by_label("RequestVote from {src} to {dst}".format(**call)).click()
            is_solid = page.locator(".trail").first.evaluate("line => getComputedStyle(line).strokeDasharray") == "none"
            assert is_solid == is_simulated != fields(page)["arrives"].endswith("(estimated)")

    def test_a_users_text_stays_text(self, show: Show) -> None:
        run = eventful_run()
        page = show(replace(run, meta=run.meta | {"name": MARKUP}).replay(at_s=run.faults["t_start"][0] / 1e9).html)
        assert page.title() == page.inner_text("h1") == f"Replay of {MARKUP}"
        assert MARKUP in page.inner_text("#faults")
        assert MARKUP in page.inner_text("#events")
        assert MARKUP in page.locator(".mark.faults").first.get_attribute("title")
        assert page.locator("img").count() == 0


class TestControls:
    @pytest.fixture
    def page(self, show: Show) -> Page:
        page = show(eventful_run().replay().html)
        page.evaluate(FAKE_FRAMES)
        return page

    @staticmethod
    def played(page: Page, frames: int) -> int:
        """Returns how far the page's clock advances in this many frames."""
        before = now(page)
        page.evaluate("count => passFrames(count)", frames)
        return now(page) - before

    def test_it_plays_with_the_browsers_own_frames_until_the_end(self, show: Show) -> None:
        page = show(eventful_run().replay(end_s=0.1).html)
        page.select_option("#speed", "1")
        page.click("#play")
        page.locator("#clock", has_text="0.100000 s").wait_for()
        assert page.inner_text("#play") == "Play"

    @pytest.mark.parametrize("by_key", [False, True])
    def test_play_and_pause(self, page: Page, by_key: bool) -> None:
        def toggle() -> str:
            page.keyboard.press("Space") if by_key else page.dispatch_event("#play", "click")
            return page.inner_text("#play")

        assert self.played(page, 5) == 0
        assert (toggle(), self.played(page, 5) > 0) == ("Pause", True)
        assert (toggle(), self.played(page, 5)) == ("Play", 0)
        page.keyboard.press("End")
        assert (toggle(), now(page)) == ("Pause", 0)

    def test_the_speed_and_the_skipping_of_waits(self, page: Page) -> None:
        assert page.input_value("#speed") == "100"  # so a message of 11 ms takes about a second
        page.keyboard.press("s")
        page.keyboard.press("Space")
        self.played(page, 1)
        assert self.played(page, 5) == 1000
        page.keyboard.press("-")
        assert self.played(page, 15) == pytest.approx(1000, abs=1)
        page.keyboard.press("+")
        assert self.played(page, 5) == pytest.approx(1000, abs=1)
        page.select_option("#speed", "10")
        assert self.played(page, 1) == pytest.approx(2000, abs=1)
        page.select_option("#speed", "100")
        page.keyboard.press("s")
        go_to(page, 500_000)  # the members wait for their election timeouts
        page.keyboard.press("Space")
        assert self.played(page, 6) > 4000

    def test_the_steps_visit_each_change_of_a_role_or_a_log_and_lead_back(self, show: Show) -> None:
        page, run = show(eventful_run().replay(end_s=0.4).html), eventful_run()
        walk = """([id, count]) => Array.from({length: count}, () => {
            document.getElementById(id).click();
            return Number(document.getElementById("slider").value);
        })"""
        forward = sorted({*page.evaluate(walk, ["next", 100])})
        logs = run.logs.query("kind in ('appended', 'committed')")["t_change"]
        changes = pd.concat([run.events.query("kind == 'role'")["t_event"], logs, run.faults["t_start"]]) // 1000
        assert {*changes[changes < 400_000]} < {*forward}
        assert page.evaluate(walk, ["previous", len(forward)]) == [*reversed(forward[:-1]), 0]
        for key, time in (("ArrowRight", forward[0]), ("ArrowRight", forward[1]), ("ArrowLeft", forward[0])):
            page.keyboard.press(key)
            assert now(page) == time
        assert page.inner_text("#events .latest span") == "Member 0 asks for pre-votes (election timeout)."
        page.locator("#events .future").first.click()
        assert now(page) == forward[1]

    def test_a_drag_on_the_timeline_moves_the_slider(self, show: Show) -> None:
        page, end = show(eventful_run().replay().html), eventful_run().meta["t_end"] // 1000
        lane = page.locator("div.roles").last.bounding_box()
        page.mouse.move(lane["x"] + lane["width"] / 4, lane["y"] + 2)
        page.mouse.down()
        assert now(page) / end == pytest.approx(0.25, abs=0.002)
        page.mouse.move(lane["x"] + lane["width"] * 0.9, lane["y"] + 2)
        page.mouse.up()
        assert now(page) / end == pytest.approx(0.9, abs=0.002)
        page.keyboard.press("Home")
        assert now(page) == 0

    def test_a_click_or_a_key_jumps_to_each_fault_election_and_violation(self, show: Show) -> None:
        page = show(with_second_leader(run := eventful_run(), at_s=2).replay().html)
        assert (now(page), page.locator(".member.accused .name").all_text_contents()) == (2e6, ["member 0", "member 1"])
        assert page.inner_text("#violation").startswith("Election safety is violated at 2.000 s")
        marks = {"faults": run.faults["t_start"], "elections": analysis.elections(run)["t_start"], "violations": [2e9]}
        for lane, times_ns in marks.items():
            for mark, time_ns in zip(page.locator(f".mark.{lane}").all(), times_ns, strict=True):
                mark.click()
                assert now(page) == time_ns // 1000
        page.keyboard.press("Home")
        assert page.locator(".accused").count() == 0
        times = sorted(time_ns // 1000 for times_ns in marks.values() for time_ns in times_ns)
        for key, time in (*(("Shift+ArrowRight", time) for time in times), ("Shift+ArrowLeft", times[-2])):
            page.keyboard.press(key)
            assert now(page) == time
        page.click("#violation")
        assert now(page) == 2e6

    def test_heartbeats_can_be_hidden(self, show: Show) -> None:
        page = show(eventful_run().replay().html)
        call = calls(eventful_run(), "entries == 0 and outcome == 'ok'")[-1]
        go_to(page, call["t_replied"])
        assert page.locator(".message.beat").count() > 0
        page.get_by_text("Heartbeats").click()
        assert page.locator(".message.beat").count() == 0
        page.locator("#heartbeats:not(:focus)").wait_for()  # or the space bar would tick the box, and not play
        page.keyboard.press("h")
        assert page.locator(".message.beat").count() > 0

    def test_a_click_on_a_message_or_a_member_shows_its_fields(self, show: Show) -> None:
        page = show(eventful_run().replay().html)
        call = calls(eventful_run(), "entries > 0 and term == 2 and accepted")[0]
        time = call["t_sent"] + 4000
        go_to(page, time)
        page.get_by_label("AppendEntries from {src} to {dst}".format(**call), exact=True).click()
        assert fields(page) == {
            "term": "2",
            "prev_log_index": str(call["log_index"]),
            "prev_log_term": str(call["log_term"]),
            "entries": str(call["entries"]),
            "leader_commit": str(call["leader_commit"]),
            "sent": f"{call['t_sent'] / 1e6:.6f} s",
            "arrives": f"{call['t_arrived'] / 1e6:.6f} s",
            "outcome": "delivered",
        }
        page.click("#close")
        assert page.is_hidden("#details")
        page.click(f"#member-{call['src']}")
        entries, committed = Frames(eventful_run()).log(call["src"], time)
        expected = {"state": "leader", "term": "2", "last log index": str(max(entries)), "commit index": str(committed)}
        assert expected.items() <= fields(page).items()
        page.keyboard.press("Escape")
        assert page.is_hidden("#details")
        page.press("#member-1", "Enter")
        assert page.inner_text("#details-title") == "Member 1"


def test_it_works_inline_in_a_notebook(show: Show) -> None:
    page = show(2 * eventful_run().replay()._repr_html_())
    first, second = (page.locator("iframe").nth(number).content_frame for number in range(2))
    first.locator("#next").click()
    assert [each.locator("#clock").inner_text() for each in (first, second)] == ["0.060000 s", "0.000000 s"]


def test_a_minute_of_five_members_is_small_and_opens_quickly(show: Show, tab: Page) -> None:
    """It counts the CPU time of the page's thread, which does not depend on the machine's load."""
    with simulate(members=5, time_limit_s=None) as sim:
        store = sim.connect()
        for number in range(300):
            store.submit_put("a", number)
            sim.sleep(0.2)
    replay = sim.run.replay()
    assert (replay.start_s, replay.end_s > 60, len(replay.html.encode()) < 3e6) == (0, True, True)

    tools = tab.context.new_cdp_session(tab)
    tools.send("Performance.enable", {"timeDomain": "threadTicks"})
    page = show(replay.html)
    assert page.locator(".member").count() == 5
    measures = {each["name"]: each["value"] for each in tools.send("Performance.getMetrics")["metrics"]}
    tools.detach()
    assert 0 < measures["TaskDuration"] < 2
