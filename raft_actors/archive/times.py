"""Converts between the ISO 8601 times that users see and the microseconds since 1970 that an archive stores."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
_LAST_US: Final = (datetime.max.replace(tzinfo=UTC) - _EPOCH) // _MICROSECOND


def datetime_of(time_us: int) -> datetime:
    """Returns the time in UTC."""
    return _EPOCH + min(max(time_us, 0), _LAST_US) * _MICROSECOND


def format_time(time_us: int) -> str:
    """Returns the time in ISO 8601, in UTC. `parse_time_us` reads it back exactly."""
    return datetime_of(time_us).isoformat()


def parse_time_us(text: str) -> int | None:
    """Parses a time in ISO 8601, or returns None. A time without a zone is in this machine's local time."""
    try:
        return (datetime.fromisoformat(text).astimezone(UTC) - _EPOCH) // _MICROSECOND
    except ValueError, OverflowError, OSError:
        return None
