"""Looking at a collection without calling it: `to_frame`, `in` and iteration."""

from __future__ import annotations

import asyncio
import contextlib
import dis
import os
import pickle
import re
import sys
from collections.abc import Callable
from datetime import UTC, date, datetime
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pandas as pd
import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.commit.staging import StagingArea
from raft_actors.addons.durable_actors.entities.caller import data_frame
from raft_actors.addons.durable_actors.layout import ActorKeys
from raft_actors.addons.durable_actors.state.changes.fingerprints import fingerprint
from raft_actors.addons.durable_actors.store import time_of_day_ms, unreserved
from raft_actors.cluster.caller import progress
from raft_actors.errors import Timeout
from raft_actors.kv.errors import AnswerMalformed, HistoryGone
from raft_actors.kv.server import machine
from raft_actors.kv.testing import ManualClock
from tests.support.kv.waiters import LONG_S

Entities = kv.types.Entities


class Profile:
    def __init__(self, user: str) -> None:
        self.tokens = 0

    def set(self, **attributes: Any) -> None:
        vars(self).update(attributes)

    def collect(self, **entries: Any) -> None:
        self.table, self.items = kv.Table(entries), kv.List(entries.keys())


@pytest.fixture
def chat(kv_store: kv.Client, kv_clock: ManualClock) -> Entities:
    return kv.entities(kv.durable(type("Profile", (Profile,), {})), "chat", hosts=1)


@pytest.fixture
def is_large(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the parameter True, no entity fits into a query."""
    if request.param:
        monkeypatch.setattr(machine, "RANGE_SHARE", 1e-9)


both_ways = pytest.mark.parametrize("is_large", [False, True], ids=["in a query", "alone"], indirect=True)


def put(chat: Entities, *ids: str, **attributes: Any) -> None:
    for each in ids:
        chat[each].set.remote(**attributes).result(LONG_S)


def now(store: kv.Client) -> datetime:
    return datetime.fromtimestamp(time_of_day_ms(store) // 1000, UTC)


def subtree_of(store: kv.Client, entity_id: str) -> tuple[ActorKeys, str]:
    keys = ActorKeys(f".entities/chat/{entity_id}")
    return keys, store.get(keys.manifest)["fields_generation"]


def before_first(monkeypatch: pytest.MonkeyPatch, name: str, event: Callable[[], object]) -> None:
    """Lets the event happen just before data_frame.py first calls the function `name`."""
    original = getattr(data_frame, name)

    def interrupted(*arguments: Any) -> Any:
        monkeypatch.setattr(data_frame, name, original)
        event()
        return original(*arguments)

    monkeypatch.setattr(data_frame, name, interrupted)


@pytest.mark.quick
def test_iteration_yields_every_page_and_in_creates_nothing(chat: Entities, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (list(chat), bool(chat)) == ([], True)
    put(chat, *"edcba")
    monkeypatch.setitem(Entities.ids.__kwdefaults__ or {}, "limit", 2)
    assert ("e" in chat, "f" in chat, list(chat)) == (True, False, list("abcde"))
    for invalid in (42, ""):
        with pytest.raises(kv.InvalidArgument, match="is no id"):
            _ = invalid in chat


def test_an_event_loop_may_look_at_a_collection(chat: Entities) -> None:
    async def read_collection() -> object:
        return "ann" in chat, list(chat), chat.to_frame("tokens").tokens.to_dict()

    put(chat, "ann")
    assert asyncio.run(read_collection()) == (True, ["ann"], {"ann": 0})


@pytest.mark.quick
@both_ways
def test_a_frame_has_each_entitys_attributes_size_and_last_change_and_writes_nothing(
    is_large: None, chat: Entities, kv_store: kv.Client, kv_clock: ManualClock
) -> None:
    put(chat, "ü", tokens=3, plan="free")
    created = now(kv_store)
    kv_clock.advance(100)
    put(chat, "a/b", "a", tokens=5)
    put(chat, "ü")  # changes nothing
    put(kv.entities(kv.durable(type("Profile", (Profile,), {})), "chat2"), "x")
    chat.stop()
    stored = kv_store.scan(".durable/heads/")
    frame = chat.to_frame("tokens", "plan")
    assert (frame.index.name, list(frame)) == ("id", ["tokens", "plan", "size_bytes", "last_change", "version"])
    assert list(frame.tokens.items()) == [("a", 5), ("a/b", 5), ("ü", 3)]
    assert frame.plan.dropna().to_dict() == {"ü": "free"}
    assert list(frame.size_bytes) == [each.size_bytes for each in kv.list_durable(kv_store, ".entities/chat/")]
    assert list(frame.last_change) == [now(kv_store), now(kv_store), created]
    assert kv_store.scan(".durable/heads/") == stored


def test_a_name_that_no_row_has_saved_raises(chat: Entities, kv_store: kv.Client) -> None:
    chat.to_frame("_token")  # without rows, nothing shows a typo
    put(chat, "ann", tokens=3)
    put(chat, "bob", plan=None)
    chat.to_frame("tokens", "plan")
    for migrate in True, False:
        with pytest.raises(kv.InvalidArgument, match="no entity of 'chat' has saved the attribute '_token'") as caught:
            chat.to_frame("tokens", "_token", migrate=migrate)
    (advised_key,) = re.findall(r"kv\.read_durable\(store, '(.+?)'\)", str(caught.value))
    assert chat.to_frame(*kv.read_durable(kv_store, advised_key)).tokens.sum() == 3


def test_a_name_that_a_known_class_may_save_has_empty_cells(kv_store: kv.Client, caplog: Any) -> None:
    @kv.durable(transient=("cache",))
    class Sparse(Profile):
        nickname: str | None = None

        async def fill(self) -> None:
            def later() -> None:
                self.nested = self.cache = 1

        plan = property(fset=Badges.in_a_branch)

    put(chat := kv.entities(Sparse, "chat", hosts=1), "bob")
    chat._route.classes.clear()  # as in another process
    with pytest.raises(kv.InvalidArgument, match=r"first pass kv\.entities the class"):
        chat.to_frame("table")
    chat = kv.entities(Sparse, "chat", hosts=1)
    for name in "table", "nested", "badge", "nickname":
        assert chat.to_frame(name)[name].isna().all()
    for name in "cache", "plan", "fill":
        with pytest.raises(kv.InvalidArgument, match=f"attribute '{name}'"):
            chat.to_frame(name)
    assert caplog.messages == []


def test_an_empty_frame_has_the_same_columns_and_types(chat: Entities) -> None:
    empty = chat.to_frame()
    put(chat, "ann")
    pd.testing.assert_frame_equal(empty, chat.to_frame().iloc[:0])
    with pytest.raises(kv.InvalidArgument, match="must be names"):
        chat.to_frame(["tokens"])  # type: ignore[arg-type]


def test_an_attribute_keeps_its_name_against_the_index_and_the_added_columns(chat: Entities) -> None:
    put(
        chat,
        "ann",
        **(own := {"id": 1, "size_bytes": "big", "last_change": "never", "last_change_": 4, "version": "x"}),
    )
    frame = chat.to_frame(*own).reset_index()
    assert list(frame) == ["id_", *own, "size_bytes_", "last_change__", "version_"]
    assert frame.loc[0, list(own)].to_dict() == own


def test_a_frame_shows_an_older_version_and_a_new_copy_without_a_time(
    chat: Entities, kv_store: kv.Client, kv_clock: ManualClock
) -> None:
    put(chat, "ann", "bob", tokens=2)
    created = now(kv_store)
    kv_clock.advance(2)
    newer = kv.durable(version=2, migrate=lambda old, _: {"tokens": 10 * old["tokens"]})(
        type("Profile", (Profile,), {})
    )
    put(kv.entities(newer, "chat", replace=True), "bob")
    kv.admin.copy_durable(kv_store, ".entities/chat/ann", ".entities/chat/eve")
    frame = chat.to_frame("tokens")
    assert (list(frame.tokens), list(chat.to_frame("tokens", migrate=False).tokens)) == ([20] * 3, [2, 20, 2])
    assert frame.last_change.dropna().to_dict() == {"ann": created, "bob": created}, "a migration is no change"


def test_a_large_entity_with_a_table_and_a_list_has_plain_values(chat: Entities) -> None:
    put(chat, "ann", "eve")
    chat["bob"].collect.remote(**(entries := {"x": [1], "y": os.urandom(1_100_000)})).result(LONG_S)
    frame = chat.to_frame("table", "items")
    assert list(frame.index) == ["ann", "bob", "eve"]
    assert [(type(each), each) for each in frame.loc["bob"].iloc[:2]] == [(dict, entries), (list, ["x", "y"])]
    assert 1_100_000 < frame.size_bytes["bob"] < 1_110_000


def test_entities_beyond_a_full_query_are_read_in_the_next_and_not_alone(
    chat: Entities, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(chat, *(ids := "abcdefghijklmnopqrst"))
    monkeypatch.setattr(data_frame, "ENTITIES_AT_ONCE", 15)
    monkeypatch.setattr(machine.commands, "SCAN_LIMIT_MAX", 50)  # 12 entities of 4 keys
    monkeypatch.setattr(data_frame, "read_state", Mock(side_effect=AssertionError))
    reports: list[str] = []
    assert list(chat.to_frame(on_progress=reports.append).index) == list(ids)
    assert reports == [f"reading the entities 'chat': {count} of 20" for count in (12, 20)]


def test_only_a_slow_frame_prints_its_progress(
    chat: Entities, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    put(chat, "ann")
    monkeypatch.setattr(progress, "time", clock := Mock(monotonic=Mock(return_value=0)))
    chat.to_frame()
    assert not capsys.readouterr().err
    before_first(monkeypatch, "read_ranges", lambda: clock.monotonic.configure_mock(return_value=4))
    chat.to_frame()
    first, last = capsys.readouterr().err.splitlines()
    assert " after 4 s: reading the entities 'chat'" in first
    assert last.endswith(" after 4 s: reading the entities 'chat': done")


@both_ways
def test_an_entity_may_be_changed_deleted_or_created_anew_after_the_scan(
    is_large: None, chat: Entities, monkeypatch: pytest.MonkeyPatch
) -> None:
    def change() -> None:
        assert chat.delete("bob")
        assert chat.delete("eve")
        put(chat, "ann", "eve", tokens=2)

    put(chat, "ann", "bob", "eve", tokens=1)
    before_first(monkeypatch, "read_ranges", change)
    assert chat.to_frame("tokens").tokens.to_dict() == {"ann": 2, "eve": 2}


@pytest.mark.parametrize("is_large", [True], indirect=True)
def test_a_large_entitys_time_belongs_to_its_attributes(
    is_large: None, chat: Entities, kv_store: kv.Client, kv_clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def change(tokens: int) -> None:
        kv_clock.advance(2)
        put(chat, "ann", tokens=tokens)
        times[tokens] = now(kv_store)

    def read_between_changes(*arguments: Any) -> Any:
        change(2)
        state = read_state(*arguments)
        change(3)
        return state

    times, read_state = dict[int, datetime](), data_frame.read_state
    change(1)
    monkeypatch.setattr(data_frame, "read_state", read_between_changes)
    row = chat.to_frame("tokens").loc["ann"]
    assert (row.tokens, row.last_change) == (2, times[2])


@pytest.mark.parametrize("is_large", [True], indirect=True)
@pytest.mark.parametrize("error", [HistoryGone, Timeout, AnswerMalformed])
def test_a_failure_of_the_store_is_raised_and_not_taken_for_damage(
    is_large: None, error: type[Exception], chat: Entities, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(chat, "ann")
    before_first(monkeypatch, "read_state", Mock(side_effect=HistoryGone("one gap does no harm")))
    assert list(chat.to_frame("tokens").tokens) == [0]
    monkeypatch.setattr(data_frame, "read_state", Mock(side_effect=error("always")))
    with pytest.raises(error):
        chat.to_frame()


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_half_written_change_is_shown_whole_or_not_at_all(
    is_committed: bool, chat: Entities, kv_store: kv.Client
) -> None:
    put(chat, "ann", tokens=1, spent=1)
    put(chat, "bob", tokens=2, spent=2)
    chat.stop()
    (keys, subtree), (bobs_keys, bobs_subtree) = (subtree_of(kv_store, each) for each in ("ann", "bob"))
    area, two = StagingArea(keys, subtree), kv_store.get(bobs_keys.prefix(bobs_subtree) + "a/tokens")
    tokens, spent = (f"{keys.prefix(subtree)}a/{name}" for name in ("tokens", "spent"))
    unreserved(kv_store).put_many({area.staged(spent): two} | ({tokens: two, area.marker: b""} if is_committed else {}))
    assert list(chat.to_frame("tokens", "spent").loc["ann"].iloc[:2]) == [1 + is_committed] * 2


@both_ways
@pytest.mark.parametrize("part", ["manifest", "head", "index", "a/tokens", "t/no table"])
def test_a_damaged_entity_raises_until_it_is_replaced(
    is_large: None, part: str, chat: Entities, kv_store: kv.Client
) -> None:
    put(chat, "ann", "bob")
    keys, subtree = subtree_of(kv_store, "ann")
    unreserved(kv_store).put(getattr(keys, part, keys.prefix(subtree) + part), b"?")
    with pytest.raises(kv.errors.ValueUnreadable, match=r"'ann' of 'chat' is damaged.*delete\('ann'\).*copy_durable"):
        chat.to_frame("tokens")
    assert chat.delete("ann")
    assert list(chat.to_frame().index) == ["bob"]
    kv.admin.copy_durable(kv_store, ".entities/chat/bob", ".entities/chat/ann")
    assert list(chat.to_frame("tokens").tokens) == [0, 0]


def test_a_class_that_cannot_or_may_not_be_imported_hides_no_other_attribute(
    chat: Entities, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as host:
        host.setitem(sys.modules, "only_on_hosts", module := ModuleType("only_on_hosts"))
        vars(module)["Model"] = model = type("Model", (), {"__module__": "only_on_hosts"})
        put(chat, "ann", model=model(), day=date(2026, 1, 1), tokens=7)
    rows = [chat.to_frame("model", "day", "tokens", allow_pickle=each).iloc[0] for each in (True, False)]
    assert [(type(row.model), type(row.day), row.tokens) for row in rows] == [
        (kv.types.Encoded, date, 7),
        (kv.types.Encoded, kv.types.Encoded, 7),
    ]


@both_ways
def test_a_frame_obeys_allow_pickle_of_the_handles_class(is_large: None, chat: Entities) -> None:
    def day_in(handle: Entities, **options: bool) -> type:
        return type(handle.to_frame("day", **options).day["ann"])

    put(chat, "ann", day=date(2026, 1, 1))  # the store, and the running hosts, allow pickles
    strict = kv.entities(kv.durable(allow_pickle=False)(type("Profile", (Profile,), {})), "chat")
    holders = kv.entities(kv.durable(type("Profile", (Profile,), {})), "holders", hosts=1)
    put(holders, "bob", saved=strict)
    for handle in (strict, pickle.loads(pickle.dumps(strict)), holders.to_frame("saved").saved["bob"]):
        assert (handle, fingerprint(handle)) == (chat, fingerprint(chat))
        assert day_in(handle) is kv.types.Encoded
    assert day_in(chat) is day_in(strict, allow_pickle=True) is date


def test_only_a_frame_needs_pandas(chat: Entities, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pandas", None)
    monkeypatch.delitem(sys.modules, data_frame.__name__)
    assert ("ann" in chat, list(chat)) == (False, [])
    with pytest.raises(ImportError, match="to_frame needs pandas: pip install pandas"):
        chat.to_frame()


def deploy(migrate: Callable[..., Any] | None, version: int = 2) -> None:
    kv.entities(kv.durable(version=version, migrate=migrate)(type("Profile", (Profile,), {})), "chat", replace=True)


@both_ways
@pytest.mark.usefixtures("is_large")
def test_old_rows_are_migrated_in_memory_and_keep_their_version(chat: Entities, kv_store: kv.Client) -> None:
    put(chat, "ann", "bob", tokens=10)
    deploy(lambda old, version: {"tokens": 100 * old["tokens"], "since": version})
    assert list(chat.to_frame("tokens").tokens) == [1000, 1000]
    put(chat, "ann")
    frame = chat.to_frame("tokens", "since")
    assert (list(frame.tokens), list(frame.since), list(frame.version)) == ([1000, 1000], [1, 1], [2, 1])
    assert kv.read_durable(kv_store, ".entities/chat/bob") == {"tokens": 10}
    deploy(None, version=3)  # without a function, a load takes the attributes as they are
    assert list(chat.to_frame("tokens").tokens) == [1000, 10]


def test_a_migration_gets_the_tables_and_lists_as_in_a_host(chat: Entities) -> None:
    def migrate(old: dict[str, Any], _: int) -> dict[str, Any]:
        old["table"]["a"].append(type(old["table"]).__name__)
        old["items"].append(type(old["items"]).__name__)
        return old

    chat["ann"].collect.remote(a=[]).result(LONG_S)
    deploy(migrate)
    table, items, *_ = chat.to_frame("table", "items").loc["ann"]
    assert (type(table), table, type(items), items) == (dict, {"a": ["Table"]}, list, ["a", "List"])


@pytest.mark.parametrize(
    ("migrate", "cause"),
    [
        (lambda old, _: old["typo"], "KeyError"),
        (lambda *_: None, "not a dict of attributes"),
        (lambda old, _: old | {"tokens": kv.MISSING}, "resets tokens"),
        (lambda old, _: old, "allow_pickle=False"),
        (None, "has not passed the deployed class"),
    ],
)
def test_a_row_that_cannot_be_migrated_raises_and_can_be_read_raw(
    migrate: Callable[..., Any] | None, cause: str, chat: Entities
) -> None:
    put(chat, "ann", tokens=10, day=date(2027, 1, 1))
    deploy(migrate)
    if migrate is None:
        chat._route.classes.clear()  # as in a task that was given the handle
    with pytest.raises(kv.errors.DurableActorError, match=f"{cause}.*pass migrate=False"):
        chat.to_frame("tokens", allow_pickle="pickle" not in cause)
    assert (list(chat.to_frame("tokens", migrate=False).tokens), list(chat.to_frame().version)) == ([10], [1])


class WithPlan(Profile):
    def __init__(self, user: str) -> None:
        super().__init__(user)
        self._choose_plan()

    def _choose_plan(self) -> None:
        self.plan = "free"


@pytest.mark.parametrize("version", [1, 2])
def test_an_attribute_that_only_the_new_init_creates_raises(version: int, chat: Entities) -> None:
    put(chat, "ann", "bob")
    put(chat, "ann", badge="gold")
    kv.entities(kv.durable(version=version)(type("Profile", (WithPlan,), {})), "chat", replace=True)
    assert list(chat.to_frame("badge").badge.isna()) == [False, True]
    for user in "bob", "ann":
        with pytest.raises(kv.errors.DurableActorError, match=f"{user}' has not saved plan.*call each entity once"):
            chat.to_frame("plan")
        assert pd.isna(chat.to_frame("plan", migrate=False).plan[user])
        put(chat, user)
    assert list(chat.to_frame("plan").plan) == ["free"] * 2


class Badges(Profile):
    def in_a_branch(self, user: str) -> None:
        if user == "ann":
            self.badge = "gold"

    def after_a_return(self, user: str) -> None:
        if user != "ann":
            return
        self.badge = "gold"

    def unless_it_raises(self, user: str) -> None:
        with contextlib.suppress(KeyError):
            self.badge = {"ann": "gold"}[user]
        self.tokens = 0

    def in_a_helper(self, user: str) -> None:
        other = SimpleNamespace()
        other.badge = None
        self.in_a_branch(user)

    def in_both_branches(self, user: str) -> None:
        if user == "ann":
            self.badge = "gold"
        else:
            self.badge = "none"


def deploy_badges(init: Callable[..., None], version: int = 1) -> None:
    kv.entities(kv.durable(version=version)(type("Profile", (Badges,), {"__init__": init})), "chat", replace=True)


@pytest.mark.parametrize(
    "init", [Badges.in_a_branch, Badges.after_a_return, Badges.unless_it_raises, Badges.in_a_helper]
)
def test_an_attribute_that_only_some_entities_get_is_missing_in_the_others(init: Any, chat: Entities) -> None:
    deploy_badges(init)
    put(chat, "ann", "bob")
    for version in 1, 2:
        deploy_badges(init, version)
        assert chat.to_frame("badge").badge.dropna().to_dict() == {"ann": "gold"}
    chat.delete("ann")
    put(chat, "ann", "bob", "eve")
    chat._route.classes.clear()
    assert chat.to_frame("badge").badge.dropna().to_dict() == {"ann": "gold"}


def test_a_helper_that_init_calls_many_times_is_searched_once(chat: Entities, monkeypatch: pytest.MonkeyPatch) -> None:
    def init(self: Any, user: str) -> None:
        self.in_a_branch(user)
        self.in_a_branch(user)

    put(chat, "bob")
    deploy_badges(init)
    monkeypatch.setattr(dis, "Bytecode", bytecode := Mock(wraps=dis.Bytecode))
    assert chat.to_frame("badge").badge.isna().all()
    assert [call.args[0].__name__ for call in bytecode.call_args_list] == ["init", "in_a_branch"]


def test_a_new_attribute_of_a_second_base_class_raises(chat: Entities) -> None:
    class Gold:
        def __init__(self: Any) -> None:
            self.badge = "gold"

    def init(self: Any, user: str) -> None:
        Profile.__init__(self, user)
        Gold.__init__(self)

    put(chat, "bob")
    kv.entities(kv.durable(type("Profile", (Profile, Gold), {"__init__": init})), "chat", replace=True)
    with pytest.raises(kv.errors.DurableActorError, match="has not saved badge"):
        chat.to_frame("badge")


def test_a_new_attribute_that_each_branch_sets_raises(chat: Entities) -> None:
    put(chat, "bob")
    deploy_badges(Badges.in_both_branches)
    with pytest.raises(kv.errors.DurableActorError, match="has not saved badge"):
        chat.to_frame("badge")


def test_a_migration_may_set_a_new_attribute_and_a_new_row_shows_it_without_the_class(chat: Entities) -> None:
    put(chat, "ann")
    kv.entities(kv.durable(type("Profile", (WithPlan,), {})), "chat", replace=True)
    put(chat, "bob")
    chat._route.classes.clear()
    with pytest.raises(kv.errors.DurableActorError, match="has not saved plan"):
        chat.to_frame("plan")
    newer = kv.durable(version=2, migrate=lambda old, _: {"plan": "old"} | old)(type("Profile", (WithPlan,), {}))
    assert list(kv.entities(newer, "chat", replace=True).to_frame("plan").plan) == ["old", "free"]


def test_a_deployment_or_a_deletion_during_the_read_mixes_no_versions(
    chat: Entities, monkeypatch: pytest.MonkeyPatch
) -> None:
    def in_cents(old: dict[str, Any], _: int) -> dict[str, Any]:
        return {"tokens": 100 * old["tokens"]}

    put(chat, "ann", "bob", "eve", tokens=1)
    before_first(monkeypatch, "read_ranges", lambda: (deploy(in_cents), put(chat, "ann")))
    with pytest.raises(kv.errors.DurableActorError, match="read again"):
        chat.to_frame("tokens")
    before_first(monkeypatch, "read_ranges", lambda: chat.delete("bob"))
    assert chat.to_frame("tokens").tokens.to_dict() == {"ann": 100, "eve": 100}


def test_a_class_that_was_passed_but_not_deployed_migrates_no_row(chat: Entities) -> None:
    put(chat, "ann", tokens=1)
    deploy(lambda old, _: {"tokens": 100 * old["tokens"]})
    draft = kv.durable(version=2, migrate=lambda *_: {"tokens": -1})(type("Profile", (Profile,), {}))
    assert list(kv.entities(draft, "chat").to_frame("tokens").tokens) == [100]


def test_copies_of_two_versions_without_a_deployment_are_not_mixed(chat: Entities, kv_store: kv.Client) -> None:
    put(chat, "ann", "bob")
    deploy(None)
    put(chat, "ann")
    for user in chat:
        kv.admin.copy_durable(kv_store, f".entities/chat/{user}", f".entities/copies/{user}")
    with pytest.raises(kv.errors.DurableActorError, match=r"versions \[1, 2\].*migrate=False"):
        Entities(chat.store, "copies").to_frame("tokens")


def test_a_copied_entity_has_a_row_before_its_collection_is_deployed(chat: Entities, kv_store: kv.Client) -> None:
    put(chat, "ann")
    kv.admin.copy_durable(kv_store, ".entities/chat/ann", ".entities/copies/ann")
    assert Entities(chat.store, "copies").to_frame().version.to_dict() == {"ann": 1}
