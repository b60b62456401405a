"""Compares the size that the quota counts with the growth of a process's resident memory, and times the entries that
remove many keys.

    python -m benchmarks.state_size [--keys 1000000] [KIND ...]

Each kind of state is built in a fresh process, by the store's machine alone. The exit code is 1 if a size is not within
a factor of 1.5.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from raft_actors.common.process import freeze_old_objects
from raft_actors.kv.config import Limits
from raft_actors.kv.protocol import commands, queue_requests, results
from raft_actors.kv.protocol.encoded import int_value
from raft_actors.kv.protocol.names import Declared
from raft_actors.kv.protocol.queues import ClaimItems, NewItem, encode_claim
from raft_actors.kv.protocol.requests import Requests, StoreRequest
from raft_actors.kv.server import change_log
from raft_actors.kv.server.machine import KVMachine
from tests.support.kv.queues import enqueue_of

FACTOR_MAX: Final = 1.5
BATCH_COUNT: Final = 100
TTL_S: Final = 3600
LIMITS: Final = Limits(state_bytes_max=2**40)
REQUESTS: Final = Requests(group="size", allow_pickle=False, limits=LIMITS)


def _keys(first: int, value: Any) -> dict[str, Any]:
    """Keys in no order, as hashes and ids are."""
    return {f"key/{number * 2654435761 % 2**32:08x}": value for number in range(first, first + BATCH_COUNT)}


def _delayed_items(first: int) -> StoreRequest[int]:
    """Items with a `key=` and a delay, which each take an index."""
    items = [NewItem(int_value(first), key.encode(), TTL_S * 1000) for key in _keys(first, None)]
    return queue_requests.enqueue(REQUESTS.limits, enqueue_of(name="jobs")._replace(items=items))


class Kind(NamedTuple):
    share: float
    """Its number of keys or items, as a share of `--keys`."""
    batch: Callable[[int], StoreRequest[Any]]
    """Writes `BATCH_COUNT` of them, from this number on."""


KINDS: Final = {
    "small keys": Kind(1, lambda first: REQUESTS.put_many(_keys(first, first))),
    "expiring keys": Kind(1, lambda first: REQUESTS.put_many(_keys(first, first), ttl_s=TTL_S)),
    "10 kB values": Kind(0.03, lambda first: REQUESTS.put_many(_keys(first, bytes(10_000)))),
    "queue items": Kind(
        1,
        lambda first: queue_requests.enqueue(
            REQUESTS.limits, enqueue_of(*range(first, first + BATCH_COUNT), name="jobs")
        ),
    ),
    "delayed items": Kind(0.5, _delayed_items),
}


def resident_bytes() -> int:
    fields = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    return int(fields["VmRSS"].split()[0]) * 1024


class _Server:
    """Applies entries as a server does, and keeps the longest CPU time of one."""

    def __init__(self) -> None:
        self.machine = KVMachine(LIMITS)
        self.stamp_ms = 10**9
        self.entry_count = 0
        self.entry_s_max = 0.0

    def apply(self, *batch: bytes) -> list[bytes]:
        began_s = time.process_time()
        self.entry_count += 1
        self.machine.begin_entry(self.entry_count, self.stamp_ms)
        answers = self.machine.apply_batch(batch)
        self.entry_s_max = max(self.entry_s_max, time.process_time() - began_s)
        freeze_old_objects()
        return answers

    def remove_keys(self) -> None:
        """Lets the keys expire together, and deletes by prefix those that do not. The first entry also carries the
        largest write, which is the most work that an entry can have."""
        self.stamp_ms += TTL_S * 1000
        self.apply(REQUESTS.put_many({f"key/{number}": number for number in range(commands.CALL_KEYS_MAX)}).data)
        while self.machine.next_due_ms is not None:
            self.apply()
        step = None
        while step is None or step.last is not None:
            step = results.decode_prefix_deleted(*self.apply(REQUESTS.delete_prefix("key/", step).data))


def heaviest_entry_s() -> float:
    """Returns the CPU time of an entry in which the largest claim expires, and the costliest command runs: as many new
    items, each with a `key=` and a delay."""
    server, count = _Server(), commands.CALL_KEYS_MAX

    def enqueue(first: int, delay_ms: int) -> bytes:
        keys = (key for at in range(first, first + count, BATCH_COUNT) for key in _keys(at, None))
        items = [NewItem(int_value(0), key.encode(), delay_ms) for key in keys]
        return queue_requests.enqueue(REQUESTS.limits, enqueue_of(name="jobs")._replace(items=items)).data

    server.apply(enqueue(0, 0))
    server.apply(encode_claim(ClaimItems(b"jobs", Declared({}, False), TTL_S * 1000, count, count), limits=LIMITS))
    server.stamp_ms += 2 * TTL_S * 1000
    server.apply(enqueue(count, TTL_S * 1000))
    return server.entry_s_max


def measure(name: str, key_count: int, *, is_timed: bool) -> dict[str, Any]:
    """Builds one kind of state in this process. `is_timed`: whether to count and remove its keys, too."""
    history_bytes_max, change_log.BYTES_MAX = change_log.BYTES_MAX, 0  # the history is a reserve beside the quota
    server, kind = _Server(), KINDS[name]
    server.apply(commands.encode_skip(2**50, from_a_state=False))  # versions are as large as a real store's
    before_bytes = resident_bytes()
    count = round(key_count * kind.share)
    for first in range(0, count, BATCH_COUNT):
        request = kind.batch(first)
        request.decode(*server.apply(request.data))
    row = {"kind": name, "count": count, "counted_bytes": server.machine.size_bytes}
    row["grown_bytes"] = resident_bytes() - before_bytes
    if not is_timed:
        return row
    change_log.BYTES_MAX = history_bytes_max
    began_s = time.process_time()
    server.machine.query(REQUESTS.count_keys("key/", "linearizable").data)
    row["count_s"] = time.process_time() - began_s
    server.remove_keys()
    return row | {"entry_s_max": server.entry_s_max}


def measure_apart(names: list[str], key_count: int, *options: str) -> Iterator[dict[str, Any]]:
    """Yields a row for each kind, with the `factor` by which the counted size exceeds the process's growth."""
    for name in names:
        command = [sys.executable, "-m", __spec__.name, "--keys", str(key_count), "--here", name, *options]
        row = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
        yield row | {"factor": row["counted_bytes"] / row["grown_bytes"]}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kinds", metavar="KIND", nargs="*", help=f"of {list(KINDS)}; by default all")
    parser.add_argument("--keys", type=int, default=1_000_000, help="how many small keys or items")
    parser.add_argument("--here", choices=KINDS, help="measure this kind in this process, and print JSON")
    parser.add_argument("--size-only", action="store_true", help="with --here: remove no keys")
    options = parser.parse_args()
    if options.here:
        print(json.dumps(measure(options.here, options.keys, is_timed=not options.size_only)))
        return 0
    print("kind                 count  counted MiB  grown MiB  factor  count(), ms  longest entry, CPU ms")
    factors = []
    for row in measure_apart(options.kinds or list(KINDS), options.keys):
        factors.append(row["factor"])
        print(
            f"{row['kind']:16}{row['count']:10,}{row['counted_bytes'] / 2**20:13.1f}{row['grown_bytes'] / 2**20:11.1f}"
            f"{row['factor']:8.2f}{row['count_s'] * 1000:13.2f}{row['entry_s_max'] * 1000:23.0f}"
        )
    print(f"the heaviest entry of a queue: {heaviest_entry_s() * 1000:.0f} ms of CPU time")
    return int(not all(1 / FACTOR_MAX <= factor <= FACTOR_MAX for factor in factors))


if __name__ == "__main__":
    sys.exit(main())
