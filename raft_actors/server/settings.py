"""The limits of a member's server, the process that holds the state machine and serves clients.

`SessionLimits` and `ApplicationSettings` affect the results of commands, so they are stored in the log's first record
(the *genesis*) and are equal on all members. `HostLimits` only bounds the queues of one process.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NewType

from raft_actors._version import __version__
from raft_actors.config import require_positive
from raft_actors.errors import ConfigError, IncompatibleVersion
from raft_actors.protocol.codec import Codec, Malformed

SETTINGS_VERSION: Final = 3
"""Version of all that is replicated around a machine: batches, sessions, the state hash and their part of a snapshot.
Every version keeps the fields of `ApplicationSettings`, so that any release can say whose data it rejects."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionLimits:
    """How much a store remembers of its clients, so that a retried command takes effect once.

    Attributes:
        commands_max: Commands of one session whose results are kept, and so how far a client may run ahead of what it
            acknowledged. Default: 32,768.
        result_bytes_max: Bytes of results kept per session. At this limit, only the client's oldest unfinished batch is
            applied. Default: 8 MiB.
        sessions_max: Sessions kept at a time; beyond this, the least recently used are dropped. Default: 100,000.
        idle_ms_max: A session expires after this much log time without a command: an hour. Default: 3,600,000 ms.

    Raises:
        ConfigError: A setting is not a whole number above 0.

    Example:
        store = kv.start("jobs", config=kv.Config(sessions=raft_actors.SessionLimits(sessions_max=500_000)))
    """

    commands_max: int = 32_768
    result_bytes_max: int = 8 * 1024 * 1024
    sessions_max: int = 100_000
    idle_ms_max: int = 3_600_000

    def __post_init__(self) -> None:
        require_positive(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class ApplicationSettings:
    """What core's `Genesis.settings` holds: it decides what `apply` does, so it is equal on all members."""

    sessions: SessionLimits
    machine: bytes
    """The machine's own limits and version, passed to its factory; empty for a plain class."""


_SETTINGS: Final[Codec[ApplicationSettings]] = Codec(ApplicationSettings, version=SETTINGS_VERSION)


def encode_settings(settings: ApplicationSettings) -> bytes:
    """The bytes of core's `Genesis.settings`; equal settings give equal bytes."""
    return _SETTINGS.encode(settings)


def decode_settings(data: bytes) -> ApplicationSettings:
    """The reverse of `encode_settings`. Raises `IncompatibleVersion`, `ConfigError` for a limit of 0, and
    `Malformed`."""
    settings, version = _decode_any_version(data), data[0]
    if version == SETTINGS_VERSION:
        return settings
    if version < SETTINGS_VERSION:
        creator, cure = "of an earlier version", "read its state with that version and write it into a new store"
    else:
        creator, cure = "of a later version", "use that version or a later one"
    raise IncompatibleVersion(
        f"the store was created by raft-actors {creator} (settings version {version}), which {__version__} cannot "
        f"read: {cure}",
        group_version=version,
        own_version=SETTINGS_VERSION,
    )


def machine_settings(data: bytes) -> bytes:
    """Returns the machine's part of a genesis's settings, whichever release wrote them. Raises as `decode_settings`,
    but never `IncompatibleVersion`."""
    return _decode_any_version(data).machine


def is_of_own_class(data: bytes) -> bool | None:
    """Whether a genesis's settings are those of a user's class, rather than of the key-value store. Only the store has
    settings for its machine. None if the settings cannot be read."""
    try:
        return not machine_settings(data)
    except ConfigError, Malformed:
        return None


def _decode_any_version(data: bytes) -> ApplicationSettings:
    if type(data) is not bytes or data[:1] < b"\2":  # only the first file format has lower versions
        raise Malformed(
            "the stored settings are not the settings of a store, so the data is damaged or from another program: "
            "use another data directory or backup"
        )
    return _SETTINGS.decode(bytes((SETTINGS_VERSION,)) + data[1:])


Ticket = NewType("Ticket", int)
"""The number that actor.py gives to one waiting caller, and never reuses. Each ticket gets exactly one answer."""

HASH_POINT_INTERVAL: Final = 1_024
"""Members compare their state hashes at each multiple of this index; a constant, as all must use the same."""
HASH_POINT_PERIOD_MS: Final = 3_000
"""Members also compare at the first entry of each such period of log time, because 1,024 entries may take hours."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostLimits:
    """Bounds of one `Applier`. Raises `ConfigError` unless all are above 0."""

    proposal_bytes_max: int = 9 * 1024 * 1024
    """Largest log entry, with all its batches. Must not exceed `RaftConfig.proposal_bytes_max`, or the peer rejects the
    entry."""
    proposal_commands_max: int = 4_096
    """Commands in one log entry, so that applying one never holds up the event loop for long. A batch that has more by
    itself gets an entry of its own."""
    proposal_keys_max: int = 10_000
    """Keys or items that the commands of one log entry may touch, for the same reason and with the same exception."""
    proposals_in_flight_max: int = 4
    """Proposals of one write class that are neither applied nor rejected; fewer while they are small and rounds are
    fast (pipeline.py). Batches that arrive meanwhile share the next one."""
    attempts_waiting_max: int = 20_000
    """Attempts at a batch and their duplicates that wait at a time; then `Overloaded`."""
    attempts_waiting_commands_max: int = 262_144
    """Commands in the batches that wait; then `Overloaded`. Some seconds of a fully loaded server."""
    attempts_waiting_bytes_max: int = 64 * 1024 * 1024
    """Bytes of the batches that wait; then `Overloaded`. As much as a leader takes without a majority."""
    attempts_remembered_max: int = 65_536
    """Ended attempts whose late duplicates are recognised; some seconds of a fully loaded server."""
    reads_waiting_max: int = 10_000
    """Calls with queries that wait for their index; then `Overloaded`."""
    hash_points_max: int = 64
    """The number of the newest hash points that are kept for comparison."""

    def __post_init__(self) -> None:
        require_positive(self)
