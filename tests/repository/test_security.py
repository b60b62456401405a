"""The guarantees of SECURITY.md that span several packages.

A group's name cannot escape its directory, servers never unpickle a value, a client writes no durable state, errors
contain no keys or values, and only Ray connects the nodes.
"""

from __future__ import annotations

import asyncio
import pickle
import re
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import cloudpickle
import numpy as np
import pytest
import ray
from click.testing import CliRunner

from raft_actors import analysis, kv
from raft_actors.addons.durable_actors.store import unreserved
from raft_actors.analysis.__main__ import main as raft_analysis
from raft_actors.analysis.plots.page import write_page
from raft_actors.core.types import MemberId
from raft_actors.errors import ConfigError, OperationError
from raft_actors.kv.cli.main import cli
from raft_actors.kv.cli.options import Common
from raft_actors.kv.config import Limits
from raft_actors.kv.pickling import pickles
from raft_actors.kv.protocol.encoded import ValueKind
from raft_actors.kv.server.machine import KVMachine
from raft_actors.network.names import check_group, keeper_name, peer_name
from tests.support.kv.store import Store, to_encoded

SECRET = "hunter2"


class TestNamesCannotLeaveTheirPlace:
    """A group's name becomes part of paths and of actor names."""

    @pytest.mark.parametrize(
        "name", ["", ".", "..", ".x", "a/b", "../x", "a\0b", "a:b", "a b", "a\n", "ä", "x" * 65, b"a", 1]
    )
    def test_an_invalid_group_name_is_rejected(self, name: object) -> None:
        with pytest.raises(ConfigError, match="cannot name a store"):
            check_group(name)

    def test_a_valid_group_name_is_used_unchanged(self) -> None:
        assert check_group("A-z_0.9") == "A-z_0.9"
        assert peer_name("a.b", MemberId(3)) == "raft:a.b:peer:3"
        assert keeper_name("a.b") == "raft:a.b:keeper"


class Custom:
    """No native value: it travels as a pickle."""


class TestServersOpenNoPickle:
    """A pickled value is bytes to every member; only a client that reads it runs its writer's code."""

    def test_writes_snapshots_and_restores_unpickle_nothing(self, monkeypatch: pytest.MonkeyPatch) -> None:
        opened: list[object] = []

        def note(data: object, *_args: object, **_options: object) -> object:
            opened.append(data)
            return None

        store = Store()
        assert to_encoded(Custom()).kind is ValueKind.OPAQUE
        store.put("k", Custom())
        for module in (pickle, cloudpickle, pickles):
            for name in ("loads", "load", "Unpickler"):
                monkeypatch.setattr(module, name, note, raising=False)
        store.append("text", "x")
        store.delete("text")
        again = Store()
        again.machine.restore(memoryview(chunk) for chunk in store.snapshot())
        assert again.page().items.keys() == {"k"}
        assert again.snapshot() == store.snapshot()
        assert not opened
        again.get("k")  # what a client does: so the guard would have seen it
        assert len(opened) == 1


WRITES: dict[str, Callable[[Any, str], Any]] = {
    "put": lambda store, key: store.put(key, 1),
    "append": lambda store, key: store.append(key, []),
    "put_many": lambda store, key: store.put_many({"first": 1, key: 1}),
    "then": lambda store, key: store.commit(then={"first": 1, key: 1}),
    "otherwise": lambda store, key: store.commit(compare=kv.version_of("none") > 0, otherwise={key: 1}),
    "add": lambda store, key: store.counter(key).add(),
    "transaction's put": lambda store, key: store.transact(lambda t: t.put(key, 1)),
    "transaction's add": lambda store, key: store.transact(lambda t: t.add(store.counter(key))),
    "submit_put": lambda store, key: store.submit_put(key, 1).result(),
    "submit_append": lambda store, key: store.submit_append(key, []).result(),
    "submit_put_many": lambda store, key: store.submit_put_many({key: 1}).result(),
    "submit_commit": lambda store, key: store.submit_commit(then={key: 1}).result(),
    "aio.put": lambda store, key: asyncio.run(store.aio.put(key, 1)),
    "aio.append": lambda store, key: asyncio.run(store.aio.append(key, [])),
    "aio.put_many": lambda store, key: asyncio.run(store.aio.put_many({key: 1})),
    "aio.commit": lambda store, key: asyncio.run(store.aio.commit(then={key: 1})),
    "aio.add": lambda store, key: asyncio.run(store.aio.counter(key).add()),
    "aio.transaction": lambda store, key: asyncio.run(put_in_async_transaction(store, key)),
}


async def put_in_async_transaction(store: kv.Client, key: str) -> None:
    async with store.aio.transaction() as transaction:
        transaction.put(key, 1)


class TestAClientWritesNoDurableState:
    """A host unpickles the values under `.durable/`, so a key from a stranger must not lead there."""

    @pytest.mark.parametrize("write", WRITES)
    def test_each_write_rejects_the_prefix_and_no_other(self, write: str, kv_store: kv.Client) -> None:
        for key in (".durable/", ".durable/heads/a", np.str_(".durable/a")):
            with pytest.raises(kv.InvalidArgument, match="reserved for durable actors"):
                WRITES[write](kv_store, key)
        assert kv_store.count() == 0
        for key in (".durable", ".durables/a", "a/.durable/b", "serve/records/a/b"):
            WRITES[write](kv_store, key)
            assert key in kv_store

    def test_reads_and_deletions_stay(self, kv_store: kv.Client) -> None:
        unreserved(kv_store).put_many({f".durable/{name}": 1 for name in "abcd"})
        assert kv_store.get(".durable/a") == kv_store.counter(".durable/a").get() == 1
        kv_store.delete(".durable/a")
        kv_store.commit(compare=kv.value_of(".durable/b") == 1, then={".durable/b": kv.MISSING})
        kv_store.transact(lambda t: t.delete(".durable/c"))
        assert list(kv_store.scan(".durable/")) == [".durable/d"]
        assert kv_store.delete_prefix(".durable/") == 1
        with pytest.raises(kv.InvalidArgument):  # the private view has left the client as it was
            kv_store.put(".durable/a", 1)


class TestTextsHoldNoValues:
    """Errors end in logs: they hold sizes, versions and kinds, never a key or a value."""

    @pytest.mark.parametrize(
        "rejected",
        [
            lambda store: store.put(SECRET * 20, 1),
            lambda store: store.put("k", SECRET * 20),
            lambda store: store.put(SECRET, 1, if_version=3),
            lambda store: store.append(SECRET, 7),
            lambda store: store.append("number", SECRET),
            lambda store: store.put_many({SECRET + str(n): SECRET for n in range(20)}),
        ],
        ids=["long key", "long value", "version", "type", "type of value", "batch"],
    )
    def test_a_rejection_contains_no_key_or_value(self, rejected: Callable[[Store], Any]) -> None:
        store = Store(Limits(key_bytes_max=64, value_bytes_max=64, batch_bytes_max=256))
        store.put("number", 1)
        with pytest.raises(OperationError) as caught:
            rejected(store)
        for text in (str(caught.value), repr(caught.value), repr(caught.value.details)):
            assert SECRET not in text

    @pytest.mark.parametrize("uri", [f"s3:/key:{SECRET}@b", f"s3://key:{SECRET}@b"])
    @pytest.mark.parametrize(
        "command",
        [
            *("load", "dump", "dump --backup", "snapshot save", "snapshot restore", "archive list"),
            *("start --storage-path", "start --restore-from", "start --data-dir", "start --record-dir"),
            *("demo --data-dir", "demo --record-dir", "bench --replay", "recover --from 0 --data-dir"),
            *("bench --drop 0.1 --data-dir", "bench --drop 0.1 --record-dir"),
            *("analysis summary", "analysis check", "analysis report", "analysis compare run", "analysis report run"),
            *("analysis check run --figures", "analysis check run --export", "analysis report run --output"),
        ],
    )
    def test_a_command_repeats_no_secret_of_a_uri(
        self, command: str, uri: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
    ) -> None:
        monkeypatch.setattr(Common, "connected", lambda *_, **__: nullcontext())
        monkeypatch.setattr(ray, "init", lambda *_, **__: pytest.fail("the URI was accepted"))
        monkeypatch.chdir(tmp_path)
        program = raft_analysis if command.startswith("analysis") else cli
        result = CliRunner().invoke(program, [*command.removeprefix("analysis").split(), uri], catch_exceptions=False)
        assert result.exit_code != 0
        assert "URI" in result.output
        assert SECRET not in result.output

    @pytest.mark.parametrize(
        "call",
        [
            analysis.load_run,
            analysis.close_run,
            lambda uri: write_page(uri, "title", "subtitle", []),
            lambda uri: kv.admin.plan_recovery("g", 0, data_dir=uri),
        ],
        ids=["load_run", "close_run", "write_report", "plan_recovery"],
    )
    def test_a_call_that_needs_a_local_path_repeats_no_secret_of_a_uri(self, call: Callable[[str], object]) -> None:
        with pytest.raises(ConfigError, match="takes no URI") as caught:
            call(f"s3://key:{SECRET}@b/run")
        assert SECRET not in str(caught.value)

    def test_an_encoding_error_contains_no_value(self) -> None:
        class Unpicklable:
            def __reduce__(self) -> str:
                raise TypeError(SECRET)

        with pytest.raises(OperationError) as caught:
            to_encoded(Unpicklable())
        assert SECRET not in str(caught.value)

    def test_the_result_of_a_malformed_command_does_not_echo_it(self) -> None:
        machine = KVMachine(Limits())
        assert SECRET.encode() not in machine.apply(1, SECRET.encode())


def test_only_ray_and_the_servers_ports_connect_the_nodes() -> None:
    """So Ray's token and a port's key cover all messages. Two more files only probe a port. A simulation's event loop
    names such calls to reject them, and its members have a `start_server` of their own."""
    network = re.compile(r"AF_INET|create_connection|open_connection|(start|create)_server|socket\.socket\(\)")
    simulated = re.compile(r"(def |self\.|member\.)(re)?start_server|.* = _reject_io")
    root = Path(__file__).parents[2]
    files = [file for package in ("raft_actors", "kv", "analysis") for file in (root / package).rglob("*.py")]
    texts = {file: file.read_text() for file in files}
    texts |= {file: simulated.sub("", texts[file]) for file in (root / "raft_actors" / "simulation").rglob("*.py")}
    assert {file.name for file, text in texts.items() if network.search(text)} == {
        "connections.py",
        "worker_ports.py",
        "ray_connection.py",
        "local_ray_internals.py",
    }
