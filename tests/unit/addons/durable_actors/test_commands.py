"""`raft-kv actors` and `raft-kv actor` inspect the stored state of durable actors. The store is in memory."""

from __future__ import annotations

import json
import re
import threading
from contextlib import nullcontext
from fractions import Fraction
from typing import Any

import pytest
from click.testing import CliRunner

from raft_actors import kv
from raft_actors.addons.durable_actors.cli import commands as actors
from raft_actors.addons.durable_actors.cli.demo_step import TicketsOutcome
from raft_actors.kv.cli.main import cli
from raft_actors.kv.cli.options import Common
from raft_actors.kv.testing import ManualClock, memory_store
from tests.support.kv.waiters import LONG_S


@kv.durable(key="app/tracker", version=3)
class Tracker:
    def __init__(self) -> None:
        self.tasks = kv.Table({"a": Fraction(1, 2)})
        self.finished = 1

    def set(self, **attributes: object) -> None:
        vars(self).update(attributes)


@pytest.mark.usefixtures("kv_store")
def test_a_list_is_shown_with_its_size_and_its_items(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Common, "connected", lambda _: nullcontext())
    Tracker().set(history=kv.List(["a" * 100, {"b": 1}]))
    shown = json.loads(CliRunner().invoke(cli, ["actor", "app/tracker", "--format=json"]).stdout)
    assert (shown["attribute_types"]["history"], shown["attribute_bytes"]["history"] > 100) == ("List", True)
    values = json.loads(CliRunner().invoke(cli, ["actor", "app/tracker", "--values"]).stdout)
    assert values["history"] == ["a" * 100, {"b": 1}]


@pytest.mark.usefixtures("kv_store")
def test_a_state_is_listed_printed_without_opening_its_pickles_and_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Common, "connected", lambda _: nullcontext())
    Tracker()

    def invoke(*words: str) -> tuple[int, str]:
        result = CliRunner().invoke(cli, words)
        return result.exit_code, result.stdout

    assert invoke("actors", "app/")[1].split()[8:13] == ["app/tracker", "Tracker", "3", "unknown", "-"]
    assert json.loads(invoke("actors", "--format=json")[1])[0]["fields"] == ["finished", "tasks"]
    *_, larger, smaller = map(str.split, invoke("actor", "app/tracker")[1].splitlines())
    assert (larger[0], larger[-1], smaller) == ("tasks", "Table", ["finished", "5", "bytes", "int"])
    assert json.loads(invoke("actor", "app/tracker", "--format=json")[1])["attribute_bytes"]["finished"] == 5
    assert invoke("actor", "app/track")[0] == 1
    fields = json.loads(invoke("actor", "app/tracker", "--values")[1])
    assert (fields["finished"], list(fields["tasks"]["a"])) == (1, ["kv:pickle"])
    with memory_store("before") as before:
        assert invoke("--name", "before", "copy-actor", "app/tracker", "saved", "--from-store", "default")[0] == 0
        assert kv.list_durable(before) == [kv.types.DurableState("saved", "Tracker", 3, ("finished", "tasks"))]
    assert [invoke("copy-actor", source, "saved")[0] for source in ("app/tracker", "missing")] == [0, 1]
    codes = [invoke("actor", "app/tracker", *more)[0] for more in (["--delete"], ["--delete"], [])]
    assert codes == [0, 1, 1]


@pytest.mark.usefixtures("kv_store")
@pytest.mark.parametrize("output", ["table", "json"])
def test_only_the_option_values_prints_a_value(monkeypatch: pytest.MonkeyPatch, output: str) -> None:
    monkeypatch.setattr(Common, "connected", lambda _: nullcontext())
    Tracker().set(token="sk-hidden", share=Fraction(1, 98765))

    def shown(*options: str) -> set[str]:
        text = CliRunner().invoke(cli, ["actor", "app/tracker", f"--format={output}", *options]).output
        return {word for word in ("sk-hidden", "98765", "<pickle>", "Fraction") if word in text}

    assert (shown(), shown("--allow-pickle")) == ({"<pickle>"}, {"Fraction"})
    assert "sk-hidden" in shown("--values")


@pytest.mark.parametrize(("tickets", "stored"), [([1, 2, 2], 3), ([1, 2, 4], 4), ([1, 2, 3], 4)])
def test_the_demo_reports_a_missing_or_duplicate_ticket_as_a_fault(tickets: list[int], stored: int) -> None:
    assert list(TicketsOutcome(tickets=tickets, stored=stored, killed_after=1).faults())
    assert not list(TicketsOutcome(tickets=[2, 1, 3], stored=3, killed_after=1).faults())


BLOCKS, UNBLOCKED = threading.Event(), threading.Event()


@kv.durable(transient=("client",))
class Chat:
    def __init__(self, user: str) -> None:
        self.user, self.client = user, object()

    async def remind(self, *timers: str) -> None:
        for name in timers:
            kv.send(self.remind, delay_s=3600, timer=name)

    def block(self) -> None:
        BLOCKS.set()
        UNBLOCKED.wait(LONG_S)


@pytest.fixture
def chats(kv_store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> kv.types.Entities:
    monkeypatch.setattr(Common, "connected", lambda _: nullcontext())
    (chats := kv.entities(Chat, "chat", hosts=2, idle_s=60))["ann"].remind.remote("idle").result(LONG_S)
    return chats


def document_of(*words: str) -> Any:
    return json.loads(CliRunner().invoke(cli, [*words, "--format=json"]).stdout)


@pytest.mark.parametrize("words", ["chat ann", ".entities/chat ann", ".entities/chat/ ann", ".entities/chat/ann"])
@pytest.mark.usefixtures("chats")
def test_an_entity_is_shown_with_its_timers_and_transient_attributes_and_deleted(words: str) -> None:
    command = ["actor", *words.split()]
    summary, attributes, timers = CliRunner().invoke(cli, command).stdout.split("\n\n")
    assert summary.splitlines()[1].split()[:4] == [".entities/chat/ann", "Chat", "1", "active"]
    assert attributes.splitlines()[-1].split() == ["client", "not", "saved", "(listed", "in", "transient=)"]
    assert timers.splitlines()[1].split()[:3] == ["idle", "remind", "waiting"]
    assert document_of(*command, "--values") == {"user": "ann"}
    assert [CliRunner().invoke(cli, [*command, *more]).exit_code for more in (["--delete"], [])] == [0, 1]


def test_an_entity_is_active_sleeping_or_unknown_and_no_command_activates_it(
    chats: kv.types.Entities, kv_clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def statuses() -> list[str]:
        listed = [row["status"] for row in document_of("actors", ".entities/chat/")]
        assert listed == [document_of("actor", "chat", each)["status"] for each in chats.ids()]
        return listed

    plan = chats._route.plan()
    other = next(x for x in ["b/1", "b/2", "b/3", "b/4", "b/5"] if plan.host_of(x) != plan.host_of("ann"))
    kv_clock.advance(40)
    chats[other].remind.remote().result(LONG_S)
    assert statuses() == ["active", "active"]
    kv_clock.advance(40)
    assert statuses() == ["sleeping", "active"]
    monkeypatch.setattr(actors, "HOSTS_S", 0.5)
    chats[other].block.remote()
    assert BLOCKS.wait(LONG_S)
    assert [row["status"] for row in document_of("actors", ".entities/chat/")] == ["sleeping", "unknown"]
    UNBLOCKED.set()
    chats.stop()
    assert statuses() == ["sleeping", "sleeping"]


def test_the_key_of_a_collection_shows_its_row_and_changes_nothing(chats: kv.types.Entities) -> None:
    def exit_code(*words: str) -> int:
        return CliRunner().invoke(cli, words).exit_code

    [row] = document_of("actors")
    shown = CliRunner().invoke(cli, ["actor", key := row["key"]])
    assert (shown.stdout.split()[8], "--name default actors .entities/chat/`" in shown.stderr) == ("live", True)
    assert (document_of("actor", key + "/")["key"], exit_code("actor", ".entities/cha")) == (key, 1)
    assert exit_code("actor", key, "--delete") == exit_code("actor", key, "--values") == 2
    for pair in ((f"{key}/ann", key), (key, "saved")):
        assert "give the key of one entity" in CliRunner().invoke(cli, ["copy-actor", *pair]).stderr
    assert (exit_code("copy-actor", f"{key}/ann", f"{key}/bob"), chats.ids()) == (0, ["ann", "bob"])


def test_many_timers_are_left_to_the_command_messages(chats: kv.types.Entities) -> None:
    chats["ann"].remind.remote(*map(str, range(20))).result(LONG_S)
    shown = CliRunner().invoke(cli, ["actor", "chat", "ann", "--format=json"])
    assert len(json.loads(shown.stdout)["messages"]) == 20
    assert len(document_of(*shown.stderr.split("`")[1].split()[1:])) == 21


def test_a_rejected_credit_is_listed_repeated_and_removed(
    kv_store: kv.Client, kv_clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    @kv.durable
    class Wallet:
        def __init__(self, user: str) -> None:
            self.user = user

        def pay(self, amount: object = 4711) -> None:
            kv.send(kv.entities(Wallet, "wallets")["bob"].credit, amount, note="rent")

        def credit(self, amount: int, note: str) -> None:
            raise PermissionError(f"closed to {amount}")

    def invoke(*words: str) -> tuple[int, Any]:
        result = CliRunner().invoke(cli, ["messages", *words, "--format=json"])
        return result.exit_code, result.stdout and json.loads(result.stdout)

    monkeypatch.setattr(Common, "connected", lambda _: nullcontext())
    (wallets := kv.entities(Wallet, "wallets"))["ann"].pay.remote().result()
    kv_clock.advance(1)
    kv.entities(Wallet, "wallets", replace=True)
    kv_clock.advance(0)
    _, [row] = invoke(".entities/wallets")
    assert (row["target"], row["status"], row["attempts"]) == (".entities/wallets/bob", "waiting", 3)
    assert (row["last_error"].startswith("PermissionError (test_commands.py:"), "arguments" in row) == (True, False)
    assert "closed" not in CliRunner().invoke(cli, ["messages"]).stdout
    assert invoke(".entities/wallet") == invoke(".entities/wallets/ann") == (0, [])
    assert invoke(row["target"], "--repeat", row["id"]) == (0, "")
    kv_clock.advance(0)
    _, [listed] = invoke("--arguments")
    assert (listed["attempts"], listed["arguments"]) == (1, {"args": [4711], "kwargs": {"note": "rent"}})
    assert invoke("--remove", row["id"])[0] == invoke("key", "--remove", "a", "--repeat", "b")[0] == 2
    assert invoke(row["target"], "--remove", row["id"]) == (0, [listed])
    assert invoke(row["target"], "--remove", row["id"])[0] == 1
    wallets["ann"].pay.remote(Fraction(1, 2)).result()
    _, [row] = invoke()
    assert invoke(".entities/wallets", "--remove", row["id"])[0] == invoke(row["target"], "--remove", row["id"])[0] == 2
    _, [removed] = invoke(row["target"], "--remove", row["id"], "--allow-pickle")
    assert removed["arguments"]["args"] == [{"kv:repr": "Fraction(1, 2)"}]
    wallets.wait_until_delivered()


def test_the_help_lists_the_commands_in_their_own_section() -> None:
    section = CliRunner().invoke(cli, ["--help"], terminal_width=200).stdout.partition("\nDurable actors:\n")[2]
    assert re.findall(r"^  (\S+)", section, re.MULTILINE) == ["actors", "actor", "messages", "copy-actor"]


@pytest.mark.parametrize(("words", "exit_code"), [(["actors"], 1), (["actor", "x"], 2)])
def test_a_command_says_in_one_sentence_how_to_start_ray(words: list[str], exit_code: int) -> None:
    result = CliRunner().invoke(cli, [*words, "--address", "127.0.0.1:1"])
    assert (result.exit_code, result.stdout, result.stderr.count("\n")) == (exit_code, "", 1)
    assert "`ray start --head`" in result.stderr


def test_the_calls_for_operators_do_not_find_a_missing_state(kv_store: kv.Client) -> None:
    with pytest.raises(kv.errors.NotFound):
        kv.admin.copy_durable(kv_store, "missing", "copy")
    assert kv.admin.list_messages(kv_store) == []
    for change in (kv.admin.repeat_message, kv.admin.remove_message):
        with pytest.raises(kv.errors.NotFound):
            change(kv_store, "missing", "s/t/idle")
