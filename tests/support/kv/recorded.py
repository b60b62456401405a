"""Lets durable objects on a store in memory record, as they do on a store that was started with `record_dir`."""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import partial
from unittest import mock

from raft_actors.kv import discovery
from raft_actors.kv.client import Client
from raft_actors.recording.recorder import Recorder


def recording_into(recorder: Recorder) -> AbstractContextManager[object]:
    """Gives the recorder to each client that `kv.connect` returns during the block."""
    return mock.patch.object(discovery, "Client", partial(Client, record=recorder))
