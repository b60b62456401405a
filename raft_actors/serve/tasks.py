"""What any process does with a queue of tasks: enqueue, read a status, cancel, count.

See also: what a replica does with a task (processing.py).
"""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, Final

from raft_actors import kv
from raft_actors.serve.config import QueueConfig
from raft_actors.serve.errors import UnknownTask
from raft_actors.serve.records import TaskRecord, consumers_prefix, store_queue_name, task_key

CLAIMS_MAX: Final = 255
"""The `tries` of every queue of tasks, the most that a store allows. The consumer counts runs, and decides sooner."""
NAME_CHARACTERS_MAX: Final = 1_000
"""A record must have room for an error besides its name, or its task could not end."""


class Tasks:
    """The tasks of one queue. Any event loop may use it. It connects on first use."""

    def __init__(self, config: QueueConfig) -> None:
        self.config: Final = config
        self._store: kv.AsyncClient | None = None

    async def connect(self) -> kv.AsyncClient:
        """Returns the store. Raises what `kv.connect` does."""
        if self._store is None:
            own = self.config.adapter_config
            client = await asyncio.to_thread(
                kv.connect,
                own.store,
                connect_timeout_s=own.timeout_s,
                timeout_s=own.timeout_s,
                allow_pickle=own.allow_pickle,
            )
            self._store = client.aio
        return self._store

    async def enqueue(
        self,
        name: str,
        args: Iterable[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        *,
        task_id: str | None = None,
        countdown: float = 0,
        **unknown: Any,
    ) -> tuple[str, TaskRecord]:
        """Returns the task's id and its record: the existing one, if the store has a task with that id."""
        _require_call(name, args, kwargs, unknown)
        store, chosen_id = await self.connect(), new_task_id() if task_id is None else task_id
        arguments = list(args or ()), dict(kwargs or {})

        async def add(t: kv.AsyncTransaction) -> TaskRecord:
            existing = None if task_id is None else await read_record(t, task_id)
            queue = queue_of(store, self.config.queue_name)
            return existing or add_task(t, queue, chosen_id, name, *arguments, delay_s=countdown)

        try:
            return chosen_id, await store.transact(add)
        except kv.KVError as failure:
            if failure.outcome == "unknown":
                failure.details["task_id"] = chosen_id
                failure.add_note(f"enqueue it again with task_id={chosen_id!r}, and it is in the queue once")
            raise

    async def status(self, task_id: str) -> TaskRecord:
        """Raises `UnknownTask`."""
        if (record := await read_record(await self.connect(), task_id)) is None:
            raise UnknownTask(
                f"the store has no task {task_id!r:.80}: check the id, or raise result_ttl_s if its result has expired"
            )
        return record

    async def cancel(self, task_id: str) -> bool:
        """Returns whether the task was pending. Its item stays until a consumer drops it."""

        async def revoke(t: kv.AsyncTransaction) -> bool:
            record = await read_record(t, task_id)
            if record is None or record.status != "PENDING":
                return False
            t.put(task_key(task_id), replace(record, status="REVOKED").stored())
            return True

        return await (await self.connect()).transact(revoke)

    async def consumers(self) -> dict[str, Any]:
        """Returns the latest report of each living consumer, by its name."""
        store, prefix = await self.connect(), consumers_prefix(self.config.queue_name)
        return {key.removeprefix(prefix): report async for key, report in store.scan_iter(prefix)}

    async def metrics(self) -> dict[str, Any]:
        state = await (await self.connect()).queue(store_queue_name(self.config.queue_name)).state(limit=0)
        counts = {"waiting": state.waiting, "delayed": state.delayed, "running": state.claimed}
        return {**counts, "consumers": await self.consumers()}


def new_task_id() -> str:
    return str(uuid.uuid4())


def queue_of(store: kv.AsyncClient, queue_name: str) -> kv.AsyncQueue:
    return store.queue(store_queue_name(queue_name), tries=CLAIMS_MAX)


async def read_record(reader: kv.AsyncClient | kv.AsyncTransaction, task_id: str) -> TaskRecord | None:
    if not isinstance(task_id, str):
        raise kv.ArgumentInvalid(f"a task's id is a str, not a {type(task_id).__name__}: pass `task.id`")
    stored = await reader.get(task_key(task_id))
    return None if stored is None else TaskRecord.from_stored(stored)


def add_task(
    t: kv.AsyncTransaction,
    queue: kv.AsyncQueue,
    task_id: str,
    name: str,
    args: list[Any],
    kwargs: dict[str, Any],
    *,
    delay_s: float = 0,
) -> TaskRecord:
    """Writes a task's item and its record in one commit."""
    record = TaskRecord(name=str.__str__(name), created_at=time.time())  # an enum's member would be pickled
    t.enqueue(queue, [args, kwargs], key=task_id, delay_s=delay_s)
    t.put(task_key(task_id), record.stored())
    return record


def _require_call(name: object, args: object, kwargs: object, unknown: Mapping[str, Any]) -> None:
    if not isinstance(name, str):
        raise kv.ArgumentInvalid(f"a task's name is a str, not a {type(name).__name__}: pass its handler's name")
    if len(name) > NAME_CHARACTERS_MAX:
        raise kv.ArgumentInvalid(f"a task's name has at most {NAME_CHARACTERS_MAX:,} characters: pass data in args")
    if not isinstance(args, list | tuple | None) or not isinstance(kwargs, Mapping | None):
        raise kv.ArgumentInvalid("args must be a list or a tuple, and kwargs a dict: pass one argument as args=[value]")
    if unknown:
        raise kv.ArgumentInvalid(f"a task has no option {next(iter(unknown))!r}: only task_id and countdown exist")
