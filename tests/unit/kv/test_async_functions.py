"""A call that takes a plain function rejects an async one, also behind a decorator, before any of it has run."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from raft_actors import kv
from tests.support.addons.tasks import behind_a_decorator


def call_a_durable_method(store: kv.Client, function: Callable[..., Any]) -> Any:
    @kv.durable()
    class Actor:
        method = function

    return Actor().method()


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda store, function: store.transact(function), kv.errors.UseAio),
        (lambda store, function: store.election("x").run(function), kv.errors.UseAio),
        (lambda store, function: store.wait_for("missing", function), kv.InvalidArgument),
        (lambda store, function: asyncio.run(store.aio.wait_for("missing", function)), kv.InvalidArgument),
        (call_a_durable_method, kv.InvalidArgument),
    ],
    ids=["transact", "election", "wait_for", "aio.wait_for", "durable"],
)
def test_a_hidden_coroutine_is_rejected(kv_store: kv.Client, call: Callable[..., Any], error: type[Exception]) -> None:
    async def function(_: object) -> None:
        pytest.fail("the coroutine has run")

    with pytest.raises(error, match=r"async|await"):
        call(kv_store, behind_a_decorator(function))
