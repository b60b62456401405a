"""Loads a pickle that contains whole class definitions, without changing or duplicating this process's classes.

For example, a script stores a `Job`, and cloudpickle writes the class `Job` itself into the pickle. An ordinary load
would build a second `Job`, for which `isinstance` fails, or overwrite the reader's. So the unpickler of pickles.py
calls `BUILDER_STEPS` in place of cloudpickle's functions. They take the reader's class of that name. If the reader has
none, they build a *stand-in* from the stored definition. A *tracker id* is cloudpickle's random id of a stored class.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from functools import partial
from typing import Any, Final

from raft_actors.kv.pickling import classes
from raft_actors.kv.pickling.classes import ClassName
from raft_actors.kv.pickling.generated_methods import regenerate


class WrongClassMatched(Exception):
    """Restarts a load: a stored class's attributes show that it was matched to the wrong class of this process."""


class ClassBuilder:
    """Takes the reader's class for each class that one pickle defines, and builds a stand-in where there is none.

    cloudpickle stores a class in two steps: first its short name and bases, then its attributes. Only the attributes
    show the qualified name and the fields. If those lead to another class, the load starts again with that knowledge.
    """

    def __init__(self, names: dict[str, ClassName]) -> None:
        self._full_names = names
        """The descriptions of the classes whose attributes have been read, by tracker id. The dict outlives a restart
        of the load."""
        self.chosen: dict[str, type] = {}
        """The class that this load uses for each tracker id: the reader's own, or a stand-in."""
        self._stand_ins: dict[str, type] = {}
        self._unfilled: list[tuple[str, Callable[[Any], ClassName]]] = []
        """The classes that await their attributes: the tracker id, and a function that describes the class from those
        attributes. This is a stack, because a class among the attributes of another class is filled first."""

    def make_class(self, make: Any, metaclass: type, name: str, bases: Any, namespace: Any, *rest: Any) -> type:
        """The first step for a class. `make` is cloudpickle's own function, and the rest are its stored arguments."""
        tracker_id, extra = rest
        describe = partial(classes.name_in_definition, namespace.get("__module__", ""), name, bases, tracker_id)
        self._unfilled.append((tracker_id, describe))
        found = classes.find(self._full_names.get(tracker_id) or describe(None))
        return self._choose(tracker_id, found, partial(make, metaclass, name, bases, namespace, None, extra))

    def make_enum(self, make: Any, bases: Any, name: str, qualname: str, members: Any, *rest: Any) -> type:
        """The first step for an enum. The reader's enum of that name is not taken if its values mean other members."""
        module, tracker_id, extra = rest
        describe = partial(classes.name_in_definition, module, qualname, bases, tracker_id)
        self._unfilled.append((tracker_id, describe))
        found = classes.find(self._full_names.setdefault(tracker_id, describe({"_member_names_": list(members)})))
        if found is not None and not _has_same_values(found, members):
            self._full_names[tracker_id] = self._full_names[tracker_id]._replace(is_ambiguous=True)
            found = classes.find(self._full_names[tracker_id])
        return self._choose(tracker_id, found, partial(make, bases, name, qualname, members, module, None, extra))

    def _choose(self, tracker_id: str, found: type | None, make: Callable[[], type]) -> type:
        if tracker_id not in self.chosen:  # a class comes twice if its base class refers to it
            if found is None:
                found = self._stand_ins[tracker_id] = classes.begin_stand_in(make)
            self.chosen[tracker_id] = found
        return self.chosen[tracker_id]

    def fill(self, set_state: Any, cls: type, state: Any) -> None:
        """The second step. Gives a stand-in its attributes, with cloudpickle's `set_state`. The reader's own class
        stays unchanged. Raises `WrongClassMatched` if the attributes show that another class was meant.

        For example, the first step knew only the name `Error`, and chose the reader's `A.Error`. Now the attributes
        show that the stored class is `B.Error`. The load starts again, and its first step then knows the full name."""
        tracker_id, describe = self._unfilled.pop()
        is_first_fill = tracker_id not in self._full_names
        if is_first_fill:
            self._full_names[tracker_id] = describe(state[0])
        if tracker_id in self._stand_ins:
            set_state(cls, state)
            regenerate(cls)
        elif is_first_fill and (found := classes.find(name := self._full_names[tracker_id])) is not cls:
            # If the name is still partial and now finds no class, the next load goes only by the tracker id.
            self._full_names[tracker_id] = name._replace(is_ambiguous=found is None and name.is_partial)
            raise WrongClassMatched

    def complete(self, prepare: Callable[[type], None]) -> None:
        """Lets other loads find the stand-ins, each after `prepare` has seen it."""
        for tracker_id, cls in self._stand_ins.items():
            prepare(cls)
            classes.complete_stand_in(cls, self._full_names[tracker_id])


BUILDER_STEPS: Final[dict[str, Callable[..., Any]]] = {
    "_make_skeleton_class": ClassBuilder.make_class,
    "_make_skeleton_enum": ClassBuilder.make_enum,
    "_class_setstate": ClassBuilder.fill,
}


def _has_same_values(cls: type, members: dict[str, Any]) -> bool:
    """Whether each stored value means the same member in the reader's enum, or no member at all. cloudpickle stores a
    member by its value."""
    if not issubclass(cls, Enum):
        return False
    values = {name: member.value for name, member in cls.__members__.items()}
    return all(values[name] == old if name in values else old not in values.values() for name, old in members.items())
