"""Starts a temporary store, and waits until all its members have caught up."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from raft_actors import kv
from raft_actors.kv.cli.bench_faults import is_whole
from raft_actors.kv.cli.demo_setup import StatusPoller, ended_afterwards, fresh_directory, fresh_name


@contextmanager
def fresh_store(purpose: str, *, members: int = 3, **options: Any) -> Iterator[kv.Client]:
    """A new store with a new directory, both gone afterwards. Takes and raises what `kv.start` does."""
    name, directory = fresh_name(purpose), fresh_directory(purpose)
    try:
        with ended_afterwards(name), kv.start(name, members=members, data_dir=str(directory), **options) as store:
            yield store
    finally:
        shutil.rmtree(directory)


def wait_until_whole(watch: StatusPoller, members: int, timeout_s: float) -> kv.types.Status:
    """The status once all members follow one leader and have caught up with what it had committed by then.

    Raises `NotInTime`.
    """
    led = watch.wait_for(lambda status: status.leader is not None, "a leader", timeout_s)
    committed = max(member.commit_index or 0 for member in led.members)
    return watch.wait_for(lambda status: is_whole(status, members, committed), "all members in step", timeout_s)
