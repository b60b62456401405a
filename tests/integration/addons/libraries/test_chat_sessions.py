"""The sessions of the manual's chat, on a store in memory, where a test can skip a month. test_programs.py has Ray."""

from __future__ import annotations

import asyncio
import json
import lzma
import re
import runpy
import textwrap
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock
from urllib.parse import quote

import pytest

pytest.importorskip("pydantic_ai")

from fastapi.testclient import TestClient

from raft_actors import kv
from raft_actors.addons.durable_actors.layout import MESSAGES
from raft_actors.addons.durable_actors.messages.stored import id_of_message
from raft_actors.addons.durable_actors.store import unreserved
from raft_actors.kv.testing import ManualClock
from tests.support.cluster.world import eventually
from tests.support.repository.blocks import DOCS

pytestmark = pytest.mark.libraries

EXAMPLES = DOCS / "examples"
DAY_S = 86400


class ChatInMemory:
    """The program without Ray and Serve. Its model waits only when a test says so."""

    def __init__(self, added_method: str = "") -> None:
        self.may_finish = True
        self.free_tokens = 0
        """How many further tokens do not wait for `may_finish`."""
        self.histories: list[list[str]] = []
        """The user's texts that each run of the model was given."""
        self.instructions: list[str] = []
        module = runpy.run_path(str(EXAMPLES / "chat_agent.py"))
        self._fake_model = module["fake_model"]
        self._fake_model.__globals__.update(asyncio=SimpleNamespace(sleep=self._pause), fake_model=self._model)

        source, _, rest = (EXAMPLES / "chat.py").read_text().partition("\nray.init()")
        source += "\n" + textwrap.indent(added_method, "    ")  # `Session` is the last statement
        names: dict[str, Any] = {"__name__": "__main__", "chat_agent": SimpleNamespace(**module)}
        exec(source.replace("import chat_agent\n", "").replace("from ray import serve\n", ""), names)
        names.update(MODEL=None)
        self.accounts = kv.entities(names["Account"], "accounts", replace=True)
        [deployment] = re.findall(r"^sessions = (.*)\)$", rest, re.MULTILINE)
        self.sessions: kv.types.Entities = eval(f"{deployment}, idle_s=0)", names)  # so each call loads the saved state

        self.store = kv.connect("chat")
        no_decorator = Mock(return_value=lambda cls: cls)
        names.update(store=self.store, sessions=self.sessions, accounts=self.accounts)
        names.update(serve=SimpleNamespace(deployment=no_decorator, ingress=no_decorator))
        exec(rest[rest.index("api = FastAPI()") : rest.index("serve.run(")], names)
        self.handler = names["Chat"]()
        self._client = TestClient(names["api"])

    def post(self, path: str) -> Any:
        """Returns the whole response. Without Serve, FastAPI takes a route's `self` for a parameter of the query."""
        return self._client.post(f"{path}&self=")

    async def _pause(self, _: float) -> None:
        if self.free_tokens:
            self.free_tokens -= 1
            return
        while not self.may_finish:
            await asyncio.sleep(0.01)

    def _model(self, messages: list[Any], info: Any) -> AsyncIterator[Any]:
        self.histories.append([x.content for each in messages for x in each.parts if x.part_kind == "user-prompt"])
        self.instructions.append(info.instructions)
        return self._fake_model(messages, info)  # type: ignore[no-any-return]

    def say(self, user: str, request_id: str, text: str) -> list[dict[str, str]]:
        return [item.result() for item in self.sessions[user].say.remote(request_id, text)]

    def turns(self, user: str) -> list[str]:
        return list(self.sessions.to_frame("turns").turns[user])


@pytest.fixture(autouse=True)
def no_tracking(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DO_NOT_TRACK", "1")


@pytest.fixture
def chat(kv_store: kv.Client, kv_clock: ManualClock) -> ChatInMemory:
    return ChatInMemory()


@pytest.fixture
def old_session(kv_store: kv.Client, kv_clock: ManualClock) -> None:
    """Stores the keys that release 2.1.0 and its chat.py have written for Ann, and sets the clock to that day's noon.

    She has said "hi 0" to "hi 20" as the requests r0 to r20, and "refund 20" as r21."""
    stored = json.loads(lzma.decompress(Path(__file__).with_name("chat_of_2.1.0.json.xz").read_bytes()))
    kv_clock._began_ms = stored["began_ms"]
    for key, value in stored["keys"].items():
        unreserved(kv_store).put(key, kv.types.Encoded(bytes.fromhex(value)))


def stored_messages(store: kv.Client) -> list[str]:
    return [id_of_message(key) for key, _ in store.scan_iter(MESSAGES)]


def assert_lean(chat: ChatInMemory) -> None:
    for turn in chat.sessions.to_frame("turns").turns["ann"].values():
        assert type(turn) is bytes
        assert b"Be brief." not in turn


def test_a_session_keeps_20_turns_without_instructions_and_one_timer(chat: ChatInMemory, kv_store: kv.Client) -> None:
    texts = [f"refund {number}" for number in range(1, 23)]
    for text in texts:
        chat.say("ann", text, text)
    assert chat.turns("ann") == texts[-20:]
    assert chat.histories[-1] == texts[-21:]
    assert all("Be brief." in each for each in chat.instructions)
    assert_lean(chat)
    assert stored_messages(kv_store) == ["s/t/idle"]


@pytest.mark.parametrize("first", ["night", "turn"])
def test_a_session_of_release_2_1_continues_after_the_changelogs_steps_and_its_nightly_timer_ends(
    old_session: None,
    kv_store: kv.Client,
    kv_clock: ManualClock,
    caplog: pytest.LogCaptureFixture,
    first: str,
) -> None:
    assert stored_messages(kv_store) == ["s/t/idle", "s/t/night"]
    page = (DOCS.parent / "CHANGELOG.md").read_text().partition("## The agent service")[2]
    method, call = re.findall(r"```python\n(.*?)```", page, re.DOTALL)[:2]
    exec(call, {"sessions": ChatInMemory(method).sessions})
    chat = ChatInMemory()
    assert_lean(chat)
    kv_store.set_quota(1)  # only a new turn needs space
    if first == "night":
        kv_clock.advance(DAY_S)
        assert len(chat.turns("ann")) == 20
    assert chat.say("ann", "r21", "refund 20") == [{"answer": "Awaiting approval."}]
    kv_store.set_quota(2**30)
    assert chat.say("ann", "r22", "back") == [{"token": "back"}, {"answer": "back"}]
    assert chat.histories[0][-21:] == [*(f"hi {number}" for number in range(2, 21)), "refund 20", "back"]
    assert_lean(chat)

    kv_clock.advance(DAY_S)
    assert stored_messages(kv_store) == ["s/t/idle"]
    assert chat.turns("ann") == [f"r{number}" for number in range(3, 23)]
    assert chat.sessions["ann"].decide.remote(0, True).result() == {"amount": 20, "status": "approved"}
    kv_clock.advance(30 * DAY_S)
    assert not list(chat.sessions)
    assert not caplog.text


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


def test_a_user_with_5_open_turns_gets_429_until_they_end(chat: ChatInMemory) -> None:
    chat.say("ann", "first", "refund 20")
    chat.say("bob", "first", "refund 20")
    chat.may_finish = False
    streams = [chat.sessions["ann"].say.remote(f"r{number}", "hi") for number in range(5)]
    assert chat.post("/staff/refunds/ann/0?approve=true").status_code == 429
    assert chat.post("/chat/ann/r5?text=hi").status_code == 429
    assert chat.post("/staff/refunds/bob/0?approve=true").status_code == 200
    chat.may_finish = True
    assert [[item.result() for item in stream][-1] for stream in streams] == [{"answer": "hi"}] * 5
    assert chat.post("/chat/ann/r5?text=hi").status_code == 200


@pytest.mark.parametrize("is_full", [False, True])
def test_a_name_of_201_bytes_gets_400(chat: ChatInMemory, is_full: bool) -> None:
    assert chat.post(f"/chat/{'é' * 100}/r1?text=hi").status_code == 200
    if is_full:
        chat.store.set_quota(1)
    assert chat.post(f"/chat/{'é' * 100}a/r1?text=hi").status_code == 400
    assert chat.post(f"/staff/refunds/{'é' * 100}a/0?approve=true").status_code == 400


def test_no_endpoint_passes_on_a_users_control_characters(chat: ChatInMemory) -> None:
    foreign = quote("é\x1b[2J\x9b\u202e")
    answers = [
        chat.post(f"/chat/{foreign}/{foreign}?text={foreign}").text,
        chat.post(f"/chat/{foreign}/r2?text=refund 20").text,
        chat.post(f"/staff/refunds/{foreign}/0?approve=true").text,
        report := chat.handler.report(),
    ]
    assert "".join(answers).replace("\n", "").isprintable()
    assert r"é\x1b[2J\x9b\u202e" in report


def test_a_decision_for_an_unknown_user_stores_no_session(chat: ChatInMemory) -> None:
    assert chat.post("/staff/refunds/stranger/0?approve=true").status_code == 404
    assert not list(chat.sessions)


def test_at_most_3_refunds_wait_and_the_model_is_told(chat: ChatInMemory) -> None:
    answers = [chat.say("ann", f"r{amount}", f"refund {amount}")[-1]["answer"] for amount in (1, 2, 3, 4)]
    assert answers == [*["Awaiting approval."] * 3, "Not filed, because 3 refunds await approval."]
    chat.sessions["ann"].decide.remote(0, False).result()
    chat.say("ann", "r5", "refund 5")
    assert [refund["amount"] for refund in chat.sessions.to_frame("refunds").refunds["ann"]] == [1, 2, 3, 5]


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


def test_a_turn_ends_with_an_error_line_if_a_full_store_rejects_another_call_of_its_session(chat: ChatInMemory) -> None:
    async def lines() -> list[str]:
        response = await chat.handler.say("ann", "r2", "one two")
        first = await anext(response.body_iterator)
        await chat.store.aio.set_quota(1)
        with pytest.raises(kv.StoreFull):
            await chat.handler.decide("ann", 0, True)
        return [first, *[line async for line in response.body_iterator]]

    chat.say("ann", "r1", "refund 20")
    chat.may_finish = False
    chat.free_tokens = 1
    assert [json.loads(line) for line in asyncio.run(lines())] == [
        {"token": "one "},
        {"error": "Please try again later."},
    ]


@pytest.mark.parametrize("outage", [kv.NoQuorum, kv.Timeout])
def test_a_turn_gets_503_while_the_store_is_down(
    chat: ChatInMemory, monkeypatch: pytest.MonkeyPatch, outage: type[Exception]
) -> None:
    monkeypatch.setattr(type(chat.store.aio), "quota", AsyncMock(side_effect=outage("the store is down")))
    assert asyncio.run(chat.handler.say("ann", "r1", "hi")).status_code == 503
    assert not chat.histories
