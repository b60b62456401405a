"""Builds and parses the Ray names of a group's actors, by which every process finds them, and the shell
commands that name a group in messages.

Each member has a *peer* (Raft) and a *server* (the state machine). Each group has a *keeper*, which supervises the
members, and optionally a recorder and a fault injector.
"""

from __future__ import annotations

import re
import shlex
from typing import Final

from raft_actors.core.types import MemberId
from raft_actors.errors import ConfigError, UnsupportedEnvironment

NAMESPACE: Final = "raft_actors"
"""Ray namespace of all our actors. It keeps names apart; it is no security boundary (docs/operations/security.md)."""
SIMULATED: Final = "<simulated>"
"""The name of every simulated group. No real group can have it, so no call with this name reaches one."""

_PLAIN_BYTES: Final = frozenset(range(0x20, 0x7F)) - set(b"'\\!")
_GROUP: Final = re.compile(r"(?!\.)[A-Za-z0-9_.-]{1,64}")
_ACTOR: Final = re.compile(r"raft:(?P<group>[A-Za-z0-9_.-]{1,64}):(?P<part>peer|server):(?P<member>[0-9]{1,4})")


def check_group(name: object) -> str:
    """Returns `name` if it is a valid group name, safe in paths and actor names. Raises `ConfigError` otherwise."""
    if not isinstance(name, str) or _GROUP.fullmatch(name) is None:
        if isinstance(name, str) and name == SIMULATED:
            raise not_simulated("what finds a store by its name: durable actors, the keeper, membership or archives")
        raise ConfigError(f"{name!r} cannot name a store: use 1 to 64 of A-Z a-z 0-9 _ . - and do not begin with a dot")
    return name


def not_simulated(what: str) -> UnsupportedEnvironment:
    """Returns the error for a call in a simulation that needs `what`, which exists only on Ray."""
    return UnsupportedEnvironment(
        f"a simulation does not have {what}, so nothing happened: run this part of the program on Ray, with "
        "ray.init() and kv.start or raft_actors.start"
    )


def shell_words(*words: object) -> str:
    """Returns the words as one line, from which a shell reads the same words. Every command in a message uses this."""
    return " ".join(_quoted(str(word)) for word in words)


def _quoted(word: str) -> str:
    if word.isprintable():
        return shlex.quote(word)
    # A terminal would interpret a control character, so it could not be copied. bash and zsh read these escapes.
    data = word.encode(errors="surrogateescape")
    return "$'" + "".join(chr(byte) if byte in _PLAIN_BYTES else f"\\x{byte:02x}" for byte in data) + "'"


def shell_command(group: str | None, command: str, *arguments: object) -> str:
    """Returns a `raft-kv` command for exactly this group, in backticks, which users can copy from a message.

    `command` is fixed text, such as "member replace", and each of `arguments` is one word. Code that does not know its
    group gives None, and the command then has the placeholder NAME: without `--name` it would act on another store.
    """
    return f"`{shell_words('raft-kv', '--name', group or 'NAME', *command.split(), *arguments)}`"


def archive_command(uri: str, command: str) -> str:
    """Returns `raft-kv archive COMMAND` for the archive at `uri`, which is a storage path and then its group's name.

    After a restore from another group's archive, that name is not the caller's.
    """
    storage_path, _, group = uri.rpartition("/")
    return shell_command(group, f"archive {command}", storage_path or "/")


def with_group(message: str, group: str) -> str:
    """Returns the message with `group` in place of the placeholder of its commands."""
    return message.replace(shell_command(None, "")[:-1] + " ", shell_command(group, "")[:-1] + " ")


MIGRATION: Final = (
    f"export the data with the older version ({shell_command(None, 'dump FILE')} from the running store, or "
    f"{shell_command(None, 'dump --backup BACKUP FILE')}), then use this version to start a store under another name "
    f"and run {shell_command('NEW_NAME', 'load FILE --allow-pickle')}"
)
"""The advice in an error that rejects data written by an older version."""


def peer_name(group: str, member_id: MemberId) -> str:
    return f"raft:{group}:peer:{member_id}"


def server_name(group: str, member_id: MemberId) -> str:
    """Actor name of the server beside a peer; for the key-value store, its server."""
    return f"raft:{group}:server:{member_id}"


def keeper_name(group: str) -> str:
    return f"raft:{group}:keeper"


def recorder_name(group: str) -> str:
    """Actor name of the recorder of the group's run, if it has one."""
    return f"raft:{group}:recorder"


def faults_name(group: str) -> str:
    """Actor name of the group's fault injector, if it was started with faults and `faults.connect` has made one."""
    return f"raft:{group}:faults"


def member_of(actor_name: str, group: str, part: str) -> MemberId | None:
    """Returns the member id if `actor_name` names a `part` ("peer" or "server") of `group`, else None."""
    match = _ACTOR.fullmatch(actor_name)
    if match is None or match["group"] != group or match["part"] != part:
        return None
    return MemberId(int(match["member"]))
