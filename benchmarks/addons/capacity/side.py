"""The process that measures one tree for comparison.py. Each public method of `Side` measures one turn.

The base commit runs this file too, so it may use only names that both trees have.
"""

from __future__ import annotations

import gc
import hashlib
import itertools
import math
import os
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final, NoReturn

from benchmarks.addons.capacity.programs import DAY_S, PREFIX, STORE, Dicts, InKvList, InList, Service, user_id
from benchmarks.addons.capacity.sessions import Conversation
from benchmarks.addons.capacity.tables import HISTORY_TURNS, LIMITS_DIVISOR, TIMER_COUNT, TOKEN_COUNT
from benchmarks.addons.reserved import unreserved
from benchmarks.moved import product_module
from benchmarks.shapes.side import FILL_KEYS, START_TIMEOUT_S, Turn
from raft_actors import kv
from raft_actors.config import MIB, RaftConfig
from raft_actors.kv.cli.demo_setup import ended_afterwards, ray_running
from raft_actors.kv.testing import ManualClock, memory_store
from tests.support.measuring.load import Paced

layout = product_module("addons.durable_actors", "layout")
dispatching = product_module("addons.durable_actors", "messages.dispatcher")
stored = product_module("addons.durable_actors", "messages.stored")

DATA: Final = Path("data").resolve()
"""A side runs in a temporary folder."""
FILLED_BYTES: Final = 8 * 1024 * MIB // LIMITS_DIVISOR
VALUE_BYTES: Final = 6000
VALUES_AT_ONCE: Final = 50
POLL_S: Final = 0.02
PATIENCE_S: Final = 300.0


class Side:
    def __init__(self, resources: ExitStack) -> None:
        self._resources = resources
        self._timers_store: kv.Client | None = None

    def service(self, examples: Path, conversations: list[Conversation]) -> Turn:
        return _replay(lambda: Service(examples, conversations), conversations)

    def dicts(self, in_kv_list: bool, conversations: list[Conversation]) -> Turn:
        return _replay(lambda: Dicts(InKvList if in_kv_list else InList), conversations)

    def answer(self, examples: Path, conversations: list[Conversation]) -> Turn:
        """Measures the CPU time of a streamed answer, in a session with a history and in a new session."""
        all_turns = itertools.cycle(turn for each in conversations for turn in each.turns)
        tokens = ["word "] * TOKEN_COUNT
        streamed = [{"content": "Tell me more."}, {"content": "".join(tokens), "tokens": tokens}]
        used_s = {}
        with memory_store(STORE):
            service = Service(examples, conversations)
            service.replay("old", list(itertools.islice(all_turns, HISTORY_TURNS)))
            service.sessions["new"].trim.remote().result()  # creating the session is no part of its answer
            for user in ("old", "new"):
                gc.collect()
                began_s = time.process_time()
                service.replay(user, [streamed], HISTORY_TURNS)
                used_s[user] = time.process_time() - began_s
        return {"cpu_s": used_s["old"], "slowdown": used_s["old"] / used_s["new"]}

    def snapshots(self) -> Turn:
        """Fills a member on Ray, and adds up the sizes of the snapshot files that appear meanwhile."""
        sizes: dict[str, int] = {}

        def note_snapshots(_: int) -> None:
            for file in DATA.glob("filled/*/snap-*.snap"):
                with suppress(FileNotFoundError):
                    sizes[file.name] = file.stat().st_size

        store = self._start("filled", kv.Config(raft=_scaled_limits()))
        with ended_afterwards("filled"), store, Paced(note_snapshots, round(1 / POLL_S)):
            _fill(store)
            # A snapshot that has begun counts too.
            _wait_until(lambda: kv.status("filled", timeout_s=PATIENCE_S).members[0].snapshot is None)
            note_snapshots(0)
        assert sizes
        return {"snapshot_share": sum(sizes.values()) / FILLED_BYTES}

    def timers(self) -> Turn:
        """Runs the dispatcher of one of two hosts in this process, until it may deliver. The store is on Ray."""
        if self._timers_store is None:
            self._timers_store = self._start("timers", kv.Config())
            _store_timers(self._timers_store)
        gc.collect()
        began_s = time.process_time()
        dispatcher = dispatching.Dispatcher(
            self._timers_store, layout.messages_prefix(PREFIX), InList, _deliver_nothing, _is_of_first_host
        )
        _wait_until(lambda: dispatcher.is_synced)
        used_s = time.process_time() - began_s
        dispatcher.close()
        own_count = sum(_is_of_first_host(user_id(number)) for number in range(TIMER_COUNT))
        assert len(dispatcher._schedule.versions()) == own_count
        return {"cpu_s": used_s}

    def _start(self, name: str, config: kv.Config) -> kv.Client:
        """Ray starts only now, so that its idle processes do not disturb the parts that run in memory."""
        self._resources.enter_context(ray_running(None))
        return kv.start(name, members=1, data_dir=str(DATA), config=config, start_timeout_s=START_TIMEOUT_S)


def _replay(start: Callable[[], Service | Dicts], conversations: list[Conversation]) -> Turn:
    """A store in memory counts like any other, and its clock lets the sessions sleep and their call ids expire."""
    clock = ManualClock()
    with memory_store(STORE, clock=clock) as store:
        program = start()
        program.replay("warm-up", conversations[0].turns[:2])
        clock.advance(DAY_S)
        before_bytes = store.quota().state_bytes
        gc.collect()
        began_s = time.process_time()
        for number, conversation in enumerate(conversations):
            program.replay(user_id(number), conversation.turns)
        used_s = time.process_time() - began_s
        clock.advance(DAY_S)
        return {
            "sessions": len(conversations),
            "quota_bytes": store.quota().state_bytes - before_bytes,
            "cpu_ms": 1000 * used_s / sum(len(each.turns) for each in conversations),
        }


def _scaled_limits() -> RaftConfig:
    default = RaftConfig()
    scaled = RaftConfig(snapshot_log_bytes=default.snapshot_log_bytes // LIMITS_DIVISOR)
    if default.log_bytes_max is None:  # the limit follows the state's size
        return scaled
    return replace(scaled, log_bytes_max=default.log_bytes_max // LIMITS_DIVISOR)


def _fill(store: kv.Client) -> None:
    value = os.urandom(VALUE_BYTES)
    for first in range(0, math.ceil(FILLED_BYTES / VALUE_BYTES), VALUES_AT_ONCE):
        batch = {user_id(first + offset): value for offset in range(VALUES_AT_ONCE)}
        _wait_until(partial(_try_put_many, store, batch), poll_s=0.2)


def _wait_until(holds: Callable[[], bool], poll_s: float = POLL_S) -> None:
    """The tests' helper for this imports modules of the product that an older base lacks."""
    deadline_s = time.monotonic() + PATIENCE_S
    while not holds():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"the condition did not hold within {PATIENCE_S} s")
        time.sleep(poll_s)


def _try_put_many(store: kv.Client, batch: dict[str, bytes]) -> bool:
    try:
        store.put_many(batch, timeout_s=PATIENCE_S)
    except kv.errors.LogFull:  # under a fixed limit, the writes outrun the snapshots
        return False
    return True


def _store_timers(store: kv.Client) -> None:
    now_ms = time.time_ns() // 1_000_000
    for first in range(0, TIMER_COUNT, FILL_KEYS):
        timers = {}
        for number in range(first, first + FILL_KEYS):
            message = stored.StoredMessage(now_ms + 1000 * DAY_S + number, "add", bytes(20), None, now_ms)
            timers[stored.timer_key(PREFIX + user_id(number), "idle")] = message.encode()
        unreserved(store).put_many(timers, timeout_s=None)


def _is_of_first_host(key: str) -> bool:
    """Does the work of `CollectionPlan.host_of`, which the two trees have in different modules."""
    return int.from_bytes(hashlib.blake2b(key.removeprefix(PREFIX).encode(), digest_size=8).digest()) % 2 == 0


def _deliver_nothing(message: object) -> NoReturn:
    raise AssertionError(f"{message} is not due")


def main(connection: Connection) -> None:
    """Calls the methods that arrive, until the connection ends."""
    with ExitStack() as resources, suppress(EOFError):
        side = Side(resources)
        while True:
            method, arguments = connection.recv()
            connection.send(getattr(side, method)(*arguments))


if __name__ == "__main__":
    main(Connection(int(sys.argv[1])))
