"""A real store on Ray that exists for the duration of a `with` block."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import ray

from raft_actors.client.discovery import group_options
from raft_actors.common.checks import typed
from raft_actors.errors import ConfigError, RaftActorsError, UnknownStore
from raft_actors.kv import stand_ins
from raft_actors.kv.client import Client
from raft_actors.kv.config import Config
from raft_actors.kv.discovery import TIMEOUT_S
from raft_actors.kv.lifecycle import shutdown, start
from raft_actors.network.local_ray import local_ray


@typed
@contextlib.contextmanager
def ray_store(name: str = "default", *, config: Config | None = None, **options: Any) -> Iterator[Client]:
    """Provides an empty store on Ray, and removes it with its data afterwards: `with ray_store("jobs") as store:`.

    It uses the Ray cluster that this process is connected to. If there is none, it starts a local Ray for the block.
    The clients and durable objects that this process creates for the store end with the block.

    Args:
        name: The store's name.
        config: The store's timing, sizes and limits. Defaults to `Config()`. The data may be on any file system.
        options: Further arguments of `kv.start`, except `data_dir`: the data is stored in a temporary directory.

    Raises:
        ConfigError: A store with this name is already running (it is left untouched), an in-memory store answers to
            this name, or an option is invalid.
        StartTimeout: The store did not start in time. Everything that was started is removed.
    """
    if isinstance(stand_ins.scope_of(name), stand_ins.InMemory):
        raise ConfigError(
            f"cannot start the test store {name!r} on Ray, because a store in memory answers to that name: use "
            "kv_store or kv_ray_store in a test, not both"
        )
    config = replace(config or Config(), allow_unsafe_data_dir=True)  # temporary folders are often in memory
    with contextlib.ExitStack() as stack:
        data_dir = stack.enter_context(tempfile.TemporaryDirectory(prefix="raft-actors-"))
        stack.enter_context(connected_ray())
        scope = stack.enter_context(stand_ins.scoped_on_ray(name))
        try:
            client = start(name, config=config, data_dir=data_dir, **options)
        except BaseException:  # after a timeout or Ctrl-C the actors keep running, and would block the name
            with contextlib.suppress(RaftActorsError):
                _remove(name, data_dir)
            raise
        stack.callback(_remove, name, data_dir)
        stack.callback(scope.end)
        with client:
            yield client


@contextlib.contextmanager
def connected_ray() -> Iterator[None]:
    """Starts a local Ray for the block, unless this process is connected already."""
    with contextlib.nullcontext() if ray.is_initialized() else local_ray():
        yield


def _remove(name: str, data_dir: str) -> None:
    """Removes the store only if it uses this data directory. The code under test may have stopped the store or Ray, or
    may have connected to a cluster whose data matters."""
    if ray.is_initialized():
        with contextlib.suppress(UnknownStore):
            if group_options(name, TIMEOUT_S).get("data_dir") == data_dir:
                shutdown(name, delete_data=True)
