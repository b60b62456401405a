"""A lock's fence in a FastAPI application on Ray, where Starlette runs each step of a request in another context."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import logging.handlers
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
import ray

fastapi = pytest.importorskip("fastapi")

from raft_actors import kv  # noqa: E402

pytestmark = [pytest.mark.libraries, pytest.mark.cluster, pytest.mark.usefixtures("whole_ray")]


def application(store: kv.Client) -> Any:
    app = fastapi.FastAPI()

    def locked() -> Iterator[kv.types.Permit]:
        with store.lock("dependency") as held:
            yield held

    @app.get("/blocking")
    def blocking() -> Any:
        def steps() -> Iterator[str]:
            with store.lock("blocking") as held:
                yield str(held.id)
                store.put("blocking", "first holder")

        return fastapi.responses.StreamingResponse(steps())

    @app.get("/coroutine")
    def coroutine() -> Any:
        async def steps() -> AsyncIterator[str]:
            async with store.aio.lock("coroutine") as held:
                yield str(held.id)
                await store.aio.put("coroutine", "first holder")

        return fastapi.responses.StreamingResponse(steps())

    @app.get("/dependency", dependencies=[fastapi.Depends(locked)])
    def dependency() -> None:
        store.put("dependency", "unfenced")

    return app


@ray.remote(num_cpus=0)
def take_over(name: str, lease_id: int) -> None:
    store = kv.connect("running")
    assert store.end_lease(lease_id)
    with store.lock(name):
        store.put(name, "successor")


@ray.remote(num_cpus=0)
def serve_once(name: str, *, is_lost: bool) -> tuple[object, list[str], list[str]]:
    """Returns the key's value after one request, the classes of its errors, and the logged warnings."""
    store, errors, log = kv.connect("running"), [], logging.handlers.BufferingHandler(100)

    async def send(message: dict[str, Any]) -> None:
        if is_lost and message.get("body"):
            ray.wait([take_over.remote(name, int(message["body"]))])  # stalls the event loop too

    async def main() -> None:
        asgi = {"spec_version": "2.4"}
        request = {
            "type": "http",
            "asgi": asgi,
            "method": "GET",
            "path": f"/{name}",
            "query_string": b"",
            "headers": [],
        }
        try:
            await application(store)(request, asyncio.Event().wait, send)
        except (kv.LeaseEnded, asyncio.CancelledError) as error:
            errors.append(type(error).__name__)

    with contextlib.ExitStack() as stack:
        logging.getLogger("raft_actors").addHandler(log)
        stack.callback(logging.getLogger("raft_actors").removeHandler, log)
        asyncio.run(main())
    return store.get(name), errors, [record.getMessage() for record in log.buffer]


@pytest.mark.parametrize("name", ["blocking", "coroutine"])
def test_a_streaming_response_does_not_overwrite_its_successor(name: str) -> None:
    assert ray.get(serve_once.remote(name, is_lost=False)) == ("first holder", [], [])
    assert ray.get(serve_once.remote(name, is_lost=True)) == ("successor", ["LeaseEnded"], [])


def test_a_lock_in_a_blocking_dependency_warns() -> None:
    _, errors, [warning] = ray.get(serve_once.remote("dependency", is_lost=False))
    assert not errors
    assert "pass its permit to each write as fence=" in warning
