"""Each release's pickles of our public classes still load. A class that has moved needs a row in renamed.py."""

from __future__ import annotations

import base64
import inspect
import json
from collections.abc import Iterator
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.kv.protocol.encoded import Encoded
from tests.support.releases import RELEASES, pickles

WITH_PICKLES = [release for release in RELEASES if release != "1.0.0"]
RENAMED = {"UnknownGroup": "UnknownStore"}


@pytest.fixture(params=WITH_PICKLES)
def released(request: pytest.FixtureRequest) -> dict[str, dict[str, str]]:
    return dict(json.loads((pickles.FOLDER / f"{request.param}{pickles.SUFFIX}").read_text()))


def load(stored: str) -> Any:
    return kv.decode(Encoded(base64.b64decode(stored)))


def contents(value: Any) -> Any:
    """Takes an object apart as a pickler does, because handles and errors have no `==`."""
    if type(value) is int and value > 10**15:
        return "a version"  # a store's first version is its time of creation, so ids of leases and items differ
    if type(value) in (type(None), bool, int, float, str, bytes) or inspect.isclass(value) or inspect.isroutine(value):
        return value
    if type(value) is dict:
        return {key: contents(each) for key, each in value.items()}
    if type(value) in (list, tuple) or isinstance(value, Iterator):
        return [contents(each) for each in value]
    return contents(value.__reduce_ex__(5))


def test_a_stored_class_loads_as_the_class_of_that_name(released: dict[str, dict[str, str]]) -> None:
    current = pickles.public_classes()
    assert len(released["classes"]) > 150
    assert {name: load(stored) for name, stored in released["classes"].items()} == {
        name: current[RENAMED.get(name, name)] for name in released["classes"]
    }


def test_a_stored_instance_loads_like_one_that_this_release_stored(released: dict[str, dict[str, str]]) -> None:
    with pickles.instances() as current:
        assert current.keys() == pickles.public_classes(pickles.WITH_INSTANCES).keys() - pickles.WITHOUT_INSTANCES
        assert len(released["instances"]) > 100
        for name, stored in released["instances"].items():
            assert contents(load(stored)) == contents(load(pickles.stored(current[RENAMED.get(name, name)]))), name
