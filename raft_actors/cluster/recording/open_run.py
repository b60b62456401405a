"""A note on Ray's head that says where a group's run is being recorded.

The recorder (recorder.py) writes the note, and a shutdown deletes it before it kills the recorder. So a note without a
recorder means that the recording has ended early. No actor could keep the note, because a peak of memory may kill all
of them at once.
"""

from __future__ import annotations

import json
from typing import NamedTuple

import ray.util

from raft_actors.network import ray_internals
from raft_actors.network.actors import find_actor, runtime_context
from raft_actors.network.names import recorder_name


class OpenRun(NamedTuple):
    """A run that no shutdown has completed yet."""

    directory: str
    node: str
    """The address of the node that has the directory."""
    worker_id: str
    """Ray's id of the recorder's process."""

    def describe_early_end(self) -> str:
        """Returns a sentence for a run whose recorder has ended."""
        is_memory_kill = ray_internals.out_of_memory_kill(bytes.fromhex(self.worker_id)) is not None
        cause = "was killed by Ray's memory monitor" if is_memory_kill else "has died"
        return (
            f"the recorder {cause}, so the run in {self.directory} on node {self.node} has ended early and is "
            "incomplete: for a complete run, start the store with record_dir again after its shutdown"
        )


def note_open_run(group: str, directory: str) -> None:
    """Notes that this process records the group's run."""
    run = OpenRun(directory, ray.util.get_node_ip_address(), runtime_context().get_worker_id())
    ray_internals.write_to_head(recorder_name(group), json.dumps(run))


def find_open_run(group: str) -> OpenRun | None:
    if ray_internals.HEAD_STORAGE.find() is None:  # the doctor must still run, to say so
        return None
    note = ray_internals.read_from_head(recorder_name(group))
    return None if note is None else OpenRun(*json.loads(note))


def forget_open_run(group: str) -> None:
    ray_internals.delete_from_head(recorder_name(group))


def recording_problem(group: str) -> str | None:
    """Returns a sentence if the group's recorder has ended without a shutdown; otherwise None."""
    if find_actor(recorder_name(group)) is None and (run := find_open_run(group)):
        return run.describe_early_end()
    return None
