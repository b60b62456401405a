"""Takes the attributes to be saved out of a durable object, and puts loaded attributes back in.

Both follow pickle's rules: the state is `__dict__` and the slots, unless the class defines `__getstate__` and
`__setstate__`. For example, with `transient=("model",)`, `saved_attributes` returns all attributes except `model`, by
name. tracker.py then pickles them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from types import MemberDescriptorType
from typing import Any, Final

from raft_actors.kv.errors import DurableActorError

WHOLE: Final = "__state__"
"""The name of the only saved "attribute" if `__getstate__` returns something other than a dict of attributes."""
_ONLY_STR: Final = frozenset({str})


def saved_attributes(actor: object, transient: Collection[str]) -> dict[str, Any]:
    """Returns the object's state by name. Raises `DurableActorError`, and whatever `__getstate__` raises."""
    cls = type(actor)
    state: Any = cls.__getstate__(actor)
    has_setstate = hasattr(cls, "__setstate__")
    # None means "no attributes", unless the class has both methods of its own. Then None is saved, as `WHOLE`.
    if state is None and (not has_setstate or cls.__getstate__ is object.__getstate__):
        return {}
    if not has_setstate and type(state) is not dict:
        state = _merged(state)
    if type(state) is dict and _ONLY_STR.issuperset(map(type, state)):
        if not transient:
            return dict(state)
        return {name: value for name, value in state.items() if name not in transient}
    if not has_setstate:
        raise DurableActorError(
            f"{cls.__name__}.__getstate__ has returned a {type(state).__name__}, and the class has no __setstate__ to "
            "load it: return a dict of attributes, or add __setstate__"
        )
    return {WHOLE: state}


def _merged(state: Any) -> Any:
    """Joins the default state of an object with slots, a pair of its `__dict__` and its slots, into one dict."""
    match state:
        case tuple([dict() | None as attributes, dict() as slots]):
            return {**(attributes or {}), **slots}
        case _:
            return state


def set_attributes(actor: object, attributes: dict[str, Any], created: Collection[str]) -> None:
    """Gives the object a loaded state. `created`: the names of the attributes that `__init__` has created. Those that
    the loaded state lacks are deleted."""
    cls = type(actor)
    for name in created:
        if name not in attributes:
            with contextlib.suppress(AttributeError):  # `__getstate__` may return a name that is no attribute
                object.__delattr__(actor, name)
    if hasattr(cls, "__setstate__"):
        state = attributes.get(WHOLE, attributes)
        if state is not None:
            cls.__setstate__(actor, state)
        return
    own = getattr(actor, "__dict__", {})
    # The attributes must end up in their saved order. Assigning keeps the place of an existing name, and appends a new
    # name. That is enough if the existing names are the first of the saved names, in the same order.
    existing = [name for name in own if name in attributes]
    is_in_order = existing == list(attributes)[: len(existing)]
    for name, value in attributes.items():
        if isinstance(getattr(cls, name, None), MemberDescriptorType):  # a slot
            object.__setattr__(actor, name, value)
            continue
        if not is_in_order:  # remove only if necessary: a thread of `__init__` may be reading the attribute
            own.pop(name, None)
        own[name] = value
