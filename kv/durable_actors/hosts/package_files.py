"""Lets a process that has only Ray load a durable class (docs/internals/adr/0057, rule 2).

Ray unpickles an actor's class in the actor's process, and in every process that gets a handle. A durable class refers
to raft-actors. So the creator stores the package's files on Ray's head, and the first step of the class's pickle
installs them where they are missing.
"""

from __future__ import annotations

import hashlib
import importlib.util
import io
import operator
import os
import re
import sys
import tempfile
import zipfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

import ray

from raft_actors._version import __version__
from raft_actors.network import ray_internals
from raft_actors.network.actors import connection


class _CallOnLoad:
    """Is unpickled as the result of `function(*args)`."""

    def __init__(self, function: Callable[..., Any], *args: Any) -> None:
        self.__name__ = function.__name__  # Ray asks for the name of what it exports
        self._call = function, args

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


def with_installer(cls: type) -> object:
    """Returns an object that is unpickled as `cls`, after any missing package has been installed."""
    return _CallOnLoad(operator.getitem, (_CallOnLoad(_upload(connection())), cls), 1)


@lru_cache(maxsize=1)
def _upload(connection_name: str | None) -> Callable[[], None]:
    """Stores the files on the head, unless it has them already. Returns the function that installs them."""
    from raft_actors.cluster import packages  # noqa: PLC0415 - only a creator needs it, and every start would pay

    files = {
        f"{package.name}/{file.relative_to(Path(package.path).parent)}": file.read_bytes()
        for package in packages.packages_of(for_buckets=False)
        for file in _files_in(Path(package.path))
    }
    digest = hashlib.sha256()
    for name, data in files.items():
        digest.update(f"{name} {len(data)} ".encode() + data)
    key = f"raft-actors-files-{digest.hexdigest()[:32]}"
    if ray_internals.read_from_head(key) is None:
        buffer = io.BytesIO()
        with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
            for name, data in files.items():
                archive.writestr(name, data)
        ray_internals.write_to_head(key, buffer.getvalue())
    return _installer(key, ray_internals.head_reader(key), packages.OURS, packages.DEPENDENCIES)


def _files_in(path: Path) -> Iterator[Path]:
    if path.is_file():
        yield path
    elif path.is_dir() and path.name != "__pycache__":
        for entry in sorted(path.iterdir()):
            yield from _files_in(entry)


def _installer(
    key: str, download: Callable[[], bytes], ours: str, dependencies: Mapping[str, tuple[int, ...]]
) -> Callable[[], None]:
    """`dependencies`: the oldest usable version of each. The functions below are nested so that they are pickled by
    value. They must not refer to any function or class of raft-actors."""

    def has_ours() -> bool:
        if ours in sys.modules:
            return True
        if (spec := importlib.util.find_spec(ours)) is None or spec.origin is None:
            return False
        if ray.get_runtime_context().get_actor_id() is not None:  # the store would reject an actor of another release
            with suppress(OSError):
                return f'"{__version__}"' in Path(spec.origin).with_name("_version.py").read_text("utf-8")
        return True

    def is_too_old(name: str) -> bool:
        metadata = importlib.import_module("importlib.metadata")
        with suppress(metadata.PackageNotFoundError):
            return tuple(map(int, re.findall(r"\d+", metadata.version(name)))) < dependencies[name]
        return False

    def unpack() -> Path:
        context = ray.get_runtime_context()
        folder = Path(context.get_temp_dir(), context.get_session_name(), key)
        if not folder.exists():
            folder.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
                zipfile.ZipFile(io.BytesIO(download())).extractall(Path(scratch, key))
                with suppress(OSError):  # another process of this node was faster
                    Path(scratch, key).rename(folder)
        return folder

    def install() -> None:
        missing = [name for name in dependencies if importlib.util.find_spec(name) is None]
        if not has_ours():
            missing += [ours, *filter(is_too_old, dependencies)]
        sys.path[:0] = [os.fspath(unpack() / name) for name in missing]

    return install
