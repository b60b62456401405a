"""Counts how many chats fit into the default quota, and fills a store of one member with a larger quota of them."""

from __future__ import annotations

import itertools
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import psutil
import ray

from raft_actors import kv
from raft_actors.kv.cli.demo_setup import fresh_directory
from raft_actors.kv.testing import ManualClock, memory_store
from tests.benchmarks.shapes.side import FILL_KEYS, Turn

STORE: Final = "capacity"
MESSAGE_COUNT: Final = 20
MESSAGE_BYTES: Final = 500
CHAT_COUNT: Final = 20
LARGE_GIB: Final = 2
DAY_S: Final = 86_400
POLL_S: Final = 0.05
RESTART_S: Final = 400.0


@kv.durable(store=STORE, timeout_s=RESTART_S)
class Chat:
    def __init__(self, _: str) -> None:
        self.history = kv.List[str]()

    def say(self, text: str) -> None:
        self.history.append(text)

    def count(self) -> int:
        return len(self.history)


def _messages() -> list[str]:
    return [os.urandom(MESSAGE_BYTES // 2).hex() for _ in range(MESSAGE_COUNT)]


def chats_in_default_quota() -> float:
    """A store in memory counts like any other, and its clock lets the call ids expire at once."""
    with memory_store(STORE, clock=(clock := ManualClock())) as store:
        chats, before = kv.entities(Chat, "chats"), store.quota()
        for number in range(CHAT_COUNT):
            for text in _messages():
                chats[f"user-{number}"].say.remote(text).result()
        clock.advance(DAY_S)
        return before.state_bytes_max * CHAT_COUNT / (store.quota().state_bytes - before.state_bytes)


class Capacity:
    """Has a store of its own, because three members of that size would not fit into one machine's memory."""

    def __init__(self, store: str) -> None:
        self._directory = fresh_directory(STORE)

    def turn(self, candidate: str, seconds: float) -> Turn:
        if candidate == "chats":
            return {"count": chats_in_default_quota()}
        kv.start(STORE, members=1, data_dir=str(self._directory)).close()
        with kv.connect(STORE, timeout_s=None) as store:
            store.set_quota(LARGE_GIB * 2**30)
            self._chats: Any = kv.entities(Chat, "chats", hosts=1)
            ray.get([self._chats["original"].say.remote(text) for text in _messages()])
            self._call_s()
            with ThreadPoolExecutor(1) as pool:
                filled, calls_s = pool.submit(self._fill, store), list[float]()
                while not filled.done():
                    calls_s.append(self._call_s())
                    time.sleep(POLL_S)
            filled.result()
            turn = {"longest_s": max(calls_s)}
        assert ray.get(self._chats["user-0"].count.remote()) == MESSAGE_COUNT
        (member,) = kv.status(STORE, timeout_s=None).members
        assert member.pid is not None
        assert member.server_pid is not None
        turn["memory_bytes"] = sum(psutil.Process(pid).memory_info().rss for pid in (member.pid, member.server_pid))
        os.kill(member.server_pid, signal.SIGKILL)
        return turn | {"restart_s": self._call_s()}

    def _fill(self, store: kv.Client) -> None:
        """So many calls would take hours. So the keys of one real chat are copied, until 95 % of the quota is used."""
        records = store.get(".durable/actors/.entities/chats/original")["records_generation"]  # they expire
        stored = {key: x for key, x in store.scan_iter(".durable/") if "original" in key and records not in key}
        numbers = itertools.count()
        while (quota := store.quota()).state_bytes < 0.95 * quota.state_bytes_max:
            batch = [f"user-{number}" for number in itertools.islice(numbers, FILL_KEYS // len(stored))]
            try:
                store.put_many({key.replace("original", user): x for user in batch for key, x in stored.items()})
            except kv.errors.LogFull:  # the writes have outrun a snapshot
                time.sleep(1)

    def _call_s(self) -> float:
        began_s = time.monotonic()
        ray.get(self._chats["probe"].count.remote())
        return time.monotonic() - began_s

    def close(self) -> None:
        if any(self._directory.iterdir()):
            kv.types.Entities(STORE, "chats").stop()
            kv.shutdown(STORE, delete_data=True)
        self._directory.rmdir()
