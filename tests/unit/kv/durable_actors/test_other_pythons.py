"""A durable object goes on with the state that another version of Python has saved."""

from __future__ import annotations

import dataclasses
import itertools
from collections import defaultdict
from collections.abc import Iterator

import pytest

from raft_actors import kv
from raft_actors.kv.durable_actors.store import unreserved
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
    assert [each for each in caplog.messages if "continues from the saved state" not in each] == []
