"""Only a few files use Ray's private names, and they do not import them at their top."""

from __future__ import annotations

import ast
import re

import pytest

from tests.support.repository.sources import Source, Sources, parse

HOMES = (
    *(f"raft_actors/network/{part}_internals.py" for part in ("ray", "cli", "local_ray", "serve")),
    "raft_actors/addons/durable_actors/process/actor_internals.py",
    "raft_actors/simulation/ray_calls/internals.py",
)
PRIVATE_PATH = re.compile(r"ray(\.\w+)*\._(?!_)|ray\.(core|experimental|util\.client)\b")
PRIVATE_WORD = re.compile(
    r"__ray(?!_shutdown__)|_ray_|_actor_id$|_map_actor|global_worker|initialize_callable|node:__|SERVE_|RAY_JOB_CONFIG"
)
"""The start of an attribute or string that is private to Ray. `__ray_shutdown__` is a documented hook."""


def private_paths(file: Source) -> set[str]:
    """Returns the private modules of Ray, and private names in its modules, that the file imports or uses."""
    names = [*(each.name for each in file.imports), *(name for name, _ in file.uses)]
    return set(filter(PRIVATE_PATH.match, names))


def private_names(file: Source) -> set[str]:
    """Returns `private_paths`, and the private names that occur as attributes or strings."""
    words = []
    for node in file.nodes:
        match node:
            case ast.Attribute(value=ast.Name(id="self")):
                pass
            case ast.Attribute(attr=word) | ast.Constant(value=str(word)):
                words.append(word)
    return private_paths(file) | {word for word in words if PRIVATE_WORD.match(word) or PRIVATE_PATH.match(word)}


def test_no_other_file_uses_a_private_name(ours: Sources) -> None:
    found = {file.path: names for file in ours.files if file.path not in HOMES and (names := private_names(file))}
    assert not found, f"move these into one of {HOMES}, with a PrivateAPI that says what is lost without them"


def test_ray_internals_imports_no_private_name(ours: Sources) -> None:
    assert [private_paths(file) for file in ours.files if file.path in HOMES] == [set()] * len(HOMES)


@pytest.mark.parametrize(
    "source",
    [
        "from ray._private import worker",
        "from ray.experimental import internal_kv",
        "import ray as r; r.serve._private.api",
        "handle._actor_id",
        "hasattr(cls, '__ray_ready__')",
        "sys.modules['ray._raylet']",
    ],
)
def test_each_kind_of_use_is_found(source: str) -> None:
    assert private_names(parse("kv/example.py", source))
