"""What `help()` says is true: the names that it lists exist, and the defaults are those of the code."""

from __future__ import annotations

import dataclasses
import inspect
import re
from typing import Any

import pytest

import raft_actors
from raft_actors import analysis, kv

FACTORS = {"": 1, "ms": 1, "KiB": 2**10, "GiB": 2**30, "MiB": 2**20}


@pytest.mark.parametrize(
    "public", [raft_actors, kv, kv.admin, kv.types, analysis, kv.Client], ids=lambda public: public.__name__
)
def test_help_lists_names_that_exist(public: Any) -> None:
    lists = re.findall(r"(?:^- .*\n?(?:  .*\n?)*)+", inspect.getdoc(public) or "", re.MULTILINE)
    items = lists[:1] if inspect.isclass(public) else lists  # only a class's first list is the index of its methods
    names = set(re.findall(r"`(\w+)`", " ".join(items))) - {"outcome", "retryable", "faults"}  # not exported
    assert len(names) > 5
    assert not {name for name in names if not hasattr(public, name)}


@pytest.mark.parametrize(
    "settings",
    [raft_actors.RaftConfig, raft_actors.SessionLimits, kv.Config, kv.Limits, kv.ArchiveConfig, kv.RestoreConfig],
)
def test_help_explains_each_setting_with_its_unit_and_default(settings: Any) -> None:
    section = (inspect.getdoc(settings) or "").partition("Attributes:\n")[2].partition("\n\n")[0]
    defaults = dict(re.findall(r"^    (\w+): .+?Default: (.+?)\.$", section, re.MULTILINE | re.DOTALL))
    assert list(defaults) == [field.name for field in dataclasses.fields(settings)]
    for name, default in defaults.items():
        value = getattr(settings(), name)
        if type(value) is int and name != "machine_version":
            number, _, unit = default.partition(" ")
            assert int(number.replace(",", "")) * FACTORS[unit] == value, name
            assert (unit == "ms", unit.endswith("iB")) == ("_ms" in name, "bytes" in name), name
