"""A durable object goes on with the state that another version of Python has saved."""

from __future__ import annotations

import dataclasses
import itertools
from collections import defaultdict, deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.state.changes.fingerprints import differ, fingerprint
from raft_actors.addons.durable_actors.store import unreserved
from raft_actors.kv.pickling import bytecode
from tests.support.releases import with_code

WRITERS = ["3.2.0-python3.11", "3.2.0-python3.13", "3.2.0-python3.14"]


@pytest.fixture
def store() -> Iterator[kv.Client]:
    with kv.testing.memory_store() as store:
        yield store


def put_state(store: kv.Client, writer: str) -> None:
    unreserved(store).put_many(with_code.stored(writer)["store"])


@pytest.fixture(autouse=True)
def _stats_has_moved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft_actors.kv.pickling.type_rules._MOVED", {"__main__.Stats": with_code.Stats})


@pytest.mark.parametrize("writer", WRITERS)
def test_default_factories_come_from_init(store: kv.Client, writer: str) -> None:
    put_state(store, writer)
    words = with_code.Words()
    assert words.add("a") == (0, 2, 12, 100)
    assert words.add("b") == (1, 1, 11, 100)
    assert with_code.Words().add("c") == (2, 1, 11, 100)  # after a restart


@pytest.mark.parametrize("writer", WRITERS)
def test_the_objects_that_callers_have_passed_work(store: kv.Client, writer: str) -> None:
    put_state(store, writer)
    with_code.Words().hold("a change, so that the state is saved again")
    job, _count, jobs, square, point, _ = with_code.Words().held
    assert repr([job, square, point]) == "[Job(name='a', tries=0), Square(side=2), Point(x=1, y=2)]"
    assert "doc=None" in repr(dataclasses.fields(job))
    jobs.put(1)
    assert jobs.get() == 1


@pytest.mark.parametrize("writer", WRITERS[:2])
def test_init_may_have_another_factory_now_and_the_others_raise(store: kv.Client, writer: str) -> None:
    @kv.durable(key="words", across_jobs=True)
    class Words:
        def __init__(self) -> None:
            self.counts = defaultdict(int)

        def count(self, word: str) -> int:
            return self.counts[word]

        def id_of(self, word: str) -> int:
            return self.ids[word]

        def number(self) -> int:
            return next(self.held[1])

    put_state(store, writer)
    assert (Words().count("a"), Words().count("b"), Words().id_of("a")) == (1, 0, 0)
    with pytest.raises(kv.errors.ValueUnreadable, match="another version of Python"):
        Words().id_of("b")
    assert [Words().number(), Words().number()] == [16, 18]


def test_a_factory_that_this_python_has_saved_stays(store: kv.Client) -> None:
    @kv.durable(key="it")
    class Limits:
        def __init__(self) -> None:
            self.limits = defaultdict(lambda: 1)

        def raise_default(self) -> None:
            self.limits.default_factory = lambda: 2

    kv.decode(with_code.stored(WRITERS[0])["values"]["defaultdict"])  # so that the start looks for foreign code
    Limits().raise_default()
    assert Limits().limits["a"] == 2


def test_a_count_and_a_cycle_survive_restarts_without_a_warning(store: kv.Client, caplog) -> None:
    @kv.durable(key="it")
    class Turns:
        def __init__(self) -> None:
            self.ids, self.workers = itertools.count(1), itertools.cycle("ab")

        def take(self) -> tuple[int, str]:
            return next(self.ids), next(self.workers)

    turns = Turns()
    taken = [turns.take() for _ in range(4)] + [Turns().take() for _ in range(3)]
    assert taken == list(zip(range(1, 8), "abababa", strict=True))
    assert caplog.messages == []


def test_only_a_factory_like_that_of_init_is_replaced(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    @kv.durable(key="it")
    class Limits:
        def __init__(self) -> None:
            self.seen = [1]
            self.sizes = defaultdict(lambda seen=self.seen: len(seen))
            self.days = deque([defaultdict(lambda: 7)])
            self.same, self.other = defaultdict(lambda: 3), defaultdict(lambda: 1)
            self.given, self.plain = defaultdict(lambda: 1), defaultdict(int)
            self.front, self.back = defaultdict(lambda: 8), defaultdict(lambda: 9)
            self.rows = defaultdict(lambda: [])  # noqa: PIE807 - a lambda without names and constants

        def change(self, limit: int) -> None:
            self.seen.append(2)
            self.same, self.other = defaultdict(lambda: 3), defaultdict(lambda: 2)
            self.given, self.plain = defaultdict(lambda: limit), defaultdict(lambda: 2)
            self.front, self.back = self.back, self.front
            self.rows = defaultdict(lambda: {})  # noqa: PIE807 - as above

        def default_of(self, name: str) -> Any:
            return self.days[0]["a"] if name == "days" else getattr(self, name)["a"]

    Limits().change(5)
    monkeypatch.setattr(bytecode, "MAGIC_NUMBER", b"\xff\xff\r\n")
    assert [Limits().default_of(name) for name in ("sizes", "days", "same")] == [2, 7, 3]
    for name in ("other", "given", "plain", "front", "back", "rows"):
        with pytest.raises(kv.errors.ValueUnreadable, match="another version of Python"):
            Limits().default_of(name)


@pytest.mark.parametrize("writer", WRITERS[:2])
def test_a_factory_has_the_same_vocabulary_on_each_python(writer: str) -> None:
    values = with_code.stored(writer)["values"]
    assert bytecode.vocabulary(kv.decode(values["defaultdict"]).default_factory.__code__) == {"0"}
    assert bytecode.vocabulary(kv.decode(values["closure"]).__code__) == bytecode.vocabulary(
        with_code.scaled(1).__code__
    )


@pytest.mark.parametrize(
    "body",
    [
        *("8", "-1", "True", "''", "2 * 3", "[1, 2, 3]", "{'a': 0, 'b': 1}", "all(y > 1 for y in x)"),
        "lambda: [0] * 3",
        pytest.param(f"[x, {', '.join(f'x * {n}.5' for n in range(300))}]", id="300 constants"),
    ],
)
def test_a_factory_keeps_its_vocabulary_on_the_next_python(body: str, monkeypatch: pytest.MonkeyPatch) -> None:
    code = eval(f"lambda: {body}").__code__
    stored = kv.Client("jobs").encode(code)
    monkeypatch.setattr(bytecode, "MAGIC_NUMBER", b"\xff\xff\r\n")
    stub = kv.decode(stored)
    assert stub != code
    assert bytecode.vocabulary(stub) == bytecode.vocabulary(code) != set()


@pytest.mark.parametrize(
    ("value", "other", "stored"),
    [
        (Path("/data/a") / "b", Path("/data/a"), "d86123f7f5fecafb24cff9169bb318c7="),  # Python 3.11
        (Path("/data/a") / "b", "/data/a/b", "2a515d45177fb0a483388aafe55dd1de="),  # 3.13 and 3.14
        ([Path("a/b"), ZoneInfo("UTC")], [Path("a/c"), ZoneInfo("UTC")], "4559ea388b20cad0b9c20a1d27729030="),
        ([Path("a/b"), ZoneInfo("UTC")], [Path("a/b"), ZoneInfo("Asia/Tokyo")], "a13345273d730b52a8424b94ba0c7308="),
        (itertools.count(1), itertools.count(2), "cced6bbd827c2193220a4d74bcf86d15="),
        (itertools.count(1, 2), itertools.count(1), "6a88cd731ad39c71d4388fa8d4bd77a6="),
        (itertools.cycle([1, 2]), itertools.cycle([1]), "96d2e775f39a0a3e862556189ac26068="),
    ],
)
def test_the_fingerprints_that_release_3_2_has_stored_still_identify_a_value(
    value: Any, other: Any, stored: str
) -> None:
    assert not differ(stored, fingerprint(value))
    assert differ(stored, fingerprint(other))
    assert differ(fingerprint(value), fingerprint(other))


def test_the_spelling_of_a_path_warns_of_no_start_and_rejects_no_repeat(store: kv.Client, caplog: Any) -> None:
    @kv.durable(key="files")
    class Files:
        def __init__(self, root: Path) -> None:
            self.root, self.count = root, 0

        @kv.once(by="request")
        def add(self, request: str, path: Path) -> int:
            self.count += 1
            return self.count

    assert Files(Path("/data/a")).add("1", Path("b/c")) == Files(Path("/data") / "a").add("1", Path("b", "c")) == 1
    assert caplog.messages == []
    with pytest.raises(kv.errors.InvalidArgument):
        Files(Path("/data/a")).add("1", Path("b/d"))
