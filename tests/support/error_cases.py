"""Named matchers for errors that share a class and differ only in their message.

A test writes `with error_cases.VALUE_TOO_LARGE.raises():`, so a reworded message needs a change only in this file.
"""

from __future__ import annotations

import re
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, TypeAlias

import pytest

from raft_actors import errors
from raft_actors.kv import errors as store


class Case(NamedTuple):
    error: type[errors.RaftActorsError]
    pattern: str

    def matches(self, found: object) -> bool:
        return isinstance(found, self.error) and re.search(self.pattern, str(found)) is not None

    def raises(self) -> AbstractContextManager[pytest.ExceptionInfo[Any]]:
        return pytest.raises(self.error, match=self.pattern)


Expected: TypeAlias = Case | type[Exception]


def raises(expected: Expected) -> AbstractContextManager[pytest.ExceptionInfo[Any]]:
    """Like `pytest.raises`, for a table that has both cases and classes."""
    return expected.raises() if isinstance(expected, Case) else pytest.raises(expected)


def is_one_of(error: BaseException, expected: tuple[Expected, ...]) -> bool:
    return any(each.matches(error) if isinstance(each, Case) else isinstance(error, each) for each in expected)


def name_of(error: BaseException, *names: str) -> str:
    """Returns the first of the named cases that the error matches, or else the name of its class."""
    return next((name for name in names if globals()[name].matches(error)), type(error).__name__)


def _rejection(rejection: store.Rejection[Any], *other_patterns: str) -> Case:
    """Matches the standard message of one of the store's rejections, whatever its details."""
    pattern = ".*".join(map(re.escape, re.split(r"\{.*?\}", rejection.sentence)))
    return Case(rejection.error, "|".join((pattern, *other_patterns)))


INVALID_NAME = Case(errors.ConfigError, "use 1 to 64 of")
OPTIONS_DIFFER = Case(errors.ConfigError, "other options")
RAY_NOT_INITIALISED = Case(errors.UnsupportedEnvironment, r"ray\.init\(")
FORKED_PROCESS = Case(errors.UnsupportedEnvironment, "fork")
NOTHING_TO_RESUME = Case(errors.NotFound, "has no data on any live node")
UNKNOWN_ACTOR = Case(errors.NotFound, "has no durable actor")
UNKNOWN_TASK = Case(errors.NotFound, "has no task")
DUPLICATE_TASK = Case(errors.AlreadyExists, "has a task .* already")
HAS_QUORUM = Case(errors.RecoveryRejected, "has a quorum")
ARCHIVE_FOREIGN = Case(errors.ArchiveRejected, "holds the archive of")
MAYBE_A_CLONE = Case(errors.ArchiveRejected, "may have been written from a clone")
NO_SUCH_POINT = Case(errors.ArchiveRejected, "there is no archive|shows them all")
RUN_EXISTS = Case(errors.RunError, "is not empty")

ALREADY_MEMBER = Case(errors.MembershipError, "leave the id out")
ALREADY_VOTER = Case(errors.MembershipError, "votes already")
NOT_MEMBER = Case(errors.MembershipError, "no (such )?member")
LAST_VOTER = Case(errors.MembershipError, "the last voter")
TOO_FEW_LEFT = Case(errors.MembershipError, "too few")
CHANGE_UNDER_WAY = Case(errors.MembershipError, "could not be changed in time|is not a voter yet")

UNSAFE_DIRECTORY = Case(errors.StorageError, "open to other|symbolic link|on a local disk|not a plain|belongs to user")
FOREIGN_DIRECTORY = Case(errors.StorageError, "belongs to (member|another data directory)")
NO_DIRECTORY = Case(errors.StorageError, "is not a directory")
NEWER_FORMAT = Case(errors.StorageError, "upgrade raft-actors")
SNAPSHOT_MALFORMED = Case(errors.StorageError, "not a snapshot of the store")
BACKUP_DAMAGED = Case(errors.BackupError, "is damaged at byte")
BACKUP_FOREIGN = Case(errors.BackupError, "not a (raft-actors )?backup|another state machine|not a snapshot header")
BACKUP_NEWER = Case(errors.BackupError, "upgrade raft-actors")
BACKUP_OLDER = Case(errors.BackupError, "raft-kv --name NAME dump")

SESSION_LOST = Case(errors.ServiceUnavailable, "session expired")
NO_STORAGE_PATH = Case(errors.OperationError, "has no archive to flush to|has no storage_path")

KEY_INVALID = _rejection(store.KEY_INVALID, "the key has half a character")
KEY_TOO_LARGE = _rejection(store.KEY_TOO_LARGE)
VALUE_TOO_LARGE = _rejection(store.VALUE_TOO_LARGE)
BATCH_TOO_LARGE = _rejection(store.BATCH_TOO_LARGE)
COMPARISON_TOO_LARGE = _rejection(store.COMPARISON_TOO_LARGE)
PICKLE_COMPARED = _rejection(store.PICKLE_COMPARED)
TOO_MANY_KEYS = _rejection(store.TOO_MANY_KEYS, "transaction (takes|may scan) at most")
COMMAND_MALFORMED = _rejection(store.COMMAND_MALFORMED)
LEASE_TTL_INVALID = _rejection(store.LEASE_TTL_INVALID)
LEASE_FULL = _rejection(store.LEASE_FULL)
TOO_MANY_LEASES = _rejection(store.TOO_MANY_LEASES)
TOO_MANY_LIMITERS = _rejection(store.TOO_MANY_LIMITERS)
NOT_A_NUMBER = _rejection(store.NOT_A_NUMBER)
COUNTER_OVERFLOW = _rejection(store.COUNTER_OVERFLOW)
SETTINGS_DIFFER = _rejection(store.SETTINGS_DIFFER)
SETTING_MISSING = _rejection(store.SETTING_MISSING)
RESULT_TOO_LARGE = Case(store.SizeLimitExceeded, "have this prefix|fit in one answer")
VALUE_NOT_NATIVE = Case(store.TypeMismatch, "the value holds|is of no use")
WRITE_IN_TRANSACTION = Case(store.InvalidArgument, "inside a transaction")
