"""Times each feature of the store against its floor: the plain puts and gets that it needs, or `json` on its data.

A feature is written once, as a coroutine function that gets a `Caller`, and runs through each interface. Its floor runs
through the same one. CPU time is measured on the store in memory, so it covers the client and the state machine.
Waiting is measured in the simulator's virtual time, without loss and with it. Commands run in this process, so the
start of Python is in no figure.
"""

from __future__ import annotations

import asyncio
import atexit
import itertools
import json
import shlex
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from dataclasses import dataclass
from functools import cache, partial
from inspect import isawaitable
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple, TypeAlias
from unittest import mock

import click
from click.testing import CliRunner

import raft_actors
from raft_actors import kv
from raft_actors.analysis.__main__ import main as raft_analysis
from raft_actors.archive.bucket import complete
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.kv import testing
from raft_actors.kv.cli.main import cli as raft_kv
from raft_actors.kv.cli.options import Common
from raft_actors.kv.config import encode_settings
from raft_actors.protocol.codec import pack_fields
from tests.support.archive import rig
from tests.support.kv.backups import HOST_PART, saved, settings_of
from tests.support.kv.store import Store
from tests.support.measuring.figures import median_ratio, short

LOSS: Final = 0.05
"""Of requests, and also of replies."""
TURNS: Final = 3
WARM_UP_PUTS: Final = 30
"""From these, a client learns of the loss. Otherwise the timeout of its first lost call would outweigh all the rest."""


class Size(NamedTuple):
    records: int
    """In one value, or in all values of a batch. A record has about 250 bytes of JSON."""
    crowd: int
    """Callers that wait for each other."""
    rounds: int
    """Of each caller."""
    lossy_rounds: int
    """Instead of `rounds`, with each seed of the loss."""
    operations: int
    """Of a recorded run."""


SIZES: Final = {"small": Size(1, 2, 15, 40, 100), "large": Size(500, 6, 2, 10, 3000)}


def record(number: int) -> dict[str, Any]:
    address = {"city": "Berlin", "zip": "10115", "geo": [52.5, 13.4]}
    orders = [{"sku": f"s{each}", "count": each, "paid": True} for each in range(3)]
    return {"id": number, "name": f"user {number}", "score": number / 7, "address": address, "orders": orders}


class Caller:
    """A client behind one interface. `await caller.put(...)` blocks, awaits, or submits and waits for the future."""

    def __init__(self, store: kv.Client, interface: str, size: Size, rank: int = 0) -> None:
        self.store: Any = store.aio if interface == "aio" else store
        self.interface, self.size, self.rank, self.round = interface, size, rank, 0
        self.value = [record(number) for number in range(size.records)]
        self.batch = {f"k/{each['id']}": each for each in self.value}
        self.jobs = self.store.queue("jobs")
        self.texts = _input_texts(self.batch) if interface in CLI else {}

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        method = getattr(self.store, f"submit_{name}" if self.interface == "submit" else name)
        return lambda *arguments, **options: done(method(*arguments, **options))


def _input_texts(batch: dict[str, Any]) -> dict[str, str]:
    """Returns the inputs of the commands, by their format."""
    rows = [json.dumps({"key": key, "value": value}) for key, value in batch.items()]
    items = [json.dumps({"queue": "jobs", "value": value}) for value in batch.values()]
    value = json.dumps(list(batch.values()))
    return {"value": value, "lines": "\n".join(rows), "array": f"[{','.join(rows)}]", "queue": "\n".join(items)}


async def done(result: Any) -> Any:
    return await result if isawaitable(result) else result.result() if isinstance(result, Future) else result


@asynccontextmanager
async def entered(block: Any, c: Caller) -> AsyncIterator[Any]:
    if c.interface == "aio":
        async with block as given:
            yield given
    else:
        with block as given:
            yield given


async def take(items: Any, count: int) -> None:
    for _ in range(count):
        await done(anext(items) if hasattr(items, "__anext__") else next(items))


def _invoke(program: Any, line: str, stdin: str | None = None) -> None:
    result = CliRunner().invoke(program, shlex.split(line), input=stdin, catch_exceptions=False)
    assert result.exit_code == 0, f"{line}: {result.output[-500:]}"


# -- the features -----------------------------------------------------------------------------------------------------

Step: TypeAlias = Callable[[Caller], Awaitable[object]]


def steps(*all_steps: Callable[[Caller], object]) -> Step:
    async def run(c: Caller) -> None:
        for step in all_steps:
            await done(step(c))

    return run


PUT: Final = steps(lambda c: c.put("value", c.value))
GET: Final = steps(lambda c: c.get("value"))
SET: Final = steps(lambda c: c.put("flag", 1))
ASK: Final = steps(lambda c: c.get("flag"))
"""`PUT` and `GET` carry the feature's data, and `SET` and `ASK` carry none."""
FILL: Final = steps(lambda c: c.put_many(c.batch))
ENQUEUE: Final = steps(lambda c: c.jobs.put_nowait_batch(c.value))
CLEAR: Final = steps(lambda c: c.jobs.clear())
PRINT: Final = steps(GET, lambda c: json.dumps(c.value))
PARSE: Final = steps(lambda c: json.loads(c.texts["value"]), PUT)
NOTHING: Final = steps()


def holding(block: Callable[[Caller], Any]) -> Step:
    async def hold(c: Caller) -> None:
        async with entered(await done(block(c)), c):
            await SET(c)

    return hold


async def transaction(c: Caller) -> None:
    async with entered(c.store.transaction(), c) as changes:
        for key, value in (await done(changes.get_many(c.batch))).items():
            changes.put(key, value)


async def watch(c: Caller) -> None:
    async with entered(await done(c.store.watch("k/")), c) as changes:
        await take(changes, c.size.records)
        await FILL(c)
        await take(changes, c.size.records)


async def wait_for(c: Caller) -> None:
    """The callers pass a token round."""
    turn = c.round * c.size.crowd + c.rank
    if turn:
        await c.wait_for("token", lambda value: value == turn)
    await c.put("token", turn + 1)


async def pass_item(c: Caller) -> None:
    """The callers pass an item round."""
    send = steps(lambda c: c.store.queue(f"to-{(c.rank + 1) % c.size.crowd}").put(1))
    if c.rank == 0:
        await send(c)
    await done((await done(c.store.queue(f"to-{c.rank}").claim())).ack())
    if c.rank != 0:
        await send(c)


def acked(claim: Callable[[Caller], Any]) -> Step:
    async def ack(c: Caller) -> None:
        await done((await done(claim(c))).ack())

    return ack


def command(line: str, stdin: str = "") -> Step:
    return steps(lambda c: _invoke(raft_kv, f"--timeout 600 {line}", c.texts.get(stdin)))


def print_changes(c: Caller) -> None:
    """Runs `raft-kv watch`, and presses Ctrl-C when it has printed all keys."""
    echo, numbers = click.echo, itertools.count(1)

    def counted(*arguments: Any, **options: Any) -> None:
        echo(*arguments, **options)
        if next(numbers) == c.size.records:
            raise KeyboardInterrupt

    with mock.patch.object(click, "echo", counted):
        _invoke(raft_kv, "--timeout 600 watch k/ --format json")


@cache
def _backup_folder(record_count: int) -> tempfile.TemporaryDirectory[str]:
    """Holds a backup, "file". The dump of a running store first saves one, which needs Ray."""
    store, folder = Store(kv.Limits()), tempfile.TemporaryDirectory()
    atexit.register(folder.cleanup)
    store.put_many({f"k/{number}": record(number) for number in range(record_count)})
    state = b"".join([*pack_fields(HOST_PART), *store.snapshot()])
    saved(Path(folder.name), settings_of(encode_settings(kv.Limits())), state)
    return folder


BACKUP: Final = steps(lambda c: _backup_folder(c.size.records))
DUMP: Final = steps(
    lambda c: _invoke(raft_kv, f"dump --backup {shlex.quote(_backup_folder(c.size.records).name)}/file")
)


@dataclass(frozen=True)
class Feature:
    run: Step
    floor: tuple[Step, ...]
    interfaces: Sequence[str] = ("sync", "aio")
    before: Step = NOTHING
    """Fills the store, beyond the key "value"."""
    sizes: Sequence[str] = tuple(SIZES)
    callers: str = "one"
    """Or a crowd, whose floor runs "in turn" or "at once"."""


ALL: Final = ("sync", "aio", "submit")
CLI: Final = ("raft-kv",)
SMALL: Final = ("small",)
JSONL: Final = "load - --input-format jsonl"
FEATURES: Final = {
    "put with ttl_s": Feature(lambda c: c.put("value", c.value, ttl_s=600), (PUT,), ALL),
    "get_versioned": Feature(lambda c: c.get_versioned("value"), (GET,), ALL),
    "contains": Feature(lambda c: c.contains("value"), (ASK,), ALL),
    "append, delete": Feature(steps(lambda c: c.append("log", c.value), lambda c: c.delete("log")), (PUT, SET), ALL),
    "put_many": Feature(FILL, (PUT,), ALL),
    "get_many": Feature(lambda c: c.get_many(c.batch), (GET,), ALL, FILL),
    "scan": Feature(lambda c: c.scan("k/"), (GET,), ALL, FILL),
    "scan_iter": Feature(lambda c: take(c.store.scan_iter("k/"), c.size.records), (GET,), before=FILL),
    "count": Feature(lambda c: c.count("k/"), (ASK,), ALL, FILL),
    "put_many, delete_prefix": Feature(steps(FILL, lambda c: c.delete_prefix("k/")), (PUT, SET)),
    "commit": Feature(lambda c: c.commit(compare=kv.version_of("none") == 0, then=c.batch), (PUT,), ALL),
    "transaction": Feature(transaction, (GET, PUT), before=FILL),
    "watch": Feature(watch, (GET, PUT, GET), before=FILL),
    "counter": Feature(steps(lambda c: c.store.counter("n").add()), (SET,), sizes=SMALL),
    "rate limiter": Feature(steps(lambda c: c.store.rate_limiter("r", per_s=1e6).take()), (SET,), sizes=SMALL),
    "lease": Feature(holding(lambda c: c.store.lease()), (SET,) * 3, sizes=SMALL),
    "free lock": Feature(holding(lambda c: c.store.lock("l")), (SET,) * 3, sizes=SMALL),
    "names": Feature(lambda c: c.names(), (ASK,), before=ENQUEUE, sizes=SMALL),
    "quota": Feature(lambda c: c.quota(), (ASK,), ALL, sizes=SMALL),
    "queue: put, get": Feature(steps(lambda c: c.jobs.put(c.value), lambda c: c.jobs.get()), (PUT, GET)),
    "queue: put, claim, ack": Feature(
        steps(lambda c: c.jobs.put(c.value), acked(lambda c: c.jobs.claim())), (PUT, GET, SET)
    ),
    "queue: a batch": Feature(steps(ENQUEUE, acked(lambda c: c.jobs.claim_many(c.size.records))), (PUT, GET, SET)),
    "queue: peek": Feature(steps(lambda c: c.jobs.peek()), (GET,), before=ENQUEUE),
    "queue: qsize": Feature(steps(lambda c: c.jobs.qsize()), (ASK,), before=ENQUEUE),
    "shared lock": Feature(holding(lambda c: c.store.lock("l")), (SET,) * 3, callers="in turn"),
    "semaphore": Feature(holding(lambda c: c.store.semaphore("s", permits=2)), (SET,) * 3, callers="in turn"),
    "election": Feature(holding(lambda c: c.store.election("e").lead()), (SET,) * 3, callers="in turn"),
    "wait_for": Feature(wait_for, (SET, ASK), callers="in turn"),
    "queue: waiting claim": Feature(pass_item, (SET,) * 3, callers="in turn"),
    "barrier": Feature(
        steps(lambda c: c.store.barrier("b", parties=c.size.crowd).wait()), (SET, ASK), callers="at once"
    ),
    "get": Feature(command("get value"), (PRINT,), CLI),
    "get --format json": Feature(command("get value --format json"), (PRINT,), CLI),
    "put --json": Feature(command("put value - --json", "value"), (PARSE,), CLI),
    "scan as a table": Feature(command("scan k/"), (PRINT,), CLI, FILL),
    "scan --format json": Feature(command("scan k/ --format json"), (PRINT,), CLI, FILL),
    "scan --format yaml": Feature(command("scan k/ --format yaml"), (PRINT,), CLI, FILL),
    "count a prefix": Feature(command("count k/"), (ASK,), CLI, FILL),
    "locks": Feature(command("locks"), (ASK,), CLI, sizes=SMALL),
    "queue --format json": Feature(command("queue jobs --format json"), (PRINT,), CLI, ENQUEUE),
    "load JSON lines": Feature(command(JSONL, "lines"), (PARSE,), CLI),
    "load a JSON array": Feature(command("load - --input-format json", "array"), (PARSE,), CLI),
    "load a queue": Feature(steps(command(JSONL, "queue"), CLEAR), (PARSE, SET), CLI),
    "dump --backup": Feature(DUMP, (PRINT,), CLI, BACKUP),
    "watch --format json": Feature(steps(print_changes), (PRINT,), CLI, FILL),
    "delete-prefix": Feature(steps(FILL, command("delete-prefix k/")), (PUT, SET), CLI),
    "queue --delete": Feature(steps(ENQUEUE, command("queue jobs --delete")), (PUT, SET), CLI),
    "list the names": Feature(command("names"), (ASK,), CLI, ENQUEUE, SMALL),
    "set the quota": Feature(command("quota 2GiB"), (SET,), CLI, sizes=SMALL),
}
ANALYSES: Final = ("summary", "check", "explain", "trace", "report", "compare")
FAILOVER: Final = "failover"
ARCHIVE_COMMANDS: Final = ("archive list", "archive verify")
OWN_MACHINE: Final = "own state machine"
NAMES: Final = (*FEATURES, *ANALYSES, *ARCHIVE_COMMANDS, OWN_MACHINE, FAILOVER)


# -- measuring --------------------------------------------------------------------------------------------------------


class Row(NamedTuple):
    """The ratios are to the floor."""

    feature: str
    interface: str
    size: str
    cpu_ms: float
    cpu_ratio: float
    wait_ratios: tuple[float, ...] = ()
    """Without loss, and with it."""


def _call(step: Step, caller: Caller, rounds: int) -> None:
    async def repeat() -> None:
        for caller.round in range(rounds):
            await step(caller)

    if caller.interface == "aio":
        asyncio.run(repeat())
    else:
        with closing(repeat()) as blocking, suppress(StopIteration):
            blocking.send(None)
            raise AssertionError("a blocking interface has awaited")


def _seconds(feature: Feature, interface: str, size: Size, is_floor: bool, network: tuple[int, float] | None) -> float:
    """Returns the time of a round on a new store: virtual time for a seed and a loss, and otherwise CPU time."""
    if network is not None and network[1]:
        size = size._replace(rounds=size.lossy_rounds)
    step, count, rounds = feature.run, 1 if feature.callers == "one" else size.crowd, size.rounds
    if is_floor:
        step = steps(*feature.floor)
        if feature.callers == "in turn":
            count, rounds = 1, rounds * count
    prepare = steps(PUT, feature.before)  # for the floor too, so that the same seed loses the same calls
    if network is None:
        with testing.memory_store() as store, ThreadPoolExecutor(count) as threads:
            _call(prepare, Caller(store, "sync", size), 1)
            callers = [Caller(store, interface, size, rank) for rank in range(count)]
            began_s = time.process_time()
            list(threads.map(lambda caller: _call(step, caller, rounds), callers))
            return (time.process_time() - began_s) / size.rounds
    seed, loss = network
    began_s: list[float] = []

    def work(rank: int) -> float:
        caller = Caller(store := kv.connect("default", timeout_s=None), interface, size, rank)
        for _ in range(WARM_UP_PUTS if loss else 1):
            store.put("flag", 0)
        began_s.append(time.monotonic())
        deadline_s = time.monotonic() + 600  # virtual seconds
        while len(began_s) < count:
            assert time.monotonic() < deadline_s, "another worker has not finished its warm-up"
            time.sleep(0.005)
        _call(step, caller, rounds)
        return time.monotonic()

    with raft_actors.simulate(seed=seed) as sim:
        _call(prepare, Caller(sim.connect(), "sync", size), 1)
        if loss:
            sim.faults.drop(request=loss, reply=loss)
        ended_s: list[float] = sim.gather(*(sim.task(work, rank) for rank in range(count)))
        return (max(ended_s) - max(began_s)) / size.rounds


def _cpu_s(call: Callable[[], object]) -> float:
    began_s = time.process_time()
    call()
    return time.process_time() - began_s


def _in_turns(ours: Callable[[], float], floor: Callable[[], float], turns: int = TURNS) -> tuple[float, float]:
    """Returns our milliseconds, and their ratio to the floor's."""
    ours_s, floor_s = zip(*((ours(), floor()) for _ in range(turns)), strict=True)
    return 1000 * median(ours_s), median_ratio(ours_s, floor_s)


def _feature_rows(name: str, seeds: int, floors: dict[object, float]) -> Iterator[Row]:
    """`floors` remembers the virtual times of floors, which many features share."""
    feature = FEATURES[name]
    for interface, size in ((interface, size) for interface in feature.interfaces for size in feature.sizes):
        seconds = partial(_seconds, feature, interface, SIZES[size])
        ratios = []
        for networks in ([(0, 0.0)], [(seed, LOSS) for seed in range(seeds)]):
            if (key := (feature.floor, feature.before, feature.callers, interface, size, *networks)) not in floors:
                floors[key] = sum(seconds(True, network) for network in networks)
            ratios.append(sum(seconds(False, network) for network in networks) / floors[key])
        cpu = _in_turns(partial(seconds, False, None), partial(seconds, True, None))
        yield Row(name, interface, size, *cpu, tuple(ratios))


def _analysis_rows(names: Sequence[str]) -> Iterator[Row]:
    """The floor is `json.loads` of each line of the run."""
    for size, loss in ((size, loss) for size in SIZES for loss in (0, LOSS) if names):
        with tempfile.TemporaryDirectory() as folder:
            with raft_actors.simulate(record_dir=folder) as sim:
                if loss:
                    sim.faults.drop(request=loss, reply=loss)
                caller = Caller(sim.connect(timeout_s=None), "sync", SIZES["small"])
                _call(steps(SET, ASK), caller, SIZES[size].operations // 2)
            run = Path(sim.run.path)
            lines = [line for path in run.rglob("*.jsonl") for line in path.read_text().splitlines()]
            for name in names:
                ours = partial(_invoke, raft_analysis, shlex.join([name, *[str(run)] * (1 + (name == "compare"))]))
                if (size, loss) == ("small", 0):
                    ours()  # imports its libraries
                cpu = _in_turns(partial(_cpu_s, ours), partial(_cpu_s, partial(_parse, lines)), turns=1)
                yield Row(name, "raft-analysis", f"{size}, {100 * loss:g} % loss", *cpu)


def _parse(lines: Sequence[str]) -> None:
    for line in lines:
        json.loads(line)


def _archive_rows(names: Sequence[str]) -> Iterator[Row]:
    """The archive has a segment for each record. The floor reads each of its files."""
    for size in SIZES if names else ():
        archive = rig.Path()
        leader = archive.running()
        leader.snapshot()
        for _ in range(SIZES[size].records):
            assert leader.flush(2)
        with tempfile.TemporaryDirectory() as folder:
            bucket = open_bucket(f"{folder}/default", None)
            for name, data in archive.bucket.objects.items():
                complete(bucket.put(name, data))
            for name in names:
                ours = partial(_invoke, raft_kv, f"{name} {shlex.quote(folder)}")
                yield Row(
                    name, "raft-kv", size, *_in_turns(partial(_cpu_s, ours), partial(_cpu_s, partial(_read, folder)))
                )


def _read(folder: str) -> None:
    for path in filter(Path.is_file, Path(folder).rglob("*")):
        path.read_bytes()


class Register:
    """A user's state machine that does the work of a put and a get."""

    value = b""

    def apply(self, index: int, command: bytes) -> bytes:
        self.value = command
        return b""

    def query(self, request: bytes) -> bytes:
        return self.value

    def snapshot(self) -> Iterator[bytes]:
        yield self.value

    def restore(self, chunks: Iterator[memoryview]) -> None:
        self.value = b"".join(chunks)


def _write_and_read(size: Size, is_floor: bool, seed: int = 0, loss: float = 0) -> tuple[float, float]:
    """Returns the CPU time and the virtual time of a write and a read, in a simulated `Register` or store."""
    data = json.dumps([record(number) for number in range(size.records)]).encode()
    rounds = size.lossy_rounds if loss else size.rounds
    with raft_actors.simulate(seed=seed, state_machine=None if is_floor else Register) as sim:
        client: Any = sim.connect(timeout_s=None)
        write, read = (
            (partial(client.put, "k"), partial(client.get, "k"))
            if is_floor
            else (client.submit, partial(client.query, b""))
        )
        if loss:
            sim.faults.drop(request=loss, reply=loss)
        for _ in range(WARM_UP_PUTS):
            write(b"")
        began_cpu_s, began_s = time.process_time(), sim.now_s
        for _ in range(rounds):
            write(data)
            assert read() == data
        return (time.process_time() - began_cpu_s) / rounds, (sim.now_s - began_s) / rounds


def _own_machine_row(size: str, seeds: int) -> Row:
    times = partial(_write_and_read, SIZES[size])
    ratios = tuple(
        sum(times(False, *each)[1] for each in networks) / sum(times(True, *each)[1] for each in networks)
        for networks in ([(0, 0.0)], [(seed, LOSS) for seed in range(seeds)])
    )
    return Row(OWN_MACHINE, "simulate", size, *_in_turns(lambda: times(False)[0], lambda: times(True)[0]), ratios)


def _fail_over(client_count: int) -> None:
    async def write(store: Any, key: str) -> None:
        for number in range(3):
            await store.put(key, number)
            await asyncio.sleep(0.5)

    with raft_actors.simulate(seed=2) as sim:
        writers = [sim.spawn(write(sim.connect(timeout_s=None).aio, str(key))) for key in range(client_count)]
        sim.sleep(0.3)
        sim.faults.kill(sim.faults.pick("leader"))
        sim.gather(*writers)


def _failover_row() -> Row:
    """The floor is ten times a failover with a tenth of the clients."""
    _fail_over(1)  # imports its modules
    cpu = _in_turns(partial(_cpu_s, partial(_fail_over, 1000)), lambda: 10 * _cpu_s(partial(_fail_over, 100)))
    return Row(FAILOVER, "simulate", "1,000 clients", *cpu)


def run_features(names: Sequence[str], seeds: int, say: Callable[[str], object]) -> list[Row]:
    rows = [_failover_row()] if FAILOVER in names else []
    rows += [_own_machine_row(size, seeds) for size in SIZES if OWN_MACHINE in names]
    rows += _archive_rows([name for name in names if name in ARCHIVE_COMMANDS])
    floors: dict[object, float] = {}
    with mock.patch.object(Common, "connected", nullcontext):  # `raft-kv` needs no Ray for these stores
        for name in filter(FEATURES.__contains__, names):
            say(name)
            rows += _feature_rows(name, seeds, floors)
    return rows + list(_analysis_rows([name for name in names if name in ANALYSES]))


def gap_rows(rows: Sequence[Row]) -> list[dict[str, str]]:
    """Returns the table, with the largest ratio to a floor first."""
    columns = ("CPU, ms", "CPU / floor", "wait / floor", f"at {100 * LOSS:g} % loss")
    return [
        {"feature": row.feature, "interface": row.interface, "input": row.size}
        | dict.fromkeys(columns, "-")
        | dict(zip(columns, map(short, (row.cpu_ms, row.cpu_ratio, *row.wait_ratios)), strict=False))
        for row in sorted(rows, key=lambda row: -max((row.cpu_ratio, *row.wait_ratios)))
    ]
