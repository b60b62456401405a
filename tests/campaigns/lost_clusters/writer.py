"""The process that the lost-clusters campaign kills: it starts Ray and the store, reports the contents, and writes.

Each line of stdout is one event as JSON. A write is reported after it was acknowledged.
"""

from __future__ import annotations

import itertools
import json
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from raft_actors import kv
from tests.support.cluster.three_nodes import NAME, RACKS, Nodes

WRITER_COUNT: Final = 8
FLUSH_GAP_S_MAX: Final = 2.0
"""The first writer flushes at random times, so that the last upload before a kill is a flush's or a periodic one."""
PADDING: Final = "." * 400
"""Makes the log outgrow the state, so that snapshots go up too."""
READ_BATCH: Final = 500
CALL_S: Final = 60.0
EVENT: Final = "event "

_output = threading.Lock()


def report(**event: Any) -> None:
    with _output:
        print(EVENT + json.dumps(event), flush=True)


def write(store: kv.Client, prefix: str, *, flushes: bool) -> None:
    rng, flush_at_s = random.Random(prefix), 0.0
    for number in itertools.count(1):
        key = f"{prefix}/{number}"
        report(key=key, version=store.put(key, key + PADDING, timeout_s=CALL_S))
        if flushes and time.monotonic() >= flush_at_s:
            report(flush="begins")
            store.flush(timeout_s=CALL_S)
            report(flush="returned")
            flush_at_s = time.monotonic() + rng.uniform(0, FLUSH_GAP_S_MAX)


def versions_in(store: kv.Client) -> dict[str, int]:
    versions: dict[str, int] = {}
    keys = (key for key, _ in store.scan_iter(timeout_s=CALL_S))
    while batch := list(itertools.islice(keys, READ_BATCH)):
        answers = [store.submit_get_versioned(key, timeout_s=CALL_S) for key in batch]
        for key, answer in zip(batch, answers, strict=True):
            found = answer.result()
            assert found is not None, f"{key} has vanished"
            assert found.value == key + PADDING, f"{key} has a value that no client wrote"
            versions[key] = found.version
    return versions


def main(disks: str, storage_path: str, generation: str) -> None:
    Nodes(Path(disks), RACKS, forks=True)
    began_s = time.monotonic()
    store = kv.start(
        NAME,
        data_dir="$NODE_DATA",
        placement=[{"rack": rack} for rack in RACKS],
        storage_path=storage_path,
        archive=kv.ArchiveConfig(upload_every_s=1),
    )
    start_s = time.monotonic() - began_s
    report(began=store.began, start_s=start_s, versions=versions_in(store))
    with ThreadPoolExecutor(WRITER_COUNT) as threads:
        list(threads.map(lambda each: write(store, f"{generation}/{each}", flushes=each == 0), range(WRITER_COUNT)))


if __name__ == "__main__":
    main(*sys.argv[1:])
