"""Generates the methods of a dataclass or named tuple again, if another version of Python has stored the class.

A reader that lacks a stored class builds a *stand-in* from its definition (class_builder.py). The methods of such a
stand-in cannot run if their bytecode is foreign (bytecode.py). But those that Python has generated, such as `__eq__`,
follow from the fields, and are taken from a new class with the same fields: the *twin*. A method that the user has
written is never replaced, because a generated one may behave differently.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
import inspect
from types import FunctionType
from typing import Any

from raft_actors.kv.pickling.bytecode import is_foreign
from raft_actors.kv.pickling.new_fields import has_default


def regenerate(cls: Any) -> None:
    """Gives a stand-in working methods in place of its generated, foreign ones."""
    for each in vars(cls).values():
        if type(each) is functools.cached_property:  # Python 3.11 gave it a lock, with which Ray cannot send the class
            vars(each).pop("lock", None)
    if not (stale := [name for name, each in vars(cls).items() if _is_stale(name, each)]):
        return
    if "__dataclass_fields__" in vars(cls):
        twin = _dataclass_like(cls)
    elif "_field_defaults" in vars(cls):
        twin = _named_tuple_like(cls)
    else:
        return
    if not is_foreign(getattr(cls, "__replace__", None)):  # `copy.replace` calls it, and is new in Python 3.13
        cls.__replace__ = vars(twin)["__replace__"]
    for name in vars(twin).keys() & stale:
        method = vars(twin)[name]
        if type(method) is FunctionType:
            method.__qualname__ = getattr(cls, name).__qualname__  # classes.py reads a class's name from its methods
            for cell in method.__closure__ or ():  # a frozen class's `__setattr__` refers to the class
                if isinstance(cell.cell_contents, type) and cell.cell_contents.__name__ == twin.__name__:
                    cell.cell_contents = cls
        setattr(cls, name, method)


def _is_stale(name: str, attribute: Any) -> bool:
    """Whether a class's attribute is a foreign method that Python has generated. Its code still has its first name."""
    if type(attribute) not in (FunctionType, classmethod, staticmethod):
        return False
    function = inspect.unwrap(attribute)
    first_names = ("<lambda>",) if name == "__new__" else ("__create_fn__.", "namedtuple.")
    return is_foreign(function) and function.__code__.co_qualname.startswith(first_names)


def _named_tuple_like(cls: Any) -> type:
    return collections.namedtuple(cls.__name__, cls._fields, rename=True, defaults=cls.__new__.__defaults__)


def _dataclass_like(cls: Any) -> type:
    fields = []
    real = {each.name for each in dataclasses.fields(cls)}
    for name, each in cls.__dataclass_fields__.items():
        if each._field_type.name != "_FIELD_CLASSVAR":
            options = ["init", "repr", "hash", "compare", "kw_only"]
            if has_default(each):
                options.append("default_factory" if callable(each.default_factory) else "default")
            field = dataclasses.field(**{option: getattr(each, option) for option in options})
            fields.append((name, object if name in real else dataclasses.InitVar, field))
    return dataclasses.make_dataclass(
        f"{cls.__name__}_twin",
        fields,
        namespace={"__post_init__": None} if hasattr(cls, "__post_init__") else None,
        init=cls.__dataclass_params__.init,
        frozen=cls.__dataclass_params__.frozen,
        slots="__slots__" in vars(cls),
        order=True,
        unsafe_hash=True,
    )
