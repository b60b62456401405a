"""Finds where two results of a scenario differ, and describes an actor's attributes for a comparison across processes.

`first_difference` decides whether a crash test passes, so it looks at everything. `outline` only helps to explain a
failure, so it is bounded. It does not pickle, because a pickle may lack the very part that a crash loses.
"""

from __future__ import annotations

import contextlib
import reprlib
from collections import OrderedDict, deque
from collections.abc import Iterator, Mapping, Set
from enum import Enum
from itertools import islice
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final

from ray import cloudpickle

from raft_actors.addons.durable_actors.store import attributes_of

OUTLINE_PATHS_MAX: Final = 20_000
OUTLINE_ITEMS_MAX: Final = 500
"""The most items of one container in an outline."""
_LEAVES: Final = (type(None), int, float, complex, str, bytes, Enum, type)
_SEQUENCES: Final = (list, tuple, deque)
_SHORT: Final = reprlib.Repr()
_SHORT.maxstring = _SHORT.maxother = 120


def first_difference(expected: Any, found: Any) -> str | None:
    """Returns a sentence such as "result['a'][0] is 1, and should be 2", or None if the values are the same.

    Unlike for `==`, types must match, NaN equals NaN, and arrays and objects without `__eq__` are compared by content.
    """
    pending = [("result", expected, found)]
    # The pairs that were visited, by their ids, so that a cycle ends. Each value keeps its pair alive.
    seen: dict[tuple[int, int], object] = {}
    while pending:
        path, left, right = entry = pending.pop()
        if left is right or seen.setdefault((id(left), id(right)), entry) is not entry:
            continue
        if (parts := _parts_to_compare(left, right) if type(left) is type(right) else None) is None:
            return _sentence(path, left, right)
        pending += [(path + step, one, other) for step, one, other in reversed(parts)]
    return None


def _sentence(path: str, expected: Any, found: Any) -> str:
    if type(expected) is type(found) and isinstance(expected, str | bytes) and len(expected) > _SHORT.maxstring:
        pairs = enumerate(zip(expected, found, strict=False))
        start = max(0, next((at for at, (a, b) in pairs if a != b), min(len(expected), len(found))) - 40)
        path, expected, found = f"{path}[{start}:{start + 80}]", expected[start:][:80], found[start:][:80]
    return f"{path} is {_SHORT.repr(found)}, and should be {_SHORT.repr(expected)}" + _size_note(expected, found)


def _size_note(expected: Any, found: Any) -> str:
    """Long containers are shown shortened, and may then look the same."""
    if isinstance(expected, Mapping | Set) and isinstance(found, Mapping | Set):
        keys = {"missing": [x for x in expected if x not in found], "extra": [x for x in found if x not in expected]}
        return "".join(f"; {word}: {_SHORT.repr(each)}" for word, each in keys.items() if each)
    if isinstance(expected, _SEQUENCES) and isinstance(found, _SEQUENCES) and len(expected) != len(found):
        return f"; its length is {len(found)} instead of {len(expected)}"
    return ""


def _parts_to_compare(left: Any, right: Any) -> list[tuple[str, Any, Any]] | None:
    """Compares two values of one type, without their parts. None: the values differ. An empty list: they are the same.
    Otherwise they are the same if all the listed parts are, each given as (step of the path, left part, right part)."""
    if isinstance(left, _LEAVES):
        return [] if left == right or (isinstance(left, float | complex) and repr(left) == repr(right)) else None
    if isinstance(left, (Mapping, set, frozenset, *_SEQUENCES)):
        return _items_to_compare(left, right)
    if hasattr(left, "equals"):  # pandas and Arrow
        return [] if left.equals(right) else None
    if _is_array(left):
        kinds = [(f".{name}", str(getattr(left, name)), str(getattr(right, name))) for name in ("shape", "dtype")]
        return [] if _have_same_pickle(left, right) else [*kinds, ("", left.tolist(), right.tolist())]
    with contextlib.suppress(Exception):  # a dataclass that holds an array cannot compare itself
        if left == right:
            return []
    return [] if _have_same_pickle(left, right) else _state_to_compare(left, right)


def _items_to_compare(left: Any, right: Any) -> list[tuple[str, Any, Any]] | None:
    if len(left) != len(right):
        return None
    # Any other mapping keeps its items in its attributes.
    own = [] if isinstance(left, Mapping) and not isinstance(left, dict) else _attributes_to_compare(left, right)
    if isinstance(left, _SEQUENCES):
        return [*((f"[{at}]", *pair) for at, pair in enumerate(zip(left, right, strict=True))), *own]
    if (keys := _paired_keys(left, right)) is None:
        return None
    parts = [(".<key>", one, other) for one, other in keys]
    if isinstance(left, Mapping):
        parts += [(f"[{_SHORT.repr(one)}]", left[one], right[other]) for one, other in keys]
    return [*parts, *own]


def _paired_keys(left: Any, right: Any) -> list[tuple[Any, Any]] | None:
    """Pairs the keys of two mappings or sets of one length. None: a str or int key has no partner.

    Equal keys are paired with each other. But a key without `__eq__` equals no copy, so the remaining keys of each side
    are sorted by their content, and paired in that order. The keys of an `OrderedDict` are all paired by position."""
    if isinstance(left, OrderedDict):
        equal, one, other = [], list(left), list(right)
    else:
        equal = [(key, key) for key in left if key in right]
        one, other = (sorted((x for x in a if x not in b), key=_content) for a, b in ((left, right), (right, left)))
    rest = list(zip(one, other, strict=True))
    return None if any(isinstance(a, str | int) and a != b for a, b in rest) else equal + rest


def _content(key: Any) -> list[str]:
    return list(outline(SimpleNamespace(key=key), paths_max=100).values())


def _state_to_compare(left: Any, right: Any) -> list[tuple[str, Any, Any]] | None:
    """Attributes come first, for they give the better path. Only `__reduce_ex__` shows what compiled code holds."""
    if isinstance(left, FunctionType):  # a lambda, which each run has sent by value
        return [] if left.__code__ == right.__code__ else None
    has_own_equality = any("__eq__" in vars(cls) for cls in type(left).__mro__[:-1])
    if not (attributes := _attributes_to_compare(left, right)) and has_own_equality:
        return None
    try:
        return [*attributes, (".__reduce__()", left.__reduce_ex__(4), right.__reduce_ex__(4))]
    except TypeError:  # an object that only cloudpickle can save
        return None


def _attributes_to_compare(left: Any, right: Any) -> list[tuple[str, Any, Any]]:
    one, other = attributes_of(left), attributes_of(right)
    if one.keys() != other.keys():
        return [(".__dict__", one, other)]
    return [(f".{name}", one[name], other[name]) for name in one]


def _have_same_pickle(left: Any, right: Any) -> bool:
    try:
        return bool(cloudpickle.dumps(left) == cloudpickle.dumps(right))
    except Exception:  # an attribute that its owner's pickle leaves out
        return False


def _is_array(value: Any) -> bool:
    return all(hasattr(type(value), name) for name in ("tolist", "shape", "dtype"))


# -- attributes -------------------------------------------------------------------------------------------------------


def outline(actor: object, paths_max: int = OUTLINE_PATHS_MAX) -> dict[str, str]:
    """Returns a short text for each path, such as {"self.done": "a list of 1", "self.done[0]": "'a'"}. Short paths
    come first."""
    texts: dict[str, str] = {}
    pending = deque((f"self.{name}", value) for name, value in attributes_of(actor).items())
    seen: dict[int, object] = {id(actor): actor}
    while pending and len(texts) < paths_max:
        path, value = pending.popleft()
        with contextlib.suppress(Exception):  # the user's code may raise anything, and a thread may change the value
            texts[path] = _text(value)
            if id(value) not in seen and not isinstance(value, (*_LEAVES, FunctionType, ModuleType)):
                seen[id(value)] = value
                pending += ((path + step, part) for step, part in islice(_parts(value), OUTLINE_ITEMS_MAX))
    return texts


def _text(value: Any) -> str:
    if isinstance(value, (*_LEAVES, set, frozenset)) or _is_array(value):
        return " ".join(_SHORT.repr(value).split())
    return f"a {type(value).__name__}" + (f" of {len(value)}" if isinstance(value, (Mapping, *_SEQUENCES)) else "")


def _parts(value: Any) -> Iterator[tuple[str, Any]]:
    # The insides of these packages' objects describe the process, and differ after every restart.
    if type(value).__module__.partition(".")[0] not in ("ray", "raft_actors", "asyncio", "threading", "logging"):
        yield from ((f".{name}", part) for name, part in attributes_of(value).items())
    if isinstance(value, Mapping):
        yield from ((f"[{_SHORT.repr(key)}]", part) for key, part in value.items())
    elif isinstance(value, _SEQUENCES):
        yield from ((f"[{at}]", part) for at, part in enumerate(value))


def changed_attributes(references: list[dict[str, str]], found: dict[str, str]) -> list[str]:
    """Returns a sentence for each path on which all the reference outlines agree, and `found` does not."""
    first, *others = references
    return [
        f"{path} is {found.get(path, 'missing')}, and should be {text}"
        for path, text in first.items()
        if found.get(path) != text
        and all(other.get(path) == text for other in others)
        and (path in found or len(found) < OUTLINE_PATHS_MAX)
    ]
