"""The scenario commands for membership changes and leadership transfers. test_scenarios.py explains the notation.

A change is based on the current configuration of the member that is asked, or on the one at `made_for=INDEX`. The
result of a transfer is printed when the transfer ends.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raft_actors.core.effects import ChangeStarted
from raft_actors.core.entries import Configuration, Member
from raft_actors.core.events import AddMember, Change, Promote, RemoveMember, RemoveSlot
from raft_actors.core.types import EMPTY_SLOT, DirectoryId, MemberId
from tests.simulation.rig.network import named
from tests.simulation.rig.rig import Group
from tests.simulation.scenarios.scene import Handler, Scene, each, options_of
from tests.support.storage.disks import directory_id


def _directory(name: str) -> DirectoryId:
    return directory_id(int(name.strip("'")), name.count("'"))


def _ask(scene: Scene, words: list[str], make: Callable[[str, set[str]], Change]) -> list[str]:
    (number, name, *flags), options = options_of(words)
    made_for = options.get("made_for")
    change = make(name, set(flags))
    answer = scene.group.change(int(number), change, None if made_for is None else int(made_for))
    if isinstance(answer, ChangeStarted):
        return [f"change at {answer.term}/{answer.index}: {_listed(scene.group, int(number))}"]
    return [f"rejected: {answer.reason.value}"]


def _listed(group: Group, number: int) -> str:
    return describe(group.state(number).configurations.in_force)


def describe(configuration: Configuration) -> str:
    """`1,2,(3'),4?`: a learner in brackets, an empty slot with a question mark."""
    return ",".join(
        f"{member.member_id}?"
        if member.is_empty
        else named(member.directory_id)
        if member.voter
        else f"({named(member.directory_id)})"
        for member in configuration.members
    )


def _add(scene: Scene, words: list[str]) -> list[str]:
    """`add 1 4`: asks 1 to add 4 as a learner. `add 1 4 empty` adds only an empty slot."""

    def make(name: str, flags: set[str]) -> Change:
        member_id = MemberId(int(name.strip("'")))
        directory = EMPTY_SLOT if "empty" in flags else _directory(name)
        return AddMember(member=Member(member_id=member_id, directory_id=directory, voter=False))

    return _ask(scene, words, make)


def _promote(scene: Scene, words: list[str]) -> list[str]:
    """`promote 1 4`: ask 1 to make a voter of the directory 4."""
    return _ask(scene, words, lambda name, _: Promote(directory_id=_directory(name)))


def _remove(scene: Scene, words: list[str]) -> list[str]:
    """`remove 1 3`: ask 1 to remove the directory 3; `remove 1 3 keep`: its slot stays, empty."""
    return _ask(
        scene,
        words,
        lambda name, flags: RemoveMember(directory_id=_directory(name), keep_slot="keep" in flags),
    )


def _remove_slot(scene: Scene, words: list[str]) -> list[str]:
    """`remove-place 1 4`: ask 1 to remove the empty slot 4."""
    return _ask(scene, words, lambda name, _: RemoveSlot(member_id=MemberId(int(name))))


def _transfer(scene: Scene, words: list[str]) -> None:
    """`transfer 1 2`: asks 1 to transfer leadership to 2. With `transfer 1`, the leader chooses."""
    scene.transfer(int(words[0]), int(words[1]) if words[1:] else None)


def _members(scene: Scene, words: list[str]) -> list[str]:
    """`members`: prints each running member's configuration, and its index."""
    group = scene.group
    return [
        f"{number} has {_listed(group, number)} of {group.state(number).configurations.in_force_index}"
        for number, member in group.members.items()
        if member.engine is not None
    ]


CHANGE_COMMANDS: Final[dict[str, Handler]] = {
    "add": _add,
    "promote": _promote,
    "remove": _remove,
    "remove-place": _remove_slot,
    "transfer": _transfer,
    "empty": each(Group.empty),
    "members": _members,
}
