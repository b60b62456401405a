"""`help()` of the packages and of the settings is written for a user."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import pydoc
import re
from typing import Any

import pytest

import raft_actors
from raft_actors import analysis, kv

FACTORS = {"": 1, "ms": 1, "KiB": 2**10, "GiB": 2**30, "MiB": 2**20}


@pytest.mark.parametrize(
    "public", [raft_actors, kv, kv.admin, kv.types, analysis, kv.Client], ids=lambda public: public.__name__
)
def test_help_opens_with_an_example_and_a_map_of_names_that_exist(public: Any) -> None:
    opening = "\n".join(pydoc.plain(pydoc.render_doc(public)).splitlines()[:45])
    assert "Example:" in opening
    assert not re.search(r"(Never|Here):", opening)
    items = re.findall(r"^- .*(?:\n  .*)*", inspect.getdoc(public) or "", re.MULTILINE)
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


@pytest.mark.parametrize(
    "name",
    [
        *("", "Group", "Members", "StateMachine", "RaftConfig", "SessionLimits", "analysis", "analysis.Run"),
        *(
            "kv",
            "kv.Client",
            "kv.Config",
            "kv.Limits",
            "kv.types.Claim",
            "kv.types.Lock",
            "kv.types.Semaphore",
            "kv.types.Lease",
        ),
        *(
            "kv.types.Queue",
            "kv.types.Watch",
            "kv.Transaction",
            "kv.types.Barrier",
            "kv.types.Election",
            "kv.types.Counter",
            "kv.types.RateLimiter",
        ),
        *("kv.AsyncClient", "kv.ArchiveConfig", "kv.RestoreConfig", "faults.Faults"),
    ],
)
def test_a_main_name_has_an_example_in_python(name: str) -> None:
    public = pydoc.locate(f"raft_actors.{name}".rstrip("."))
    example = re.search(r"^Example:\n((?:    .*\n|\n)+)", f"{inspect.getdoc(public)}\n", re.MULTILINE)
    assert example
    assert ast.parse(inspect.cleandoc(f"\n{example[1]}")).body
