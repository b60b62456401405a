"""The sessions of the manual's chat, on a store in memory, where a test can skip a month. test_programs.py has Ray."""

from __future__ import annotations

import asyncio
import runpy
from collections.abc import AsyncIterator
from datetime import UTC, datetime, tzinfo
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("pydantic_ai")

from raft_actors import kv
from raft_actors.kv.testing import ManualClock
from tests.support.cluster.world import eventually
from tests.support.repository.blocks import DOCS

EXAMPLES = DOCS / "examples"
DAY_S = 86400


class ChatInMemory:
    """The program up to `ray.init()`. Its clock follows the store's, and its model waits only when a test says so."""

    def __init__(self, clock: ManualClock) -> None:
        self._clock, self.start = clock, datetime.fromisoformat("2027-01-10T12:00+01:00")
        self.may_finish = True
        self.histories: list[list[str]] = []
        """The user's texts that each run of the model was given."""
        module = runpy.run_path(str(EXAMPLES / "chat_agent.py"))
        self._fake_model = module["fake_model"]
        self._fake_model.__globals__.update(asyncio=SimpleNamespace(sleep=self._pause), fake_model=self._model)

        source = (EXAMPLES / "chat.py").read_text().partition("\nray.init()")[0]
        names: dict[str, Any] = {"__name__": "__main__", "chat_agent": SimpleNamespace(**module)}
        exec(source.replace("import chat_agent\n", "").replace("from ray import serve\n", ""), names)
        names.update(MODEL=None, datetime=SimpleNamespace(now=self._now))
        self.accounts = kv.entities(names["Account"], "accounts")
        self.sessions = kv.entities(names["Session"], "sessions", idle_s=0)  # so each call loads the saved state

    def _now(self, zone: tzinfo) -> datetime:
        return datetime.fromtimestamp(self.start.timestamp() + self._clock.now_s, UTC).astimezone(zone)

    async def _pause(self, _: float) -> None:
        while not self.may_finish:
            await asyncio.sleep(0.01)

    def _model(self, messages: list[Any], info: Any) -> AsyncIterator[Any]:
        self.histories.append([x.content for each in messages for x in each.parts if x.part_kind == "user-prompt"])
        return self._fake_model(messages, info)  # type: ignore[no-any-return]

    def say(self, user: str, request_id: str, text: str) -> list[dict[str, str]]:
        return [item.result() for item in self.sessions[user].say.remote(request_id, text)]

    def turns(self, user: str) -> list[str]:
        return list(self.sessions.to_frame("turns").turns[user])


@pytest.fixture
def chat(kv_store: kv.Client, kv_clock: ManualClock, monkeypatch: pytest.MonkeyPatch) -> ChatInMemory:
    monkeypatch.setenv("DO_NOT_TRACK", "1")
    return ChatInMemory(kv_clock)


@pytest.mark.parametrize(
    ("start", "hours"),
    [
        ("2027-01-10T02:00+01:00", [1, 24]),
        ("2027-03-26T12:00+01:00", [15, 23, 24]),  # the clocks go forward on the 28th
        ("2027-10-30T03:00+02:00", [25, 24]),  # and back on the 31st
        ("2027-10-31T02:30+02:00", [1.5]),  # in the hour that comes twice
        ("2027-10-31T02:30+01:00", [0.5]),
    ],
)
def test_a_session_is_trimmed_at_three_each_night(
    chat: ChatInMemory, kv_clock: ManualClock, start: str, hours: list[float]
) -> None:
    chat.start, ids = datetime.fromisoformat(start), [f"r{number}" for number in range(20 + len(hours))]
    for request_id in ids[:20]:
        chat.say("ann", request_id, "hi")
    for night, wait_h in enumerate(hours):
        chat.say("ann", ids[20 + night], "hi")
        kv_clock.advance(wait_h * 3600 - 1)
        assert chat.turns("ann") == ids[night : night + 21]
        kv_clock.advance(1)
        assert chat.turns("ann") == ids[night + 1 : night + 21]


def test_expiry_spares_a_session_in_use_a_waiting_refund_and_the_accounts(
    chat: ChatInMemory, kv_clock: ManualClock
) -> None:
    for user in ("paid", "rejected", "returns", "waits"):
        chat.say(user, "r1", "hi" if user == "returns" else "refund 20")
    chat.sessions["paid"].decide.remote(0, True).result()
    chat.sessions["rejected"].decide.remote(0, False).result()
    kv_clock.advance(30 * DAY_S - 1)
    chat.say("returns", "r2", "hi")
    assert len(list(chat.sessions)) == 4
    kv_clock.advance(1)
    assert list(chat.sessions) == ["returns", "waits"]

    kv_clock.advance(31 * DAY_S)
    assert list(chat.sessions) == ["waits"]
    assert chat.sessions["waits"].decide.remote(0, True).result() == {"amount": 20, "status": "approved"}
    kv_clock.advance(30 * DAY_S)
    assert not list(chat.sessions)
    assert chat.accounts.to_frame("balance").balance.to_dict() == {"paid": 20, "waits": 20}


def test_the_first_decision_stays(chat: ChatInMemory) -> None:
    for number, (first, status) in enumerate([(True, "approved"), (False, "rejected")]):
        chat.say("ann", f"r{number}", f"refund {number + 1}")
        for approve in (first, True, False):
            assert chat.sessions["ann"].decide.remote(number, approve).result()["status"] == status
    chat.accounts.wait_until_delivered()
    assert chat.accounts.to_frame("balance").balance.to_dict() == {"ann": 1}


@pytest.mark.parametrize("number", [-1, 1])
def test_a_decision_on_an_unknown_refund_changes_nothing(chat: ChatInMemory, number: int) -> None:
    chat.say("ann", "r1", "refund 20")
    assert chat.sessions["ann"].decide.remote(number, True).result() is None
    assert chat.sessions.to_frame("refunds").refunds["ann"] == [{"amount": 20, "status": "waiting"}]


def test_turns_of_one_user_run_one_at_a_time_and_a_repeated_one_runs_once(chat: ChatInMemory) -> None:
    chat.may_finish = False
    streams = [chat.sessions["ann"].say.remote(text, text) for text in ("one", "one", "two")]
    assert chat.sessions["ann"].decide.remote(0, True).result() is None  # needs no lock, so the three calls have begun
    eventually(lambda: chat.histories)
    chat.may_finish = True
    assert [[item.result() for item in stream] for stream in streams] == [
        [{"token": "one"}, {"answer": "one"}],
        [{"answer": "one"}],
        [{"token": "two"}, {"answer": "two"}],
    ]
    assert chat.histories == [["one"], ["one", "two"]]


def test_a_session_does_not_expire_in_mid_turn(chat: ChatInMemory, kv_clock: ManualClock) -> None:
    chat.say("ann", "r1", "hi")
    kv_clock.advance(30 * DAY_S - 1)
    chat.may_finish = False
    stream = chat.sessions["ann"].say.remote("r2", "back")
    eventually(lambda: len(chat.histories) == 2)
    kv_clock.advance(2)
    chat.may_finish = True
    assert [item.result() for item in stream][-1] == {"answer": "back"}
    kv_clock.advance(DAY_S)
    assert chat.turns("ann") == ["r1", "r2"]
