"""No variable of a user's module or class carries state across a simulated crash without the search saying so."""

from __future__ import annotations

import importlib
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeAlias

import pytest

from raft_actors import ConfigError, Counterexample, explore, kv, simulate
from tests.support.simulation.no_real_ray import allow_ray_init
from tests.support.simulation.planted_bugs import Sim

pytestmark = pytest.mark.long

Load: TypeAlias = Callable[..., tuple[Any, Any]]

IMPORTS = "import collections, functools, itertools, logging, os, re, threading, time, types, numpy, ray\n"
PROGRAM = """
import ray, shop_helper
from raft_actors import kv

@ray.remote(max_restarts=-1, max_task_retries=-1)
class Till:
    def pay(self):
        if shop_helper.work() is not False:
            kv.connect(timeout_s=None).counter("payments").add()

def main():
    ray.get(Till.remote().pay.remote())
"""


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Load]:
    """Imports a helper module, whose function `work` has the given body, and a program whose actor calls it."""

    def imported(definitions: str, body: str) -> tuple[Any, Any]:
        work = f"def work():\n{textwrap.indent(body, '    ')}\n"
        (tmp_path / "shop_helper.py").write_text(f"{IMPORTS}from raft_actors import kv\n{definitions}\n{work}")
        (tmp_path / "shop.py").write_text(PROGRAM)
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module("shop_helper"), importlib.import_module("shop")

    allow_ray_init(monkeypatch)
    yield imported
    for name in [name for name in sys.modules if name.partition("_")[0] == "shop"]:
        del sys.modules[name]


def search(main: Callable[[], object], before: Callable[[Sim], object] = id, runs: int = 3) -> None:
    explore(lambda sim: (before(sim), sim.gather(sim.task(main))), members=1, runs=runs)


@pytest.mark.parametrize(
    ("definitions", "body", "named"),
    [
        ("seen = set()", "seen.add(7)", "shop_helper.seen"),
        ("count = 0", "global count; count += 1", "shop_helper.count"),
        ("", "global late; late = 1", "shop_helper.late"),
        ("client = None", "global client; client = client or kv.connect()", "shop_helper.client"),
        ("state = {'a': [collections.deque()]}", "state['a'][0].append(1)", "shop_helper.state"),
        ("state = types.SimpleNamespace(lock=threading.Lock(), n=0)", "state.n = 1", "shop_helper.state"),
        ("ids = itertools.count()", "next(ids)", "shop_helper.ids"),
        ("weights = numpy.zeros(3)", "weights[1] = 1", "shop_helper.weights"),
        ("class Box:\n    __slots__ = ('n',)\nbox = Box()", "box.n = 1", "shop_helper.box"),
        ("class Orders:\n    paid = []", "Orders().paid.append(1)", "Orders.paid"),
        ("class Orders: pass", "Orders.only = 1", "Orders"),
        ("def note(seen=[]): seen.append(1)", "note()", "shop_helper.note"),
        ("def note(*, seen=[]): seen.append(1)", "note()", "shop_helper.note"),
        ("def note(): note.count = 1", "note()", "shop_helper.note"),
        ("note = (lambda seen: lambda: seen.append(1))([])", "note()", "shop_helper.note"),
        ("seen = []\nsteps = {'a': lambda: seen.append(1)}", "steps['a']()", "shop_helper.seen"),
        ("seen = []", "import shop_helper as me; me.seen.append(1)", "shop_helper.seen"),
    ],
    ids=lambda each: each[:20],
)
def test_a_change_ends_the_search_with_the_variables_name(load: Load, definitions: str, body: str, named: str) -> None:
    _, shop = load(definitions, body)
    with pytest.raises(ConfigError, match=rf"has changed {named},.*sim\.outside"):
        search(shop.main)


@pytest.mark.parametrize("statement", ["import shop_late as late", "from shop_parts import late"])
def test_a_module_that_a_task_imports_first_is_watched(load: Load, tmp_path: Path, statement: str) -> None:
    (tmp_path / "shop_parts").mkdir()
    for name in ("shop_late.py", "shop_parts/late.py"):
        (tmp_path / name).write_text("seen = set()")
    _, shop = load("", f"{statement}\nlate.seen.add(7)")
    with pytest.raises(ConfigError, match=r"late\.seen"):
        search(shop.main)


def test_an_import_that_no_task_reaches_does_no_harm(load: Load, tmp_path: Path) -> None:
    (tmp_path / "shop_broken.py").write_text("raise KeyError")
    (installed := tmp_path / "site-packages").mkdir()
    (installed / "shop_library.py").touch()
    _, shop = load("", "if time.time() < 0:\n    import shop_broken, shop_missing, shop_library")
    sys.path.append(str(installed))  # `load` restores the path
    search(shop.main)
    assert "shop_library" not in sys.modules


def test_a_change_counts_although_the_next_process_undoes_it(load: Load) -> None:
    _, shop = load("busy = []", "if not busy:\n    busy.append(1), os._exit(1)\nbusy.clear()")
    with pytest.raises(ConfigError, match=r"shop_helper\.busy"):
        search(shop.main, runs=1)


def test_a_plain_task_is_watched_too_even_if_the_scenario_cleans_up(load: Load) -> None:
    helper, _ = load("seen = []", "seen.append(kv.connect(timeout_s=None).put('a', 1))")
    with pytest.raises(ConfigError, match=r"shop_helper\.seen"):
        explore(lambda sim: (sim.gather(sim.task(helper.work)), helper.seen.clear()), members=1, runs=1)


class Worker:
    def __init__(self) -> None:
        self.seen = set[int]()

    def __call__(self) -> None:
        kv.connect(timeout_s=None).put("a", 1)
        self.seen.add(7)


@pytest.mark.parametrize("passed_as", ["argument", "method", "function", "callback"])
def test_a_task_changes_what_it_was_given_only_if_that_is_outside(passed_as: str) -> None:
    def scenario(sim: Sim, worker: Worker) -> None:
        calls = {"argument": [Worker.__call__, worker], "method": [worker.__call__], "function": [worker]}
        calls["callback"] = [lambda call: call(), worker.__call__]
        sim.gather(sim.task(*calls[passed_as]))

    with pytest.raises(ConfigError, match=r"an argument of the task 'task-1',.*sim\.outside"):
        explore(lambda sim: scenario(sim, Worker()), members=1, runs=1)
    assert explore(lambda sim: scenario(sim, sim.outside(Worker())), members=1, runs=2)["crash_points_tried"] == 1


def test_a_task_does_not_use_up_a_generator_but_may_change_a_copy_of_a_list() -> None:
    def work(items: Any) -> None:
        (copy := list(items)).sort()
        kv.connect(timeout_s=None).put("a", copy)

    with pytest.raises(ConfigError, match=r"an argument of the task 'task-1',.*change a copy"):
        explore(lambda sim: sim.gather(sim.task(work, (each for each in "ba"))), members=1, runs=1)
    assert explore(lambda sim: sim.gather(sim.task(work, ["b", "a"])), members=1, runs=2)["crash_points_tried"] == 1


@pytest.mark.parametrize("wrapped", ["object", "module"])
def test_sim_outside_exempts_a_variable(load: Load, wrapped: str) -> None:
    helper, shop = load("seen = []", "seen.append(1)")
    search(shop.main, lambda sim: sim.outside(helper.seen if wrapped == "object" else helper))
    assert len(helper.seen) >= 3


def test_reading_and_the_state_of_libraries_are_no_change(load: Load) -> None:
    definitions = "log, lock, word = logging.getLogger('shop'), threading.Lock(), re.compile('a')\nnan = float('nan')"
    _, shop = load(definitions, "with lock:\n    log.debug(word.match(str(nan)), re.compile(str(time.time())))")
    search(shop.main)


def test_ray_remote_in_a_task_is_no_change(load: Load) -> None:
    definitions = "def one(): return 1\nclass Base:\n    def two(self): return 2\nclass Plain(Base): pass"
    _, shop = load(definitions, "ray.get([ray.remote(one).remote(), ray.remote(Plain).remote().two.remote()])")
    search(shop.main)


def test_the_scenario_may_change_a_variable_between_its_waits(load: Load) -> None:
    helper, shop = load("limit = 0", "time.sleep(2), limit")

    def scenario(sim: Sim) -> None:
        task = sim.task(shop.main)
        sim.sleep(1)
        helper.limit += 1
        sim.gather(task)

    explore(scenario, members=1, runs=3)


def test_a_cached_client_belongs_to_its_process(load: Load) -> None:
    definitions = "@functools.cache\ndef store(): return kv.connect(timeout_s=None)"
    helper, shop = load(definitions, "assert store() is store()\nstore().put('a', 1)")
    search(lambda: (helper.work(), shop.main()), runs=8)
    assert helper.store.cache_info().currsize == 0


def test_a_crash_empties_a_cache_so_the_search_finds_the_double_payment(load: Load) -> None:
    _, shop = load("@functools.cache\ndef seen(): return set()", "return 7 not in seen() and not seen().add(7)")

    def scenario(sim: Sim) -> None:
        sim.gather(sim.task(shop.main))
        sim.faults.heal()
        assert sim.connect().get("payments") == 1, "paid twice"

    with pytest.raises(Counterexample, match="paid twice"):
        explore(scenario, members=1, runs=40)


def test_outside_a_search_the_variables_are_shared(load: Load) -> None:
    helper, shop = load("seen = []", "seen.append(1)")
    with simulate(members=1) as sim:
        sim.gather(sim.task(shop.main))
    assert helper.seen == [1]
