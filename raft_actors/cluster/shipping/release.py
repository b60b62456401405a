"""Keeps this release's files on Ray's head, for nodes with another release or none.

For example, a store runs 1.1.0, and next week's workers have an image with 1.1.1. A member on such a worker first calls
an *installer*, which unpacks the files of 1.1.0 and puts them on `sys.path`. Durable actors do the same.

The nested functions below are pickled by value. They must not refer to any function or class of raft-actors, except
`is_usable`, which travels in the same way.

The process that creates the actors calls `upload`, which stores one zip file on the head. Each actor then gets an
`installer`, which calls an `unpacker` only if the actor's process lacks something.
"""

from __future__ import annotations

import hashlib
import importlib.util
import io
import os
import sys
import tempfile
import zipfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import ray

from raft_actors.cluster.shipping.packages import DEPENDENCIES, OURS, RELEASE_PREFIX, is_usable, packages_of
from raft_actors.network import ray_internals
from raft_actors.network.actors import connection


def upload() -> str:
    """Stores raft-actors and its dependencies on the head, unless the head has them already. Returns their key."""
    return _upload(connection())


@lru_cache(maxsize=1)
def _upload(connection_name: str | None) -> str:
    files = {
        f"{package.name}/{file.relative_to(Path(package.path).parent)}": file.read_bytes()
        for package in packages_of(for_buckets=False)
        for file in _files_in(Path(package.path))
    }
    digest = hashlib.sha256()
    for name, data in files.items():
        digest.update(f"{name} {len(data)} ".encode() + data)
    key = f"{RELEASE_PREFIX}{digest.hexdigest()[:32]}"
    if ray_internals.read_from_head(key) is None:
        buffer = io.BytesIO()
        with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
            for name, data in files.items():
                archive.writestr(name, data)
        ray_internals.write_to_head(key, buffer.getvalue())
    return key


def _files_in(path: Path) -> Iterator[Path]:
    if path.is_file():
        yield path
    elif path.is_dir() and path.name != "__pycache__":
        for entry in sorted(path.iterdir()):
            yield from _files_in(entry)


def unpacker(key: str) -> Callable[[], Path]:
    """Returns a function that unpacks the files once on its node. The package NAME is then at RESULT/NAME/NAME."""
    download = ray_internals.head_reader(key)

    def unpack() -> Path:
        context = ray.get_runtime_context()
        folder = Path(context.get_temp_dir(), context.get_session_name(), f"{key}-{os.geteuid()}")
        if not folder.exists():
            folder.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
                zipfile.ZipFile(io.BytesIO(download())).extractall(Path(scratch, key))
                with suppress(OSError):  # another process of this node was faster
                    Path(scratch, key).rename(folder)
        if folder.lstat().st_uid != os.geteuid():
            raise PermissionError(f"{folder} belongs to another user, so no code is imported from it: delete it")
        return folder

    return unpack


def installer(key: str, *, owns_process: bool = False) -> Callable[[], None]:
    """Returns a function that installs whatever its process lacks.

    The installer puts the uploaded raft-actors on `sys.path` if the node has none. In an actor it also does so if the
    node has another release. Missing dependencies are added in the same way.

    Ray may give an actor a process in which a task has already imported the node's own release. The installer unloads
    that release only if no client of a store can be using it: either `raft_actors.kv` was never imported, or the actor
    is one of ours (`owns_process`), such as a member.
    """
    unpack = unpacker(key)

    def has_ours() -> bool:
        """Whether this process can do without the uploaded raft-actors. May unload another release's modules."""
        is_actor = ray.get_runtime_context().get_actor_id() is not None
        if not is_actor or (f"{OURS}.kv" in sys.modules and not owns_process):
            return (spec := importlib.util.find_spec(OURS)) is not None and spec.origin is not None
        if not is_usable(OURS):  # the store would reject an actor of another release
            for name in [name for name in sys.modules.copy() if name.partition(".")[0] == OURS]:
                del sys.modules[name]
        return is_usable(OURS)

    def install() -> None:
        missing = [] if has_ours() else [OURS]
        will_do = is_usable if missing or owns_process else importlib.util.find_spec  # a user's process keeps its own
        missing += [name for name in DEPENDENCIES if not will_do(name)]
        sys.path[:0] = [os.fspath(unpack() / name) for name in missing]

    return install
