"""Describes a call in a few words, and explains a linearizability violation where the reason is simple.

The checker's text output and the timeline plot (analysis/plots/violation.py) use these texts. A *call* is one operation
on one key. A *failing prefix* is a history up to the first return after which no valid order of the calls exists.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Final

from raft_actors.analysis.checker.history import (
    UNSEEN,
    Call,
    Deleted,
    Found,
    Mismatch,
    Op,
    Outcome,
    Result,
    Written,
    WrongType,
    fits,
    version_seen,
)
from raft_actors.analysis.terminal import printable

VALUE_SHOWN: Final = 16
"""Maximum characters shown of a value. A longer value keeps its beginning and its end."""
NAME_SHOWN: Final = 18


# -- texts -----------------------------------------------------------------------------------------------------------


def asked(call: Call, *, with_key: bool = False) -> str:
    """Describes a call's request, as in "put 'a' if v3"."""
    words = [call.op.value]
    if with_key:
        words.append(shortened(plain(call.key), NAME_SHOWN))
    if call.value is not UNSEEN:
        words.append(short_value(call.value))
    if call.if_version is not None:
        words.append(f"if v{call.if_version}" if call.if_version else "if missing")
    return " ".join(words)


def answered(call: Call) -> str:
    """Describes a call's answer, as in "→ v4"."""
    match call.outcome, call.result:
        case Outcome.UNKNOWN, _:
            return "→ ?"
        case Outcome.NOT_DONE, _:
            return "→ not done"
        case _, result:
            return f"→ {_result_text(result)}"


def _result_text(result: Result | None) -> str:
    match result:
        case Found(version=0):
            return "missing"
        case Found(value=value, version=version):
            return f"v{version}" if value is UNSEEN else f"v{version} {short_value(value)}"
        case Written(version=version):
            return f"v{version}"
        case Deleted(found=False):
            return "nothing there"
        case Deleted(version=version):
            return "deleted" if version is None else f"deleted as v{version}"
        case Mismatch(current=None):
            return "rejected"
        case Mismatch(current=current):
            return f"rejected: is v{current}" if current else "rejected: missing"
        case WrongType():
            return "rejected: type"
        case None:
            return "ok"


def short_value(value: Hashable) -> str:
    """The value as Python writes it, in ASCII; a long one is cut in the middle, because appends differ at the end."""
    return "?" if value is UNSEEN else shortened(ascii(value), VALUE_SHOWN)


def shortened(text: str, count_max: int) -> str:
    if len(text) <= count_max:
        return text
    tail = count_max // 2 - 1
    return f"{text[: count_max - tail - 1]}…{text[-tail:]}"


def plain(text: str) -> str:
    """Escapes control and non-ASCII characters, which a font may lack."""
    return printable(text).encode("ascii", "backslashreplace").decode()


# -- why -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Reason:
    """An explanation of a linearizability violation."""

    text: str
    calls: tuple[Call, ...]
    """The calls that the text mentions: the call that fits no order, then a call that contradicts it, if found."""


def last_returned(calls: Sequence[Call]) -> list[Call]:
    """The calls with the last return among those of known outcome; several, if they returned at one moment."""
    known = [call for call in calls if call.outcome is Outcome.OK and call.returned is not None]
    end = max((call.returned or 0 for call in known), default=0)
    return [call for call in known if call.returned == end]


def why(calls: Sequence[Call], *, is_smallest: bool = True) -> Reason:
    """Explains why a failing prefix has no order. If two calls contradict each other, the explanation is a proof.

    The texts call the call that returned last "framed", because the timeline draws a red frame around it.
    """
    last = last_returned(calls)
    others = [call for call in calls if call.outcome is Outcome.OK]
    # The loop below tries these from the end: writes before other calls, and late returns before early ones.
    others.sort(key=lambda call: (isinstance(call.result, Written), call.returned or 0, _version(call.result) or 0))
    for call in last:
        for other in reversed(others):
            text = _contradiction(call, other, calls) if other is not call and other.key == call.key else None
            if text is not None:
                return Reason(text=text, calls=(call, other))
    framed = "framed call" if len(last) == 1 else "framed calls"
    if is_smallest:
        text = f"Without what the {framed} returned there is an order of all others; with it there is none."
    else:
        text = f"No order explains all answers up to the return of the {framed}."
    return Reason(text=text, calls=tuple(last[-1:]))


def _contradiction(last: Call, other: Call, calls: Sequence[Call]) -> str | None:
    """Looks for two calls that break a simple rule: versions rise, a version has one value, keys stay until deleted."""
    this, that = f"{_name(last)} {_observation(last)}", f"{_name(other)} {_observation(other)}"
    version, other_version = _version(last.result), _version(other.result)
    if version and version == other_version and isinstance(last.result, Found):
        value, other_value = last.result.value, _value(other)
        if not fits(value, other_value):
            print_alike = short_value(value) == short_value(other_value)
            hint = " The two differ where they are cut short here." if print_alike else ""
            return f"{this}, but {that}. A version has one value.{hint}"
    if other.returned is None or other.returned >= last.invoked or not other_version:
        return None
    before = f"{this}, but {that} and returned before the framed {last.op.value} began."
    if version and version < other_version:
        return f"{before} Versions only rise."
    if version == other_version and isinstance(last.result, Written):
        return f"{before} Each write makes a new version."
    is_deleted = any(call.op is Op.DELETE and call.key == last.key for call in calls)
    if version == 0 and isinstance(last.result, Found) and not is_deleted:
        return f"{before} No client deletes the key."
    return None


def _name(call: Call) -> str:
    return f"{call.op.value} of {shortened(plain(call.client), NAME_SHOWN)}"


def _observation(call: Call) -> str:
    version = _version(call.result)
    value = "" if _value(call) is UNSEEN else f" {short_value(_value(call))}"
    match call.result:
        case Found():
            return f"saw v{version}{value}" if version else "found nothing"
        case Written():
            return f"made v{version}{value}"
        case _:
            return f"was {_result_text(call.result)}"


def _version(result: Result | None) -> int | None:
    """Returns the key's version when the call took effect; 0 if the key was missing, None if unknown."""
    return result.version if isinstance(result, Written) else version_seen(result)


def _value(call: Call) -> Hashable:
    """Returns the value of the call's version, as far as the call alone reveals it."""
    match call.result:
        case Found(value=value):
            return value
        case Written() if call.op is Op.PUT:
            return call.value
        case _:
            return UNSEEN
