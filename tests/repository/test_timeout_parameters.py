"""Every public timeout parameter follows the one rule of docs/guide/calls.md#timeouts."""

from __future__ import annotations

import inspect
import re
from typing import Any

import pytest

import raft_actors
from raft_actors import kv
from raft_actors.serve import AdapterConfig
from tests.support.public_calls import public_calls

UNLIMITED_BY_DEFAULT = re.compile(
    r"(Async)?(Client\.(lock|semaphore|barrier)|Queue\.((put|get)(_async)?|join)|RateLimiter\.take)"
    r"|committed\.__init__"
    r"|Entities\.prune|(Async)?Entities\.map"
)
"""The calls that wait without a limit if the argument is omitted."""


def test_every_timeout_takes_none_and_no_default_of_none_stands_for_a_limit() -> None:
    timeouts = [
        (call, parameter)
        for call, function, _ in public_calls()
        if not call.startswith("AdapterConfig")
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
