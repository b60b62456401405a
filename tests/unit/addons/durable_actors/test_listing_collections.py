"""`kv.list_durable`, the doctor and the report show a collection of entities as one row."""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any

import pandas as pd
import pytest

from raft_actors import analysis, kv
from raft_actors.addons.durable_actors.admin import listing
from raft_actors.addons.durable_actors.cli.findings import stored_findings
from raft_actors.addons.durable_actors.collection_keys import PLANS, PROTOCOL, CollectionPlan, HostStatus, status_prefix
from raft_actors.addons.durable_actors.layout import ActorKeys, ActorManifest, ActorNotes, LoggedWarning
from raft_actors.addons.durable_actors.messages.stored import (
    StoredMessage,
    failed_message_key,
    new_message_key,
    timer_key,
)
from raft_actors.addons.durable_actors.store import unreserved
from raft_actors.recording.schema import CALL_PHASES
from tests.support.addons.durable import DurableRig

IDS = [f"user {number}" for number in range(9)]
NOTES = ActorNotes({}, {"name": LoggedWarning(time.time(), "a warning", is_event=False)})


def plan(hosts: int) -> CollectionPlan:
    fixed: dict[str, Any] = {"code": "", "is_async": False, "methods": {"remind": "call"}, "idle_s": 1, "live_max": 1}
    return CollectionPlan(generation="new", hosts=hosts, class_name="Session", version=3, protocol=PROTOCOL, **fixed)


@pytest.fixture(autouse=True)
def ray_states(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Stores the collection "chat" between two actors. Each entity has an overdue message and a later one."""
    manifest = ActorManifest(class_name="Session", version=3, attributes_subtree="f", records_subtree="r").encode()
    unreserved(store).put_many({ActorKeys(key).manifest: manifest for key in (".a", "z")})
    for key in (f".entities/chat/{each}" for each in IDS):
        keys = ActorKeys(key)
        timers = {
            timer_key(key, str(due_ms)): StoredMessage(due_ms, "remind", b"", None).encode() for due_ms in (1, 2**45)
        }
        unreserved(store).put_many({keys.manifest: manifest, keys.prefix("f") + "a/name": b"12345", **timers})
    unreserved(store).put(PLANS + "chat", plan(2).encode())
    for index, actor in enumerate("ab"):
        unreserved(store).put(f"{status_prefix('chat')}{index}", HostStatus("new", actor, 2, 0, 1, NOTES).encode())
    states = {"a": "ALIVE", "b": "ALIVE"}
    monkeypatch.setattr(
        listing, "_ask_ray", lambda _, ids: {each: SimpleNamespace(state=states[each], restarts=1) for each in ids}
    )
    return states


def summary(store: kv.Client) -> tuple[Any, ...]:
    [row] = kv.list_durable(store, ".entities/ch")
    return row.status, row.live, row.sleeping, row.overdue, row.failing


def test_a_collection_is_one_row_unless_the_prefix_names_it(store: kv.Client) -> None:
    before, row, after = kv.list_durable(store)
    assert (before.key, before.live, after.key) == (".a", None, "z")
    assert (row, row.restarts, row.size_bytes) == (kv.types.DurableState(".entities/chat", "Session", 3, ()), 2, 45)
    assert summary(store) == ("running", 4, 5, 0, 2)
    entities = kv.list_durable(store, ".entities/chat/")
    assert (len(entities), sum(each.quota_bytes for each in entities)) == (9, row.quota_bytes)
    assert [each.key for each in kv.list_durable(store, "z")] == ["z"]


def test_a_listing_jumps_over_the_entities(rig: DurableRig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listing, "ACTORS_AT_ONCE", 2)
    with kv.connect(allow_pickle=False) as store:
        assert [each.key for each in listing.listed_actors(store)] == [".a", "z"]
    assert sum(request.op == "scan" for request in rig.sent) == 3


def test_the_doctor_names_failing_messages_and_each_warning_once() -> None:
    problems, [failing, warning] = stored_findings("default", 30)
    assert not problems
    assert failing.startswith("collection 'chat' (Session) has messages that have raised and will run again, 2 in all")
    assert warning.startswith("durable actor '.entities/chat' logged")


def test_the_messages_of_a_dead_host_are_counted_in_the_store(store: kv.Client, ray_states: dict[str, str]) -> None:
    ray_states["b"] = "DEAD"
    overdue = sum(map(plan(2).host_of, IDS))
    assert summary(store) == ("dead", 2, 7, overdue, 1)
    lost, late = stored_findings("default", 30)[0]
    assert lost == "collection 'chat' (Session) has lost 1 of its 2 hosts (host 1): call kv.entities to start its hosts"
    assert f"due for over a minute, {overdue} in all" in late


def test_the_doctor_names_failed_messages_and_those_without_a_collection_or_a_method(store: kv.Client) -> None:
    credit = StoredMessage(0, "credit", b"", "ann", sent_ms=2**45)
    raised = credit._replace(attempts=1, error="KeyError (wallet.py:3)")
    ann, actor = ".entities/chat/ann", "z"
    stored = {
        new_message_key(".entities/caht/ann", is_own=False): credit,
        new_message_key(ann, is_own=False): credit,
        timer_key(ann, "private"): credit._replace(method="_tick", sender=None),
        failed_message_key(ann, raised): raised._replace(equal_count=4),
        timer_key(actor, "tick"): raised._replace(sender=None),
    }
    unreserved(store).put_many({key: message.encode() for key, message in stored.items()})
    (no_collection, no_method), (_, failed, raising, _) = stored_findings("default", 30)
    assert no_collection.startswith("'.entities/caht' has messages to credit, 1 in all, such as for '.entities/caht/an")
    assert "collection does not exist" in no_collection
    assert no_method.endswith("has it, or remove them with `raft-kv --name default messages .entities/chat`")
    assert "4 in all, such as for '.entities/chat/ann', with KeyError (wallet.py:3). They have failed" in failed
    assert raising.startswith("'z' has messages to credit")
    for key in (".entities/caht", ".entities/chat", "z"):
        for each in (each for each in kv.admin.list_messages(store, key) if each.method == "credit"):
            for _ in range(each.count):
                kv.admin.remove_message(store, each.target, each.id)
    assert [len(each) for each in stored_findings("default", 30)] == [0, 2]


def test_a_stopped_collection_has_only_inactive_entities(store: kv.Client) -> None:
    unreserved(store).put(PLANS + "chat", plan(0).encode())
    assert summary(store) == ("dead", 0, 9, 9, 0)


def test_the_tables_of_a_report_have_one_actor_for_a_collection() -> None:
    keys = [".entities/chat/ann", ".entities/chat/a/b", "app/chat/ann"]
    columns = {"class_name": "Session", "method": "say", "error": None, "bytes": 5, "attributes": '{"name": 5}'}
    rows = pd.DataFrame({"key": keys, **columns, "result_bytes": 0, **dict.fromkeys(["total_ms", *CALL_PHASES], 1.0)})
    times, writes = analysis.call_times(rows), analysis.attribute_writes(rows)
    expected = [[".entities/chat", 2], ["app/chat/ann", 1]]
    assert times[["key", "count"]].to_numpy().tolist() == writes[["key", "commits"]].to_numpy().tolist() == expected
