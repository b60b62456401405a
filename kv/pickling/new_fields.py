"""Gives a loaded object the defaults of the fields that its class has gained since the object was stored.

A dataclass gains `tags: list = field(default_factory=list)`. A load does not run `__init__`, so an old object would
have no `tags`. The same holds for a plain default in a class with slots, and for the classes of attrs and Pydantic.
"""

from __future__ import annotations

import dataclasses
import queue
from collections.abc import Callable, Iterable
from functools import partial
from types import MemberDescriptorType
from typing import Any, Final, TypeAlias

Defaults: TypeAlias = dict[str, Callable[[Any], Any]]
"""By field: a function that is given the object, and returns the default."""

_GAINED: Final[dict[type, Defaults]] = {
    queue.Queue: {"is_shutdown": lambda _: False},
    dataclasses.Field: {"doc": lambda _: None},
}
"""The attributes that classes of the standard library have gained since Python 3.11."""


def defaults_of(cls: type) -> Defaults:
    """Returns the defaults that a load has to set. A default that is an attribute of the class is found anyway."""
    defaults: Defaults = next((gained for base, gained in _GAINED.items() if issubclass(cls, base)), {})
    # Pydantic 2.14
    if not dataclasses.is_dataclass(cls) and type(fields := vars(cls).get("__pydantic_fields__")) is dict:
        defaults = {name: partial(_of_pydantic, each) for name, each in fields.items() if not each.is_required()}
    elif _may_supply_dropped_fields(cls):
        return {}
    elif dataclasses.is_dataclass(cls):
        defaults = {each.name: partial(_of_dataclass, each) for each in dataclasses.fields(cls) if has_default(each)}
    elif isinstance(fields := getattr(cls, "__attrs_attrs__", None), tuple):  # attrs 26.1
        defaults = {each.name: partial(_of_attrs, each) for each in fields if type(each.default).__name__ != "_Nothing"}
    return {
        name: default
        for name, default in defaults.items()
        if not hasattr(cls, name) or type(getattr(cls, name)) is MemberDescriptorType
    }


def _may_supply_dropped_fields(cls: type) -> bool:
    """Whether the class defines both `__getstate__` and `__getattr__`. The former may drop a cached field that the
    latter builds again, and with a default in that field, `__getattr__` would not be called."""
    return all(any(name in vars(base) for base in cls.__mro__[:-1]) for name in ("__getstate__", "__getattr__"))


def add_defaults(objects: Iterable[Any], defaults: dict[int, Defaults]) -> bool:
    """Sets the objects' missing fields, and returns whether there were any. `defaults`: by the id of the class."""
    has_added = False
    for obj in objects:
        for name in defaults.get(id(type(obj)), ()):
            try:
                object.__getattribute__(obj, name)
            except AttributeError:
                object.__setattr__(obj, name, defaults[id(type(obj))][name](obj))
                has_added = True
    return has_added


def has_default(field: dataclasses.Field[Any]) -> bool:
    """Whether the field has a default. Avoids `is MISSING`: in a class that cloudpickle has sent, that is a copy."""
    return callable(field.default_factory) or type(field.default) is not type(dataclasses.MISSING)


def _of_dataclass(field: dataclasses.Field[Any], _: Any) -> Any:
    return field.default_factory() if callable(field.default_factory) else field.default


def _of_pydantic(field: Any, obj: Any) -> Any:
    return field.get_default(call_default_factory=True, validated_data=vars(obj))


def _of_attrs(field: Any, obj: Any) -> Any:
    value = field.default
    if type(value).__name__ == "Factory":
        value = value.factory(obj) if value.takes_self else value.factory()
    if type(field.converter).__name__ == "Converter":
        return field.converter(value, obj, field)
    return value if field.converter is None else field.converter(value)
