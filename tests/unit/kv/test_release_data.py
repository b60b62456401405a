"""Replays the stored data of each release since 1.0.0, and expects the results that the release recorded.

The newest data must also contain every kind of command and state, so that later releases are tested against all.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from raft_actors.core.entries import Command, Configuration, Noop
from raft_actors.kv.protocol.commands import ConditionKind, Opcode, decode_commit
from raft_actors.kv.protocol.encoded import ITEM, SETTINGS, ValueKind
from raft_actors.kv.protocol.names import NameKind
from raft_actors.kv.protocol.transactions import decode_transact
from raft_actors.kv.server import machine
from raft_actors.kv.server.key_records import HEAD
from raft_actors.kv.server.names import parse_settings
from raft_actors.kv.server.queue_entries import EntryState, is_index, parse_entry
from tests.support.releases import RELEASES, ReleaseData
from tests.support.releases.replay import History, content_of, format_numbers, histories, outcomes, vocabulary

ADD_DATA = "add it to tests/support/releases/workload.py, raise the version, and run `make release-data`"
SUPERSEDED = {opcode for opcode in Opcode if f"{opcode.name}_V2" in Opcode.__members__}
"""The commands that only older logs hold."""
COMMANDS = {opcode for opcode, (command, _) in machine._DISPATCH.items() if command is not machine._reject}
"""The other opcodes are only queries, which are never stored."""


@pytest.mark.parametrize("release", RELEASES)
def test_old_commands_have_their_old_results(release: str, tmp_path: Path) -> None:
    data = ReleaseData.unpack(release, tmp_path)
    found, expected = outcomes(histories(data)), data.facts["outcomes"]
    assert expected["copy"] == expected["older snapshot"]
    assert found == expected


@pytest.mark.parametrize("release", RELEASES)
def test_numbers_keep_their_meaning_and_new_ones_raise_the_formats(release: str, tmp_path: Path) -> None:
    facts = ReleaseData.unpack(release, tmp_path).facts
    released = facts["vocabulary"]
    for kind, numbers in released.items():
        assert numbers.items() <= vocabulary()[kind].items()
    added = {(kind, name) for kind, names in vocabulary().items() for name in names.keys() - released.get(kind, {})}
    if added - {("Opcode", opcode.name) for opcode in set(Opcode) - COMMANDS}:
        stale = [name for name, number in format_numbers().items() if number <= facts["formats"][name]]
        assert not stale, f"{release} would skip the new commands in silence: raise these format numbers"


@pytest.fixture(scope="module")
def found(tmp_path_factory: pytest.TempPathFactory) -> dict[str, History]:
    return histories(ReleaseData.unpack(RELEASES[-1], tmp_path_factory.mktemp("release")))


class TestTheNewestData:
    @pytest.mark.parametrize("name", ["directory", "older snapshot"])
    def test_the_data_has_every_kind_of_command(self, found: dict[str, History], name: str) -> None:
        commands = found[name].commands()
        handled = set(COMMANDS)
        if name == "directory":  # a generation's first command lies before its snapshot
            handled.remove(Opcode.SKIP)
        assert handled - SUPERSEDED - {Opcode(command[0]) for command in commands} == set(), ADD_DATA
        assert set(ConditionKind) - set(condition_kinds(commands)) == set(), ADD_DATA
        assert {type(entry.payload) for entry in found[name].entries} == {Command, Configuration, Noop}

    @pytest.mark.parametrize("name", ["directory", "backup", "copy"])
    def test_the_data_has_every_kind_of_state(self, found: dict[str, History], name: str) -> None:
        content = content_of(found[name])
        blocks = list(content.blocks)
        records = {key: record for block in blocks for key, record in zip(block.keys, block.records, strict=True)}
        assert {record[HEAD.size] for record in records.values()} == set(ValueKind), ADD_DATA
        entries = [parse_entry(key) for key in records if key.startswith(ITEM) and not is_index(key)]
        assert {entry.state for entry in entries} == set(EntryState), ADD_DATA
        settings = [parse_settings(key, each[HEAD.size :]) for key, each in records.items() if key.startswith(SETTINGS)]
        assert {kind for kind, _, _ in settings} == set(NameKind), ADD_DATA
        assert any(block.leased for block in blocks)
        assert any(block.expiring for block in blocks)
        assert {bool(lease.wait_queue) for lease in content.leases} == {False, True}
        assert content.rates
        assert all(content.key_clock)


def condition_kinds(commands: Iterable[bytes]) -> Iterator[ConditionKind]:
    for command in commands:
        if command[0] in (Opcode.COMMIT, Opcode.TRANSACT):
            commit = command if command[0] == Opcode.COMMIT else decode_transact(command).commit
            yield from (kind for kind, _, _ in decode_commit(commit)[0])
