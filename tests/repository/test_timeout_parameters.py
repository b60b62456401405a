"""Every public timeout parameter follows the one rule of docs/reference/calls.md#timeouts."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from typing import Any

import pytest

import raft_actors
from raft_actors import analysis, faults, kv, optuna
from raft_actors.kv import testing
from raft_actors.serve import AdapterConfig

UNLIMITED_BY_DEFAULT = re.compile(
    r"(Async)?(Client\.(lock|semaphore|barrier)|Queue\.((put|get)(_async)?|join)|RateLimiter\.take)"
    r"|committed\.__init__"
    r"|Entities\.prune|(Async)?Entities\.map"
)
"""The calls that wait without a limit if the argument is omitted."""


def public_calls() -> Iterator[tuple[str, Any]]:
    for package in (raft_actors, kv, kv.admin, kv.types, faults, analysis, testing, optuna):
        for name in package.__all__:
            public = getattr(package, name)
            if inspect.isfunction(public):
                yield f"{package.__name__}.{name}", public
            elif inspect.isclass(public):
                for attribute, method in inspect.getmembers(public, inspect.isfunction):
                    if attribute == "__init__" or not attribute.startswith("_"):
                        yield f"{name}.{attribute}", method


def test_every_timeout_takes_none_and_no_default_of_none_stands_for_a_limit() -> None:
    timeouts = [
        (call, parameter)
        for call, function in public_calls()
        for parameter in inspect.signature(function).parameters.values()
        if re.fullmatch(r"timeout|(\w+_)?timeout_s", parameter.name)
    ]
    assert len(timeouts) > 150
    for call, parameter in timeouts:
        expected = "float | UseDefault | None" if parameter.default is kv.USE_DEFAULT else "float | None"
        assert parameter.annotation == expected, (call, parameter)
        assert (parameter.default is None) == bool(UNLIMITED_BY_DEFAULT.fullmatch(call)), (call, parameter)


@pytest.mark.parametrize("setting", ["timeout_s", "store_full_timeout_s"])
def test_a_setting_that_needs_a_limit_rejects_none(setting: str) -> None:
    given: dict[str, Any] = {setting: None}
    with pytest.raises(raft_actors.ConfigError, match=f"{setting}=None must be seconds"):
        AdapterConfig(store="jobs", **given)
