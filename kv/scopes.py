"""Decides which locks fence a request. `Calls` adds those fences, and the store checks them as it applies the command.

From its grant to its release, a lock fences every change that its holder makes. The holder is the thread, task or
generator that took the lock, with the asyncio tasks that inherit its context. So a lock's `LockScope` is kept in the
context (`contextvars`), and under the generators that were running at the grant (raft_actors/common/generators.py).

It fences all clients of its store. An `acquire` spares a call with its own `fence=`, whose caller may hold many
independent locks. A Ray worker runs all its tasks in one context, so a task's end removes the fences from there.

There is no mutex, because a signal handler or a finalizer may write, acquire or release.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextvars import ContextVar
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from raft_actors.client.submitted import AFTER_TASK
from raft_actors.client.timeouts import USE_DEFAULT
from raft_actors.common.generators import ByGenerator, is_entering, own_frames, running_generators
from raft_actors.kv.errors import LeaseEnded
from raft_actors.kv.protocol.requests import Fence, LeaseToken

log = logging.getLogger(__name__)

WARNINGS_MAX: Final = 100
"""How many locks a process warns of. A program may have a lock for each user."""


class LockScope(LeaseToken):
    """An exclusive permit, as the fence of the code that has taken it. `held` is its `HeldLease` (recipes/lease.py)."""

    def __init__(self, held: Any, ender: object = None) -> None:
        super().__init__(held.leases.group, held.id)
        self.held: Final = held
        self.is_block: Final = ender is not None
        self.lock: Final = held.leases.calls.store_key, held.name
        self.owner_id: Final = id(ender)
        """Of what must end the block: the frame with its `with` statement, or its exit stack."""
        self.until_end: Final[list[LockScope]] = [] if self.is_block else [self]
        """What a context keeps of an `acquire`. So a dropped permit still fences, and a released one is freed."""
        self.generators = running_generators()
        self._writes = held.writes
        self._is_void = False
        _IN_GENERATORS.attach(self, self.generators)

    @property
    def applies(self) -> bool:
        """True until the holder begins to release the lock. For a block, also permanently if the lock was lost."""
        held = self.held
        if not self.is_block:
            return not (held.needs_no_release or self._is_void)
        return not self._is_void and (not (held.is_given_up or held.is_released) or held.loss() is not None)

    def leave_generators(self) -> None:
        generators, self.generators = self.generators, []
        _IN_GENERATORS.detach(self, generators)

    def end(self) -> None:
        """Ends the fence in every context."""
        self._is_void = True
        self.until_end.clear()
        self.leave_generators()

    def _require_alive(self) -> None:
        """Leaves an overdue lock to the store's judgement: the lock may have outlasted an outage."""
        if not self.held.should_renew():
            raise self.lost()

    def _not_held(self) -> LeaseEnded:
        """Returns the class that a block's end raises too, so that one `except LeaseEnded` covers the block."""
        self.held.mark_rejected()
        return self.lost()

    def lost(self) -> LeaseEnded:
        origin, end = ("the enclosing block", "leave the block") if self.is_block else ("acquire()", "call release()")
        error: LeaseEnded = self.held.ended_error(
            f"the lock {self.held.name!r} of {origin}, under which this call or its task began, is no longer held, so "
            f"nothing was written: {end} and acquire the lock again, or pass fence=None to a write that does not need "
            "the lock"
        )
        return error


class _Link(NamedTuple):
    """The scopes of `acquire` form a linked list, so that a task collects any number of permits in linear time."""

    until_end: list[LockScope]
    older: _Link | None
    spare: int
    """How many links may be added before the released ones are removed."""


_BLOCKS: Final[ContextVar[tuple[LockScope, ...]]] = ContextVar("blocks of locks", default=())
_ACQUIRED: Final[ContextVar[_Link | None]] = ContextVar("acquired locks", default=None)
_IN_GENERATORS: Final = ByGenerator[LockScope]()
_warned: Final = WeakKeyDictionary[object, set[object]]()
"""The locks that `LockBlock.close` has warned of, by renewer: each process has one, and so has each test's store."""


def any_exist() -> bool:
    """A quick check. If it is False, no lock fences the calling code."""
    return bool(_BLOCKS.get() or _ACQUIRED.get() or _IN_GENERATORS)


def of_call(calls: Any, fence: Fence) -> list[LockScope]:
    """Returns the locks under which the calling code makes a call with this `fence=`."""
    store_key, found = calls.store_key, dict[LockScope, None]()
    in_context = [*_BLOCKS.get(), *_acquired()] if fence is USE_DEFAULT and _ACQUIRED.get() else _BLOCKS.get()
    for scopes in (in_context, _IN_GENERATORS.running()) if _IN_GENERATORS else (in_context,):
        own = [s for s in scopes if s.lock[0] is store_key and (s.is_block or fence is USE_DEFAULT) and s.applies]
        found |= dict.fromkeys(own if len(own) < 2 else _without_superseded(own))
    return [*found]


def _without_superseded(scopes: list[LockScope]) -> Iterable[LockScope]:
    """Leaves out a lost lock that the same code has taken again, unless it is still in that lock's block."""
    newest = {scope.lock: scope.id for scope in sorted(scopes, key=lambda scope: scope.id)}
    return (scope for scope in scopes if scope.id == newest[scope.lock] or scope.held.is_in_block)


def is_in_own_block(calls: Any, name: str, ender: object) -> bool:
    """Whether the calling code is in a block of this lock that only it can end. `ender`: see `BlockSite`."""
    blocks = {each.owner_id for each in of_call(calls, None) if each.held.name == name and each.held.should_renew()}
    return bool(blocks) and not blocks.isdisjoint(map(id, (ender, *own_frames())))


def open_acquired(held: Any) -> LockScope:
    """Makes the permit fence the calling code, until its release."""
    if (older := _ACQUIRED.get()) is not None and not older.spare:
        older = _relink(_acquired())
    scope = LockScope(held)
    _ACQUIRED.set(_Link(scope.until_end, older, 0 if older is None else older.spare - 1))
    return scope


def _acquired() -> list[LockScope]:
    """Returns this context's scopes of `acquire`, newest first, and forgets those that were released."""
    scopes, link = [], _ACQUIRED.get()
    while link is not None:
        scopes.append(next(iter(link.until_end), None))
        link = link.older
    if len(live := [scope for scope in scopes if scope is not None and scope.applies]) < len(scopes):
        _relink(live)
    return live


def _relink(scopes: list[LockScope]) -> _Link | None:
    link = None
    for count, scope in enumerate(reversed(scopes), 1):
        link = _Link(scope.until_end, link, count)
    _ACQUIRED.set(link)
    return link


def _leave_all() -> None:
    _BLOCKS.set(())
    _ACQUIRED.set(None)


AFTER_TASK.append(_leave_all)


class LockBlock:
    """Makes a permit fence the calling code, until `close`.

    Only the user's permit refers to this object. Its token keeps the context alive, and with that perhaps the generator
    whose garbage collection would end the block.
    """

    def __init__(self, held: Any, ender: object) -> None:
        self.scope: Final = LockScope(held, ender)
        self._is_in_stream = not all(map(is_entering, self.scope.generators))
        # A task that has outlived a lost block is no longer fenced by it once it has the same lock itself.
        enclosing = (s for s in _BLOCKS.get() if s.applies and (s.lock != self.scope.lock or s.held.is_in_block))
        self._token = _BLOCKS.set((*enclosing, self.scope))

    def close(self, *, was_passed: bool) -> None:
        """Ends the fence for the block's own code. `was_passed`: whether a call has got the permit as `fence=`."""
        scope, blocks = self.scope, _BLOCKS.get()
        scope.leave_generators()
        try:
            _BLOCKS.reset(self._token)
        except ValueError:  # the block began in another context, whose later writes must not be rejected forever
            scope.end()
            if not (was_passed or self._is_in_stream or scope in blocks):
                _warn_once(scope)
        _BLOCKS.set(tuple(each for each in blocks if each is not scope))


def _warn_once(scope: LockScope) -> None:
    warned, lock = _warned.setdefault(scope.held.renewer, set()), (scope.group, scope.held.name)
    if lock not in warned and len(warned) < WARNINGS_MAX:
        warned.add(lock)
        log.warning(
            "a block of the lock %r was entered by one task or thread for another, whose writes it has not fenced: "
            "pass its permit to each write as fence=, or enter the block in the code that writes",
            scope.held.name,
        )
