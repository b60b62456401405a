"""Performance guards without a clock: the number of function calls per operation in client and server."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.kv.config import Limits
from raft_actors.kv.protocol.requests import Requests
from raft_actors.kv.server.machine import KVMachine

COUNT = 200
NOT_OURS = {"tests", *sys.stdlib_module_names}


@contextmanager
def calls_at_most(count_max: int) -> Iterator[None]:
    """Checks the calls of this thread, for each of `COUNT` operations. A coroutine that resumes counts again."""
    called: list[str] = []

    def profile(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and frame.f_globals["__name__"].partition(".")[0] not in NOT_OURS:
            called.append(frame.f_code.co_qualname)

    sys.setprofile(profile)
    try:
        yield
    finally:
        sys.setprofile(None)
    assert 0 < len(called) // COUNT <= count_max, sorted(set(called))


@pytest.mark.parametrize(("name", "arguments", "count_max"), [("put", ("a", "x"), 28), ("get", ("a",), 26)])
def test_an_awaited_call(store: kv.Client, name: str, arguments: tuple[str, ...], count_max: int) -> None:
    async def main(call: Callable[..., Any]) -> None:
        await store.aio.put("a", "x")
        with calls_at_most(count_max):
            await asyncio.gather(*[call(*arguments) for _ in range(COUNT)])

    asyncio.run(main(getattr(store.aio, name)))


def test_applying_a_put() -> None:
    machine = KVMachine(Limits())
    put = Requests(group="test", allow_pickle=False, limits=Limits()).put("a", "x", None).data
    machine.apply(1, put)
    with calls_at_most(8):
        machine.apply_batch([put] * COUNT)


def test_applying_a_commit() -> None:
    machine, requests = KVMachine(Limits()), Requests(group="test", allow_pickle=False, limits=Limits())
    commit = requests.commit(kv.version_of("a") >= 0, dict.fromkeys("abc", "x"), {}).data
    machine.apply(1, commit)
    with calls_at_most(37):
        machine.apply_batch([commit] * COUNT)


def test_answering_a_get() -> None:
    machine, requests = KVMachine(Limits()), Requests(group="test", allow_pickle=False, limits=Limits())
    machine.apply(1, requests.put("a", "x", None).data)
    get = requests.get("a", None, None).data
    with calls_at_most(5):
        for _ in range(COUNT):
            machine.query(get)
