"""Operations on a task queue that any process can use: enqueue, read a status, cancel, and count.

The Ray Serve adapter (adapter.py) calls these. In the store, a task is a queue *item* with the arguments, plus a
*record*, a key with the status and result. One transaction writes both.
"""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any, Final, NamedTuple

from raft_actors.addons.serve.config import YEAR_S, QueueConfig
from raft_actors.addons.serve.task_records import (
    TaskRecord,
    consumers_prefix,
    legacy_task_key,
    store_queue_name,
    task_key,
    task_keys,
)
from raft_actors.common.checks import checked, number
from raft_actors.errors import AlreadyExists, NotFound, OperationError
from raft_actors.kv import discovery
from raft_actors.kv.client import AsyncClient
from raft_actors.kv.errors import ArgumentTooLarge, InvalidArgument
from raft_actors.kv.protocol.requests import DELAY
from raft_actors.kv.recipes.queue import AsyncQueue
from raft_actors.kv.recipes.transaction import AsyncTransaction

CLAIMS_MAX: Final = 255
"""The `tries` of every task queue, the most that a store allows. The consumer counts runs itself, and stops sooner."""
TASKS_AT_ONCE_MAX: Final = 3_000
"""The most tasks in one `enqueue_many`. A commit names at most 10,000 keys and items, and a task whose id the caller
chose takes three."""
NAME_CHARACTERS_MAX: Final = 1_000
"""Limits a task's name. The record must also have space for an error, or the task could never finish."""


class _Found(NamedTuple):
    key: str
    record: TaskRecord


RUN_LIMIT: Final = number(f"seconds from 0.001 to {YEAR_S:,}", lambda s: 0.001 <= s <= YEAR_S, InvalidArgument)
"""The range of a task's `time_limit`."""


class Tasks:
    """The tasks of one queue. Any event loop may use it. It connects on first use."""

    def __init__(self, config: QueueConfig) -> None:
        self.config: Final = config
        self._store: AsyncClient | None = None

    async def connect(self) -> AsyncClient:
        """Returns the store. Raises the errors of `kv.connect`."""
        if self._store is None:
            own = self.config.adapter_config
            client = await asyncio.to_thread(
                discovery.connect,
                own.store,
                connect_timeout_s=own.timeout_s,
                timeout_s=own.timeout_s,
                allow_pickle=own.allow_pickle,
            )
            self._store = client._for_add_on().aio
        return self._store

    @checked(countdown=DELAY, time_limit=RUN_LIMIT)
    async def enqueue(
        self,
        name: str,
        args: Iterable[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        *,
        task_id: str | None = None,
        countdown: float = 0,
        time_limit: float | None = None,
        **unknown: Any,
    ) -> tuple[str, TaskRecord]:
        """Returns the task's id and its record. Raises `AlreadyExists`."""
        _require_call(name, args, kwargs, unknown)
        chosen_id = new_task_id() if task_id is None else _checked_id(task_id)
        arguments = {chosen_id: [list(args or ()), dict(kwargs or {})]}
        try:
            return chosen_id, await self._add(name, arguments, countdown, time_limit, has_own_ids=task_id is not None)
        except OperationError as failure:
            if failure.outcome == "unknown":
                failure.details["task_id"] = chosen_id
                failure.add_note(
                    f"the task may have been enqueued: enqueue it again with task_id={chosen_id!r}, and treat "
                    "AlreadyExists as success"
                )
            raise

    @checked(countdown=DELAY, time_limit=RUN_LIMIT)
    async def enqueue_many(
        self,
        name: str,
        args: Iterable[Sequence[Any]],
        kwargs: Mapping[str, Any] | None = None,
        *,
        task_ids: Sequence[str] | None = None,
        countdown: float = 0,
        time_limit: float | None = None,
    ) -> tuple[list[str], TaskRecord]:
        """Returns the tasks' ids, and the record that each of them has. Raises `AlreadyExists`."""
        _require_call(name, None, kwargs, {})
        calls = checked_calls(args)
        ids = [new_task_id() for _ in calls] if task_ids is None else _checked_ids(task_ids, len(calls))
        arguments = {task_id: [list(each), dict(kwargs or {})] for task_id, each in zip(ids, calls, strict=True)}
        try:
            return ids, await self._add(name, arguments, countdown, time_limit, has_own_ids=task_ids is not None)
        except OperationError as failure:
            if failure.outcome == "unknown":
                failure.details["task_ids"] = ids
                failure.add_note(
                    "either all of the tasks were enqueued, or none: enqueue them again with this error's task_ids, "
                    "and treat AlreadyExists as success"
                )
            raise

    async def _add(
        self,
        name: str,
        arguments: Mapping[str, list[Any]],
        countdown: float,
        time_limit: float | None,
        *,
        has_own_ids: bool,
    ) -> TaskRecord:
        """Enqueues tasks in one commit. `arguments` has `[args, kwargs]` by task id.

        `has_own_ids` says that the caller chose the ids. Only such ids can be in use already, so only they are checked.
        """
        time_limit_s = None if time_limit is None else float(time_limit)
        store, queue_name = await self.connect(), self.config.queue_name

        async def add(t: AsyncTransaction) -> TaskRecord:
            if has_own_ids:
                id_by_key = {key: task_id for task_id in arguments for key in task_keys(queue_name, task_id)}
                for key, stored in (await t.get_many(id_by_key)).items():
                    raise self._duplicate(id_by_key[key], TaskRecord.from_stored(stored))
            record = new_record(name, time_limit_s)
            add_tasks(t, store, queue_name, record, arguments, delay_s=countdown)
            return record

        return await store.transact(add)

    def _duplicate(self, task_id: str, existing: TaskRecord) -> AlreadyExists:
        return AlreadyExists(
            f"the queue {self.config.queue_name!r} has a task {task_id!r:.80} already ({existing.status}), so nothing "
            "was enqueued: choose another task_id, or leave it out. An id is free again when its result expires",
            task_id=task_id,
            status=existing.status,
        )

    async def status(self, task_id: str) -> TaskRecord:
        """Raises `NotFound`."""
        if (found := await self._find(await self.connect(), task_id)) is None:
            raise NotFound(
                f"the queue {self.config.queue_name!r} has no task {task_id!r:.80}: check the id and the queue_name, "
                "or raise result_ttl_s if its result has expired"
            )
        return found.record

    async def cancel(self, task_id: str) -> bool:
        """Returns whether the task was pending. One commit ends the task and removes its item, even a claimed one."""
        store = await self.connect()

        async def revoke(t: AsyncTransaction) -> bool:
            found = await self._find(t, task_id)
            if found is None or found.record.status != "PENDING":
                return False
            revoked = replace(found.record, status="REVOKED").stored()
            if found.key == legacy_task_key(task_id):
                # This key, from a development version, names no queue. The consumer that claims the item removes it.
                t.put(found.key, revoked)
            else:
                t.put(found.key, revoked, ttl_s=self.config.adapter_config.result_ttl_s)
                t.dequeue(queue_of(store, self.config.queue_name), key=task_id)
            return True

        return await store.transact(revoke)

    async def _find(self, reader: AsyncClient | AsyncTransaction, task_id: str) -> _Found | None:
        stored = await reader.get_many(task_keys(self.config.queue_name, _checked_id(task_id)))
        return next((_Found(key, TaskRecord.from_stored(each)) for key, each in stored.items()), None)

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


def queue_of(store: AsyncClient, queue_name: str) -> AsyncQueue:
    return store.queue(store_queue_name(queue_name), tries=CLAIMS_MAX)


def new_record(name: str, time_limit_s: float | None = None) -> TaskRecord:
    plain_name = str.__str__(name)  # an enum's member would be pickled
    return TaskRecord(name=plain_name, created_at=time.time(), time_limit_s=time_limit_s)


def add_tasks(
    t: AsyncTransaction,
    store: AsyncClient,
    queue_name: str,
    record: TaskRecord,
    arguments: Mapping[str, list[Any]],
    *,
    delay_s: float = 0,
) -> None:
    """Writes each task's item and its record in one commit. `arguments` has `[args, kwargs]` by task id."""
    queue, encoded = queue_of(store, queue_name), store.encode(record.stored())
    for task_id, each in arguments.items():
        t.enqueue(queue, each, key=task_id, delay_s=delay_s)
        t.put(task_key(queue_name, task_id), encoded)


def _checked_id(task_id: object) -> str:
    if not isinstance(task_id, str):
        raise InvalidArgument(f"a task's id is a str, not a {type(task_id).__name__}: pass `task.id`")
    return task_id


def _checked_ids(task_ids: object, count: int) -> list[str]:
    ids = [*map(_checked_id, task_ids)] if isinstance(task_ids, list | tuple) else None
    if ids is None or len(ids) != count or len(set(ids)) != count:
        raise InvalidArgument(f"task_ids must be a list of {count:,} different ids: give one for each item of args")
    return ids


def checked_calls(args: object) -> list[Sequence[Any]]:
    """Returns the `args` of `enqueue_many` as a list. Raises `InvalidArgument`."""
    calls = [*islice(args, TASKS_AT_ONCE_MAX + 1)] if isinstance(args, Iterable) else None
    if calls is None or not all(isinstance(each, list | tuple) for each in calls):
        raise InvalidArgument("args must have a list or a tuple for each task: pass args=[[x] for x in values]")
    if len(calls) > TASKS_AT_ONCE_MAX:
        raise ArgumentTooLarge(
            f"one call enqueues at most {TASKS_AT_ONCE_MAX:,} tasks, and nothing was enqueued: split the tasks among "
            "several calls"
        )
    return calls


def _require_call(name: object, args: object, kwargs: object, unknown: Mapping[str, Any]) -> None:
    if not isinstance(name, str):
        raise InvalidArgument(f"a task's name is a str, not a {type(name).__name__}: pass its handler's name")
    if len(name) > NAME_CHARACTERS_MAX:
        raise InvalidArgument(
            f"a task's name has at most {NAME_CHARACTERS_MAX:,} characters, but this name has {len(name):,}: use the "
            "handler's name, and pass data in args"
        )
    if not isinstance(args, list | tuple | None) or not isinstance(kwargs, Mapping | None):
        raise InvalidArgument("args must be a list or a tuple, and kwargs a dict: pass one argument as args=[value]")
    if unknown:
        raise InvalidArgument(f"a task has no option {next(iter(unknown))!r}: use task_id, countdown or time_limit")
