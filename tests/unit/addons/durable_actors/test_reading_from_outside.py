"""`kv.read_durable` returns the attributes of built-in data, even if it cannot unpickle the other attributes.

The command line reads in this way, with `allow_pickle=False`.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from dataclasses import dataclass
from typing import NamedTuple

import pytest

from raft_actors import kv
from tests.support.addons.differential.subjects import SUBJECTS, Subject

pytestmark = pytest.mark.usefixtures("rig")


def test_objects_of_classes_that_cannot_be_imported_hide_no_other_attribute() -> None:
    class Tier(enum.Enum):
        FREE = 1

    @dataclass(slots=True)
    class Account:
        tier: Tier = Tier.FREE

    class Pair(NamedTuple):
        first: int

    class Rows(list[int]):
        pass

    @kv.durable
    class Meter:
        def __init__(self) -> None:
            self.accounts = defaultdict(Account, ann=Account())
            self.pairs, self.rows, self.by_tier, self.kind = {Pair(1)}, Rows([1, 2]), {Tier.FREE: 1}, Account
            self.totals = {"ann": [7]}

    Meter()
    state = kv.read_durable(kv.connect(allow_pickle=False), "it")
    assert state.pop("totals") == {"ann": [7]}
    assert [type(value) for value in state.values()] == [kv.types.Encoded] * 5


@pytest.mark.long
@pytest.mark.parametrize("subject", [each for each in SUBJECTS.values() if not each.is_async], ids=repr)
def test_every_style_of_class_can_be_read(subject: Subject) -> None:
    subject.durable()(*subject.constructor_arguments(is_durable=True))
    reader = kv.connect(allow_pickle=False)
    assert tuple(sorted(kv.read_durable(reader, "it"))) == kv.list_durable(reader)[0].fields
