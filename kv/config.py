"""The settings of a store, and the encoding of those settings that are replicated.

Users pass a `Config` to `kv.start`. Its `Limits` decide which commands are rejected, so they must be equal on all
members. They are therefore stored in the *genesis*, the first record of the Raft log.
"""

from __future__ import annotations

import re
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Final

import msgpack

from raft_actors._version import __version__
from raft_actors.client.limits import BATCH_FRAMING_BYTES, require_capacity_for_batches
from raft_actors.common.checks import checked, typed
from raft_actors.config import MIB, RECORD_BYTES_MAX, RaftConfig, check_record_bytes_max, require_positive
from raft_actors.errors import ConfigError, IncompatibleVersion
from raft_actors.kv.errors import BATCH_TOO_LARGE, KEY_INVALID, KEY_TOO_LARGE, LEASE_TTL_INVALID, VALUE_TOO_LARGE
from raft_actors.network.names import MIGRATION
from raft_actors.protocol.codec import require_whole
from raft_actors.server import settings as application_settings
from raft_actors.server.settings import ApplicationSettings, SessionLimits

# -- what a store allows ----------------------------------------------------------------------------------------------


MACHINE_VERSION: Final = 7
"""Version of the commands, the results and `apply`. It no longer changes: since 1.0.0, stored bytes keep their
meaning."""

CREATED_BY: Final = "created_by"
"""The field in the genesis settings that names the release that created the store. Every later release keeps this field
and `machine_version`, so that a release that rejects the data can say which release wrote it."""

BATCH_BYTES_DEFAULT: Final = 8 * MIB

VALUE_BYTES_LARGEST: Final = 32 * MIB
"""The largest value for which the default batch grows: half of what a client or a server holds in unfinished writes."""

BATCH_BYTES_LARGEST: Final = 64 * MIB
"""The most uncommitted bytes that a leader accepts. A larger batch could never be proposed."""

STATE_BYTES_LARGEST: Final = 2**53
"""The largest quota. Metrics are floats, which cannot represent all larger integers exactly."""

LEASE_TTL_MS_MAX: Final = 86_400_000
"""One day. Anything that must last longer should not be a lease."""

FRAMING_BYTES: Final = 64
"""Overhead of a single-key command beyond its key and value, rounded up."""

_NOT_A_STORE: Final = (
    "this is not a key-value store, or its data is damaged; check the name and data_dir, or use "
    "`raft_actors.connect` for a state machine of your own"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The size limits of a store, and its shortest lease.

    The limits are set when the store is created. Only the quota can be changed later.

    The limit on a value's size is fixed when the store is created, so to raise it later, load a dump into a new store.
    With a limit above 8 MiB, pass the same `config` at every start, or writing a value of about 9 MiB or more raises
    `SizeLimitExceeded`.

    Towards the quota, a key with its value, or a queue item, counts as its bytes and about 200 more. An item's `key=`
    and its delay count as one more key each. Each active rate limiter beyond the first 100,000 counts as about 350
    bytes.

    A member needs more memory than the quota, for its log and its buffers. Tools such as `top` show still more, because
    snapshots pass through Ray's object store, and those shared pages then count as the process's resident memory.

    Attributes:
        key_bytes_max: Maximum size of a key, encoded as UTF-8. Default: 64 KiB.
        value_bytes_max: Maximum size of an encoded value, also after an append. A `str` is measured as UTF-8, `bytes`
            as they are, and other values as msgpack or pickle. At most 32 MiB. Default: 1 MiB.
        batch_bytes_max: Maximum size of one `put_many` command, of the request and the response of one `get_many`, and
            of one page of a scan. The default grows to fit the largest put. Default: 8 MiB.
        lease_ttl_ms_min: Shortest time to live (TTL) of a lease. A holder renews so short a lease after each sixth of
            the TTL, and gives it up after five sixths. So it survives a leader change of up to two thirds of the TTL.
            With the default timeouts, replacing a frozen leader takes up to 3 s. Default: 5,000 ms.
        state_bytes_max: The quota: the memory that keys, values and queue items may take in each server. Writes that
            would exceed it are rejected with `StoreFull`. This setting applies only to a new store; use
            `Client.set_quota` for an existing store. Default: 1 GiB.
        machine_version: Version of the store's commands. Do not change it. Default: the version of this release.

    Raises:
        ConfigError: A setting is not a whole number above 0, or contradicts another.

    Example:
        store = kv.start("jobs", config=kv.Config(limits=kv.Limits(value_bytes_max=4 * 1024 * 1024)))
    """

    key_bytes_max: int = 64 * 1024
    value_bytes_max: int = MIB
    batch_bytes_max: int = BATCH_BYTES_DEFAULT
    lease_ttl_ms_min: int = 5_000
    state_bytes_max: int = 1024 * MIB
    machine_version: int = MACHINE_VERSION

    def __post_init__(self) -> None:
        require_positive(self)
        if self.state_bytes_max > STATE_BYTES_LARGEST:
            raise ConfigError(f"state_bytes_max={self.state_bytes_max} must not be above {STATE_BYTES_LARGEST}")
        put_bytes = self.key_bytes_max + self.value_bytes_max + FRAMING_BYTES
        if self.batch_bytes_max == BATCH_BYTES_DEFAULT < put_bytes:
            if self.value_bytes_max > VALUE_BYTES_LARGEST:
                raise ConfigError(
                    f"value_bytes_max={self.value_bytes_max} must not be above {VALUE_BYTES_LARGEST}: keep larger data "
                    "in a file or a bucket, and store its path"
                )
            object.__setattr__(self, "batch_bytes_max", put_bytes)
        if put_bytes > self.batch_bytes_max:
            raise ConfigError(
                f"batch_bytes_max={self.batch_bytes_max} must be at least key_bytes_max={self.key_bytes_max} plus "
                f"value_bytes_max={self.value_bytes_max} plus {FRAMING_BYTES}, or the largest put does not fit in a "
                "batch"
            )
        if self.batch_bytes_max > BATCH_BYTES_LARGEST:
            raise ConfigError(
                f"batch_bytes_max={self.batch_bytes_max} must not be above {BATCH_BYTES_LARGEST}, "
                "or the largest batch can never be proposed"
            )

    def check_key(self, key: bytes) -> None:
        """Checks that a key is 1 to `key_bytes_max` bytes of UTF-8.

        Args:
            key: The key's bytes.

        Raises:
            InvalidArgument: The key is empty, not UTF-8, or longer than `key_bytes_max`.
        """
        self.check_key_size(len(key))
        try:
            key.decode("utf-8")
        except UnicodeDecodeError:
            raise KEY_INVALID.of() from None

    def check_key_size(self, size_bytes: int) -> None:
        """Checks the size of a key.

        Args:
            size_bytes: The size in bytes.

        Raises:
            InvalidArgument: The size is 0, or above `key_bytes_max`.
        """
        if size_bytes > self.key_bytes_max:
            raise KEY_TOO_LARGE.of(size_bytes=size_bytes, size_bytes_max=self.key_bytes_max)
        if size_bytes == 0:
            raise KEY_INVALID.of()

    def check_value(self, size_bytes: int) -> None:
        """Checks the size of an encoded value's body.

        Args:
            size_bytes: The size in bytes.

        Raises:
            SizeLimitExceeded: The size is above `value_bytes_max`.
        """
        if size_bytes > self.value_bytes_max:
            raise VALUE_TOO_LARGE.of(size_bytes=size_bytes, size_bytes_max=self.value_bytes_max)

    def check_ttl(self, ttl_ms: int) -> None:
        """Checks the time to live of a lease.

        Args:
            ttl_ms: The time in milliseconds.

        Raises:
            InvalidArgument: The time is below `lease_ttl_ms_min`, or above a day.
        """
        if not self.lease_ttl_ms_min <= ttl_ms <= LEASE_TTL_MS_MAX:
            raise LEASE_TTL_INVALID.of(ttl_ms=ttl_ms, ttl_ms_min=self.lease_ttl_ms_min, ttl_ms_max=LEASE_TTL_MS_MAX)

    def check_batch(self, size_bytes: int) -> None:
        """Checks the size of a batch.

        Args:
            size_bytes: The size in bytes.

        Raises:
            SizeLimitExceeded: The size is above `batch_bytes_max`.
        """
        if size_bytes > self.batch_bytes_max:
            raise BATCH_TOO_LARGE.of(size_bytes=size_bytes, size_bytes_max=self.batch_bytes_max)


def without_quota(limits: Limits) -> Limits:
    """Returns the limits with the default quota, for comparing only the limits that can never change."""
    return replace(limits, state_bytes_max=Limits().state_bytes_max)


def encode_settings(limits: Limits, *, created_by: str | None = None) -> bytes:
    """Encodes the limits; equal arguments give equal bytes. For a genesis, `created_by` names this release."""
    return bytes(msgpack.packb(asdict(limits) | ({} if created_by is None else {CREATED_BY: created_by})))


def decode_settings(settings: bytes) -> Limits:
    """The reverse of `encode_settings`.

    Raises `IncompatibleVersion` for another machine version, and `ConfigError` for any other problem. The version is
    checked first, because another version may have fields that this version does not know.
    """
    if not settings:
        raise ConfigError(
            "this store has a state machine of your own, and so no keys and values: in Python, call "
            "raft_actors.connect(name) to send it commands and queries"
        )
    try:
        require_whole(settings)
        values = msgpack.unpackb(settings)
    except (ValueError, msgpack.UnpackException) as broken:
        raise ConfigError(f"the settings of the store are not valid msgpack: {_NOT_A_STORE}") from broken
    if type(values) is not dict:
        raise ConfigError(f"the settings of the store are not a map: {_NOT_A_STORE}")
    version = values.get("machine_version")
    if type(version) is not int:  # left out of the message: it may be nested too deeply to print
        raise ConfigError(f"the settings of the store name no machine version: {_NOT_A_STORE}")
    check_machine_version(version, values.pop(CREATED_BY, None))
    known = {field.name for field in fields(Limits)}
    if values.keys() != known:
        raise ConfigError(f"the settings of the store must have exactly the fields {sorted(known)}: {_NOT_A_STORE}")
    if any(type(value) is not int for value in values.values()):
        raise ConfigError(f"the settings of the store must be whole numbers ({sorted(known)}): {_NOT_A_STORE}")
    return Limits(**values)


def decode_genesis_settings(settings: bytes) -> tuple[Limits, SessionLimits]:
    """The reverse of `Config.settings`. Raises `IncompatibleVersion`, `ConfigError` and `Malformed`.

    The limits are decoded before the session settings, because only the limits' part names the release that created the
    store, which the error for an incompatible version should mention.
    """
    limits = decode_settings(application_settings.machine_settings(settings))
    return limits, application_settings.decode_settings(settings).sessions


def check_machine_version(version: int, created_by: object = None) -> None:
    """Raises `IncompatibleVersion` unless this release implements the machine version. `created_by` is the release that
    the data names as its creator."""
    if version == MACHINE_VERSION:
        return
    if isinstance(created_by, str) and re.fullmatch(r"[\w.+!-]{1,40}", created_by):
        creator = f"raft-actors {created_by}"
    else:
        creator = "an unknown version of raft-actors"
    advice = MIGRATION if version < MACHINE_VERSION else "use that version or a later one on all nodes"
    raise IncompatibleVersion(
        f"the store was created by {creator} (machine version {version}), whose data this version, {__version__}, "
        f"cannot read: {advice}",
        group_version=version,
        own_version=MACHINE_VERSION,
    )


# -- what a store is started with -------------------------------------------------------------------------------------


@typed
@checked()
@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """The settings of a store, for `kv.start(config=...)`.

    `limits` and `sessions`, except the quota, are fixed when the store is created. A later start that sets any of them,
    even only the quota, must repeat all the fixed values, or it raises `ConfigError`. If it differs only in the quota,
    it warns and keeps the stored one.

    The `raft` settings are not stored. Pass them whenever you start a stopped store, or the defaults apply. For a
    running store, any `config` that you pass must repeat its `raft` settings, or the start raises `ConfigError`.

    Attributes:
        raft: Raft's timeouts and size limits. A `proposal_bytes_max` that is left at its default grows to hold the
            largest batch of `limits`. Default: `RaftConfig()`.
        limits: Maximum sizes of keys, values and batches, and the quota. They are stored with the data when the store
            is created. Default: `Limits()`.
        sessions: Limits on the client sessions that provide exactly-once execution. They are stored with the data when
            the store is created, and cannot be changed. Default: `SessionLimits()`.
        allow_unsafe_data_dir: Whether `data_dir` may be on tmpfs, on a network file system or below another user's
            folder, and whether `data_dir` and `storage_path` may be in Ray's session folder. Default: False.
        record_bytes_max: Maximum size of the run in `record_dir`, at least 1 MiB. A run of that size loses its oldest
            rows. Default: 2 GiB.

    Raises:
        ConfigError: The largest batch does not fit in `raft.proposal_bytes_max`, or `record_bytes_max` is invalid.

    Example:
        config = kv.Config(raft=raft_actors.RaftConfig(heartbeat_interval_ms=100))
        store = kv.start("jobs", config=config)
    """

    raft: RaftConfig = field(default_factory=RaftConfig)
    limits: Limits = field(default_factory=Limits)
    sessions: SessionLimits = field(default_factory=SessionLimits)
    allow_unsafe_data_dir: bool = False
    record_bytes_max: int = RECORD_BYTES_MAX

    def __post_init__(self) -> None:
        check_record_bytes_max("record_bytes_max", self.record_bytes_max)
        proposal_bytes = self.limits.batch_bytes_max + BATCH_FRAMING_BYTES
        if self.raft.proposal_bytes_max == RaftConfig().proposal_bytes_max < proposal_bytes:
            object.__setattr__(self, "raft", replace(self.raft, proposal_bytes_max=proposal_bytes))
        if proposal_bytes > self.raft.proposal_bytes_max:
            raise ConfigError(
                f"raft.proposal_bytes_max={self.raft.proposal_bytes_max} must be at least {BATCH_FRAMING_BYTES} above "
                f"limits.batch_bytes_max={self.limits.batch_bytes_max}, or the largest batch can never be proposed"
            )
        require_capacity_for_batches(self.raft)

    def settings(self) -> bytes:
        """Returns the replicated settings, encoded as they are stored in the genesis record."""
        return application_settings.encode_settings(
            ApplicationSettings(sessions=self.sessions, machine=encode_settings(self.limits, created_by=__version__))
        )
