"""Objects that Python's own pickle handles, and that the rules for enums, records and subclasses must not break."""

from __future__ import annotations

import enum
import random
from dataclasses import dataclass
from typing import Any

import pytest

from raft_actors.kv.pickling import pickles


class Access(enum.Flag):
    NONE = 0
    READ = 1
    WRITE = 3
    RUN = 4


class Mode(enum.IntFlag):
    READ = 1
    WRITE = 3


class UpperCaseLookUp(enum.EnumType):
    def __getitem__(cls, name: str) -> Any:
        return super().__getitem__(name.upper())


class Color(enum.Enum, metaclass=UpperCaseLookUp):
    red = 1


@dataclass(frozen=True, slots=True, eq=False)
class Node:
    children: tuple[Node, ...] = ()
    parent: Node | None = None

    def __post_init__(self) -> None:
        for child in self.children:
            object.__setattr__(child, "parent", self)


class CountingRandom(random.Random):
    def __init__(self) -> None:
        self.seeds = 0
        super().__init__()

    def seed(self, *args: Any, **kwargs: Any) -> None:
        self.seeds += 1
        super().seed(*args, **kwargs)


def copied(value: Any) -> Any:
    return pickles.loads(pickles.dumps(value))


@pytest.mark.parametrize(
    "member",
    [*Access.__members__.values(), Access(5), Access(7), Mode.WRITE, Mode(8), Mode(9), Color.red],
    ids=repr,
)
def test_a_member_of_an_enum_comes_back(member: enum.Enum) -> None:
    assert copied(member) is member


def test_frozen_records_may_form_a_cycle() -> None:
    root = copied(Node((Node(),)))
    assert root.children[0].parent is root


def test_a_load_does_not_call_the_seed_method_of_a_subclass() -> None:
    copy = copied(original := CountingRandom())
    assert (copy.seeds, copy.random()) == (1, original.random())
