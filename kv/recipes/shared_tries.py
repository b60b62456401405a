"""Lets callers of one client that try the same lock at the same time, without waiting, share one command.

Each try is a log entry that every member must process. If many callers polled a lock independently, the holder's
release would be queued after all their rejected tries. So the callers try in *rounds*. One round is in flight at a
time, and only the first caller of a round sends a command.

For example, B and C call while A's command is in flight, and so form the next round. When A has its answer, B sends a
command. Either B gets the lock, or B is rejected because the lock has a holder or a waiter. In both cases the lock is
not free right after B's command. C's call began before that command and ends after it, so C may correctly report that
the lock was not free. If B gets no answer within `SHARED_S` of C's call, C sends its own command.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Final, TypeAlias

from raft_actors.kv.calls import Calls, Late, Waiter

SHARED_S: Final = 0.1
"""Seconds that a caller waits for another's answer. After that it asks the store itself."""

_Round: TypeAlias = Future[bool]
"""Resolves to whether the store has answered the round's command."""
_forming: Final[dict[tuple[Calls, str], _Round]] = {}
"""By client and lock: the round that callers can still join, because its command has not been sent."""
_in_flight: Final[dict[tuple[Calls, str], _Round]] = {}
"""By client and lock: the round whose command awaits its answer."""


async def try_together[T](waiter: Waiter, name: str, own_try: Callable[[], Awaitable[T | None]]) -> T | None:
    """Returns the result of `own_try`, or None if another caller's command has decided."""
    key, our_round, is_answered = (waiter.calls, name), _Round(), False
    our_round.set_running_or_notify_cancel()  # a waiting coroutine cannot cancel it for the others
    try:
        if (forming := _forming.setdefault(key, our_round)) is not our_round:  # another caller sends the command
            return None if await _is_answered(waiter, forming) else await own_try()
        if (earlier := _in_flight.get(key)) is not None:  # others join our round while we wait for the earlier one
            await _is_answered(waiter, earlier)
        del _forming[key]  # before the command is sent: a caller that comes later needs a later answer
        _in_flight[key] = our_round
        permit = await own_try()
        is_answered = True
        return permit
    finally:
        for rounds in (_forming, _in_flight):
            if rounds.get(key) is our_round:
                rounds.pop(key, None)
        our_round.set_result(is_answered)


async def _is_answered(waiter: Waiter, other: _Round) -> bool:
    try:
        return await waiter.result(other, waiter.calls.deadline(SHARED_S))
    except Late:
        return False
