"""Benchmarks the cost of archiving to a `storage_path`, with a local S3 server.

Measures put throughput, flush latency, uploaded bytes and start time, each as a ratio to a baseline.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from statistics import median
from typing import Final

import psutil

from benchmarks import archived_day
from benchmarks.against import running_sides
from benchmarks.shapes.table import NO_WORSE
from benchmarks.shapes.turns import Size, call_each
from raft_actors import kv
from raft_actors.archive.bucket import complete
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.kv.cli.demo_setup import ended_afterwards, fresh_directory, fresh_name
from tests.support.bucket_servers import BUCKET
from tests.support.checkouts import BASE, HERE
from tests.support.measuring.figures import Figure, median_ratio, timed_ms
from tests.support.measuring.stores import fresh_store
from tests.support.s3 import CREDENTIALS, S3, options_for, s3_server

CALLERS: Final = 256
KEYS_PER_CALLER: Final = 40
VALUE: Final = "x" * 100
SMALL_PUTS: Final = 1_000
BYTES_TURNS: Final = 3
START_TURNS: Final = 3
FLUSHES_PER_TURN: Final = 40
BATCH: Final = 10_000
TIMEOUT_S: Final = 120.0
QUIET_S: Final = 2.0
"""A store that has sent no part of a snapshot for this long has none on its way."""


@dataclass(frozen=True, slots=True)
class Server:
    """The local S3 server."""

    endpoint: str
    process: psutil.Process

    def cpu_s(self) -> float:
        return float(sum(self.process.cpu_times()[:2]))


@contextmanager
def local_s3() -> Iterator[Server]:
    """Enter it before Ray starts: the members have the credentials of their node."""
    os.environ.update(CREDENTIALS)
    before = set(psutil.Process().children())
    with s3_server() as endpoint:
        (process,) = set(psutil.Process().children()) - before
        yield Server(endpoint, process)


def run_archive(server: Server, keys: int, turns: int, seconds: float, progress: Callable[[str], None]) -> list[Figure]:
    """`keys` is the size of the large store, and `seconds` the length of one turn of puts."""
    options = options_for(server.endpoint)
    with fresh_store(
        "archive", storage_path=f"s3://{BUCKET}/running", archive=kv.ArchiveConfig(storage_options=options)
    ) as store:
        progress("flushes")
        figures = _flushes(store, server, turns)
        progress("puts, with the archive and without")
        with fresh_store("plain") as plain:
            figures += _puts(store, plain, server, turns, seconds)
    progress(f"bytes uploaded, with {keys:,} keys and without")
    figures += _bytes(server, keys)
    progress(f"starts with {keys:,} keys, from the archive and from local disks")
    return figures + run_starts(server, keys)


def run_starts(server: Server, keys: int, turns: int = START_TURNS) -> list[Figure]:
    """Times repeated starts of one store, alternately from its disks and from its archive."""
    name, directory = fresh_name("starts"), fresh_directory("starts")
    options = {
        "storage_path": f"s3://{BUCKET}/starts",
        "archive": kv.ArchiveConfig(storage_options=options_for(server.endpoint)),
    }
    start = partial(kv.start, name, data_dir=str(directory), start_timeout_s=TIMEOUT_S, **options)
    seconds: dict[str | None, list[float]] = {"resumed": [], "restored": []}
    try:
        with ended_afterwards(name):
            with start() as store:
                _fill(store, keys)
            for delete_data in (False, True) * turns:
                kv.shutdown(name, delete_data=delete_data)
                began_s = time.monotonic()
                with start() as store:
                    assert store.get(f"key/{keys - 1:09}", timeout_s=TIMEOUT_S) == keys - 1
                    seconds[store.began].append(time.monotonic() - began_s)
    finally:
        shutil.rmtree(directory)
    resumed, restored = seconds.values()
    return [
        Figure(name=f"resume of {keys:,} keys from local disks, until a get", value=median(resumed), unit="s"),
        Figure(name="start from the archive, against that", value=median_ratio(restored, resumed), at_most=2.5),
    ]


def run_day(base: str | None, progress: Callable[[str], None]) -> list[Figure]:
    """Measures a day of small puts to a large store (archived_day.py), and its restore, also at `base` if given."""
    with running_sides(base, Size().cpus, (sys.executable, "-m", archived_day.__name__)) as sides:
        progress("a day of small puts, on a simulated clock")
        uploaded = call_each(sides.values(), "simulate")
        megabytes = {label: [size / 1e6] for label, size in zip(sides, uploaded, strict=True)}
        figures = _cost_figures("daily upload, with a small put every 5 s", "MB", megabytes)
        for place in ("bucket", "folder"):
            seconds: dict[str, list[float]] = {label: [] for label in sides}
            for _ in range(START_TURNS):
                for label, side in sides.items():
                    seconds[label].append(side.call(f"restore_from_{place}"))
                    progress(f"a restore from a {place}, {label}: {seconds[label][-1]:.1f} s")
            figures += _cost_figures(f"restore from a {place}, just before a snapshot", "s", seconds)
    return figures


def _cost_figures(name: str, unit: str, costs: dict[str, list[float]]) -> list[Figure]:
    """The median cost of the working tree, and its gain over the base if a base was measured."""
    figures = [Figure(name=name, value=median(costs[HERE]), unit=unit)]
    if BASE in costs:
        times = median_ratio(costs[BASE], costs[HERE])
        figures.append(Figure(name="  times better than the base", value=times, at_least=NO_WORSE))
    return figures


def _fill(store: kv.Client, keys: int) -> None:
    for first in range(0, keys, BATCH):
        store.put_many({f"key/{at:09}": at for at in range(first, min(first + BATCH, keys))}, timeout_s=TIMEOUT_S)


def _puts(archived: kv.Client, plain: kv.Client, server: Server, turns: int, seconds: float) -> list[Figure]:
    """A turn with the archive ends with a flush, so that it pays for all that it has written."""
    on, aside, off = [], [], []
    for _ in range(1 + turns):
        began_s, cpu_s = time.monotonic(), server.cpu_s()
        count = asyncio.run(_crowd(archived, seconds))
        archived.flush(timeout_s=TIMEOUT_S)
        took_s, cpu_s = time.monotonic() - began_s, server.cpu_s() - cpu_s
        on.append(count / took_s)
        aside.append(count / (took_s - cpu_s / len(os.sched_getaffinity(0))))
        began_s = time.monotonic()
        off.append(asyncio.run(_crowd(plain, seconds)) / (time.monotonic() - began_s))
    on, aside, off = on[1:], aside[1:], off[1:]  # the first turn warms up
    return [
        Figure(name=f"puts at {CALLERS} callers, archive off", value=median(off), unit="/s"),
        Figure(name="archive on, against off", value=median_ratio(on, off)),
        Figure(
            name="archive on, against off, the S3 server's CPU aside", value=median_ratio(aside, off), at_least=0.85
        ),
    ]


async def _crowd(store: kv.Client, seconds: float) -> int:
    until_s = time.monotonic() + seconds

    async def caller(number: int) -> int:
        for count in itertools.count():
            if time.monotonic() >= until_s:
                break
            await store.aio.put(f"{number}/{count % KEYS_PER_CALLER}", VALUE, timeout_s=TIMEOUT_S)
        return count

    return sum(await asyncio.gather(*map(caller, range(CALLERS))))


def _flushes(store: kv.Client, server: Server, turns: int) -> list[Figure]:
    """The PUT and the LIST are as large as the flush's, and go through the same library."""
    bucket = open_bucket(f"s3://{BUCKET}/bare", options_for(server.endpoint))
    for name in ("record", "heartbeat"):
        complete(bucket.put(f"owners/{name}", bytes(100)))

    def parts(number: int) -> None:
        store.get("a")
        complete(bucket.create(f"log/{number}", bytes(300)))
        complete(bucket.list("owners"))

    store.flush(timeout_s=TIMEOUT_S)
    flushes, floors = [], []
    for number in range(turns * FLUSHES_PER_TURN):
        store.put("a", VALUE)
        flushes.append(timed_ms(store.flush))
        store.get("a")
        floors.append(timed_ms(partial(parts, number)))
    return [
        Figure(name="flush after one put", value=median(flushes), unit="ms"),
        Figure(name="against one get, one PUT and one LIST", value=median_ratio(flushes, floors), at_most=2),
    ]


def _bytes(server: Server, keys: int) -> list[Figure]:
    with (
        S3(server.endpoint) as of_large,
        S3(server.endpoint) as of_empty,
        fresh_store(
            "large", storage_path=of_large.uri, archive=kv.ArchiveConfig(storage_options=of_large.options)
        ) as large,
        fresh_store(
            "empty", storage_path=of_empty.uri, archive=kv.ArchiveConfig(storage_options=of_empty.options)
        ) as empty,
    ):
        _fill(large, keys)
        turns = [(_uploaded(large, of_large), _uploaded(empty, of_empty)) for _ in range(BYTES_TURNS)]
    large_bytes, empty_bytes = map(sum, zip(*turns, strict=True))
    return [
        Figure(name=f"uploaded for {SMALL_PUTS:,} puts to an empty store", value=empty_bytes / BYTES_TURNS, unit="B"),
        Figure(name=f"to a store of {keys:,} keys, against that", value=large_bytes / empty_bytes, at_most=1.2),
    ]


def _uploaded(store: kv.Client, s3: S3) -> int:
    """Returns the bytes of all requests for `SMALL_PUTS` puts and their flush."""
    store.flush(timeout_s=TIMEOUT_S)
    while True:
        s3.requests.clear()
        time.sleep(QUIET_S)
        is_taking = any(member.snapshot for member in kv.status(store.group).members)
        if not is_taking and not any("snapshot" in path for _, path, _ in s3.requests):
            break
    s3.requests.clear()
    for number in range(SMALL_PUTS):
        store.put(f"small/{number:04}", number)
    store.flush(timeout_s=TIMEOUT_S)
    return sum(size for *_, size in s3.requests)
