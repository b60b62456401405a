"""A pytest plugin that selects tests by their tier and their lane: `pytest --tier=quick --lane=cluster`.

A test's *tier* says which `make` target runs it. Only markers decide it, and of several the last in `TIERS` counts.
So a `long` test in a `quick` file is long. `pytest.mark.slow(except_cases=3)` leaves three of a test's cases in the
tier that they would have without it: the first, the last, and others at equal distances.

A *lane* only divides a tier among processes that run side by side.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cache
from itertools import combinations
from pathlib import Path
from typing import Final, NamedTuple

import pytest

TIERS: Final = ("default", "quick", "long", "catalogue", "slow", "libraries", "browser")
"""Each is a marker, except for `default`, the tier of a test without any of these markers."""
LANES: Final = ("main", "kv", "cpu_only", "cluster")
"""The last two are markers. The other tests are divided by folder, so that no process imports all test files."""

_ROOT: Final = Path(__file__).parents[2]
_TESTS: Final = (_ROOT / "tests", _ROOT / "benchmarks")
_KV_TESTS: Final = (_ROOT / "tests/unit/kv", _ROOT / "tests/unit/addons/durable_actors")
_MARKER: Final = re.compile(rf"\bmark\.({'|'.join(TIERS + LANES)})\b")
_MARKERS_OF_MODULE: Final = re.compile(r"^pytestmark = (?:\[\n(?:.*\n)*?\]|.*)", re.MULTILINE)


class Place(NamedTuple):
    """Each test has exactly one."""

    tier: str
    lane: str


def place_of(path: Path, markers: Collection[str]) -> Place:
    """The place of a test in this file that has these markers."""
    tier = max((tier for tier in TIERS if tier in markers), key=TIERS.index, default="default")
    for lane in ("cluster", "cpu_only"):
        if lane in markers:
            return Place(tier, lane)
    return Place(tier, "kv" if any(map(path.is_relative_to, _KV_TESTS)) else "main")


@cache
def possible_places(path: Path) -> frozenset[Place]:
    """Where the tests of a file or folder can be. It reads the text, because importing all files takes many seconds."""
    if path.is_dir():
        return frozenset(place for file in path.rglob("test_*.py") for place in possible_places(file))
    text = path.read_text(encoding="utf-8")
    of_all_tests = set(_MARKER.findall("".join(_MARKERS_OF_MODULE.findall(text)[-1:])))
    of_some_tests = set(_MARKER.findall(text)) - of_all_tests
    return frozenset(place_of(path, {*of_all_tests, *some}) for some in _subsets(of_some_tests))


def _subsets(names: Collection[str]) -> Iterator[tuple[str, ...]]:
    for size in range(len(names) + 1):
        yield from combinations(names, size)


def pytest_addoption(parser: pytest.Parser) -> None:
    for option, names in (("--tier", TIERS), ("--lane", LANES)):
        parser.addoption(option, type=_some_of(names), help=f"only these, with commas: {','.join(names)}")


def _some_of(names: Collection[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        if unknown := set(text.split(",")) - set(names):
            raise pytest.UsageError(f"{min(unknown)!r} is none of {', '.join(names)}")
        return text.split(",")

    return parse


def _selected_places(config: pytest.Config) -> set[Place] | None:
    tiers, lanes = config.getoption("tier"), config.getoption("lane")
    if tiers is None and lanes is None:
        return None
    return {Place(tier, lane) for tier in tiers or TIERS for lane in lanes or LANES}


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if not any(map(collection_path.is_relative_to, _TESTS)):  # such as build/, with the tests of installed packages
        return None
    selected = _selected_places(config)
    if selected is not None and (collection_path.is_dir() or collection_path.match("test_*.py")):
        return selected.isdisjoint(possible_places(collection_path)) or None
    return None


@pytest.hookimpl(tryfirst=True)  # before `-k` selects
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (selected := _selected_places(config)) is None:
        return
    markers = {item: {marker.name for marker in item.iter_markers()} for item in items}
    for item in _excepted_cases(items):
        markers[item].remove("slow")
    places = {item: place_of(item.path, markers[item]) for item in items}
    for item, place in places.items():
        if place not in possible_places(item.path):
            raise pytest.UsageError(
                f"{item.nodeid} is in the tier {place.tier} and the lane {place.lane}, but its file does not show "
                "that, so no target would run it. Write each marker as `pytest.mark.NAME` in the test's own file."
            )
    config.hook.pytest_deselected(items=[item for item in items if places[item] not in selected])
    items[:] = [item for item in items if places[item] in selected]


def _excepted_cases(items: Iterable[pytest.Item]) -> Iterator[pytest.Item]:
    """Yields the cases that `slow(except_cases=...)` leaves out of the slow tier."""
    cases_of: dict[tuple[str, int], list[pytest.Item]] = {}
    for item in items:
        if (marker := item.get_closest_marker("slow")) and (count := marker.kwargs.get("except_cases")):
            cases_of.setdefault((item.nodeid.partition("[")[0], count), []).append(item)
    for (_, count), cases in cases_of.items():
        positions = {round(number * (len(cases) - 1) / max(count - 1, 1)) for number in range(count)}
        yield from (cases[position] for position in positions)
