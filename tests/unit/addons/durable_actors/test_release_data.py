"""The durable states in each release's data load, and can be written in the newest format."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.layout import ENTITIES, ActorKeys
from raft_actors.addons.durable_actors.store import unreserved
from raft_actors.kv.server.key_records import HEAD
from tests.support.kv.waiters import LONG_S
from tests.support.releases import RELEASES, ReleaseData
from tests.support.releases.replay import content_of, history_of_backup


class Heir:
    """An entity that continues from any state."""

    def __init__(self, _: str) -> None:
        pass

    def keep(self, text: str) -> None:
        self.text = text


@pytest.mark.long
@pytest.mark.parametrize("release", RELEASES)
def test_old_durable_states_keep_their_values_in_bundles(release: str, tmp_path: Path, kv_store: kv.Client) -> None:
    for block in content_of(history_of_backup(ReleaseData.unpack(release, tmp_path))).blocks:
        for key, record in zip(block.keys, block.records, strict=True):
            if key.startswith(b".durable/"):
                unreserved(kv_store).put(key.decode(), kv.types.Encoded(record[HEAD.size :]))

    def read(key: str) -> dict[str, Any]:
        state = kv.read_durable(kv_store, key)
        return state | {"replay": [array.tolist() for array in state.get("replay", ())]}

    states = [state for state in kv.list_durable(kv_store) if not state.key.startswith(ENTITIES)]
    assert states
    for state in states:
        target = f".entities/{state.key}/heir"
        kv.admin.copy_durable(kv_store, state.key, target)
        heirs = kv.entities(kv.durable(type(state.class_name, (Heir,), {})), state.key)
        heirs["heir"].keep.remote("word " * 500).result(LONG_S)
        assert kv_store.get(ActorKeys(target).manifest)["format"] == 8
        assert read(target) == read(state.key) | {"text": "word " * 500}
