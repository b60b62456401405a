"""Lets a facade share the slots of its inner object.

Suppose that `Counter` is a `@dataclass(slots=True)`, and a program reads `counter.n`. `counter` is a facade, and the
methods run on an inner object (wrappers.py). Two objects can share a `__dict__`, but not a slot. So the facade becomes
an object of a subclass, in which `n` is a property that leads to the inner object's slot. The user's class does not
change, so its methods use their slots at full speed.
"""

from __future__ import annotations

import inspect
from types import MemberDescriptorType


class _WithoutSubclassHooks:
    """A first base class that keeps the `__init_subclass__` of the other bases from running."""

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        """Does nothing. The user's hook might register the class as a plug-in."""


def share_slots(facade: object, cls: type, inner: object) -> None:
    """Makes the facade's slots lead to those of `inner`. `cls`: the class with which the facade was created.

    wrappers.py calls this after each load. From the second load on, `type(facade)` is the subclass of the previous
    load, and not `cls`."""
    slots = _slots_of(type(inner))
    if not slots:
        return
    members: dict[str, object] = {
        "__slots__": (),
        "__module__": cls.__module__,
        "__qualname__": cls.__qualname__,
        "__doc__": cls.__doc__,
        # The subclass serves only this facade. Comparisons, copies and `type(facade)(...)` use the original class.
        "__class__": property(lambda _: cls),
        "__reduce_ex__": lambda _, protocol: inner.__reduce_ex__(protocol),
        "__new__": lambda _, *args, **kwargs: cls(*args, **kwargs),
    }
    if hasattr(cls, "__del__") and not hasattr(inner, "__dict__"):
        # Without a shared `__dict__` nothing records that `__del__` has run, so leave it to the inner object.
        members["__del__"] = lambda _: None
    for name, slot in slots.items():
        members[name] = _property_for(slot, inner)
    subclass = type(cls.__name__, (_WithoutSubclassHooks, cls), members)
    # This is `facade.__class__ = subclass`, past the user's `__setattr__` and the property above.
    vars(object)["__class__"].__set__(facade, subclass)


def _slots_of(cls: type) -> dict[str, MemberDescriptorType]:
    """Returns the slots of the class and its bases, except those that a subclass has overridden."""
    slots = {}
    for base in cls.__mro__:
        for name, member in vars(base).copy().items():
            if type(member) is MemberDescriptorType and inspect.getattr_static(cls, name) is member:
                slots[name] = member
    return slots


def _property_for(slot: MemberDescriptorType, inner: object) -> property:
    return property(
        fget=lambda _: slot.__get__(inner),
        fset=lambda _, value: slot.__set__(inner, value),
        fdel=lambda _: slot.__delete__(inner),
    )
