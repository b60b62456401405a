"""The handles of a collection, of an entity and of its method, as in `sessions["ann"].say.remote("hi")`.

Here `sessions` is an `Entities`, `sessions["ann"]` is an `Entity`, and its `say` is an `EntityMethod`. An entity is a
durable object that is loaded by its id. The entities of a collection run in a few Ray actors, the hosts.

A handle holds only names and its class's `allow_pickle`, so it can be pickled and saved in a state.

Everything else is in the collection's route (entities/routes.py), of which `route_to` keeps one in each process. The
route has the client of the store, and caches the plan: the key that names the hosts and lists the class's methods.

`delete_entity` chooses between the two kinds of deletion: by the entity itself, or from outside.
"""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

from raft_actors.addons.durable_actors.collection_keys import PROTOCOL, state_prefix
from raft_actors.addons.durable_actors.commit.live import live_object_of
from raft_actors.addons.durable_actors.entities.caller.entity_ids import checked_id
from raft_actors.addons.durable_actors.entities.caller.in_memory import MemoryRoute
from raft_actors.addons.durable_actors.entities.caller.mapping import Column, MapCall
from raft_actors.addons.durable_actors.entities.caller.ray_route import RayRoute
from raft_actors.addons.durable_actors.entities.deletion import delete_from_outside, is_unused
from raft_actors.addons.durable_actors.entities.host.entity_object import EntityObject
from raft_actors.addons.durable_actors.entities.host.host import host_of_this_thread
from raft_actors.addons.durable_actors.entities.routes import CollectionRoute, no_method
from raft_actors.addons.durable_actors.layout import KEYS_AT_ONCE, MANIFESTS, messages_prefix
from raft_actors.addons.durable_actors.messages.addresses import Addressed
from raft_actors.addons.durable_actors.messages.backlog import wait_until_none_is_due
from raft_actors.addons.durable_actors.scheduling.arguments import Arguments
from raft_actors.addons.durable_actors.scheduling.scheduler import running_object
from raft_actors.addons.durable_actors.scheduling.waiting import is_on_event_loop, submit_once
from raft_actors.addons.durable_actors.store import Client, loop_waiter_of, run, thread_waiter_of
from raft_actors.addons.durable_actors.store_handles import CollectionHandle
from raft_actors.addons.durable_actors.stored_names import note_old_handle
from raft_actors.client.timeouts import limit_s
from raft_actors.common.checks import checked, number
from raft_actors.common.clock import TimeLimit
from raft_actors.errors import IncompatibleVersion, RaftActorsError, Timeout
from raft_actors.kv.errors import DurableActorError, InvalidArgument, UseAio
from raft_actors.kv.stand_ins import InMemory, scope_of
from raft_actors.network.actors import connection
from raft_actors.network.names import shell_command

if TYPE_CHECKING:
    import pandas as pd
    import ray

    class _RemoteAnswer(ray.ObjectRef[Any]):  # type: ignore[misc]  # our own check skips Ray's types
        """What `remote` returns, for type checkers only. They do not know the method, so one type stands for an
        `ObjectRef`, a generator of them, and their stand-ins in memory. `Any` will not do: Pyright then chooses the
        first overload of `ray.get`, which returns a list. `remote` adds `| Any`, or mypy would reject a list of answers
        in `ray.wait`."""

        def __iter__(self) -> Self: ...
        def __next__(self) -> Self: ...
        def __aiter__(self) -> Self: ...
        async def __anext__(self) -> Self: ...
        def __getattr__(self, name: str) -> Any: ...  # such as `completed`, and `result` in memory


class _CachedRoute(NamedTuple):
    environment: object
    """The store's backend, and its connection to Ray. If either has changed, `route_to` makes a new route."""
    route: CollectionRoute


_ROUTES: Final[dict[tuple[str, str], _CachedRoute]] = {}
"""By the names of the store and the collection."""
_ROUTES_LOCK: Final = threading.Lock()


def route_to(store: str, name: str) -> CollectionRoute:
    """Returns this process's route to the collection. All handles share the route, so that two handles of one entity
    keep their calls in one order."""
    backend = scope_of(store)
    store, environment = backend.name_of(store), (backend, backend.needs_ray and connection())
    with _ROUTES_LOCK:
        cached = _ROUTES.get((store, name))
        if cached is None or cached.environment != environment:
            # A backend cannot supply the route, because the store does not import its add-ons.
            route = MemoryRoute(backend, name) if isinstance(backend, InMemory) else RayRoute(store, name)
            cached = _ROUTES[store, name] = _CachedRoute(environment, route)
        return cached.route


def blocking[T](job: Callable[[], T]) -> T:
    """Runs a job that waits for the store, and returns its result.

    The client rejects blocking calls on an event loop. But some callers there cannot await, such as the constructor of
    a Ray Serve deployment. So on an event loop another thread runs the job, and this thread waits."""
    result: T = submit_once(job).result() if is_on_event_loop() else job()
    return result


def delete_entity(store: Client, name: str, entity_id: str, *, unchanged_s: float | None) -> bool:
    """Does what `Entities.delete` describes, for an entity of the collection `name`."""
    key = state_prefix(name) + entity_id
    caller = running_object()  # the durable object whose code has called `delete`, if any
    live = live_object_of(caller)
    if live is None and caller is not None:
        # The calling entity has moved to another host, and has left this thread behind. Its call runs again in that
        # host, where the state may be a new one.
        raise DurableActorError(
            f"the object that deletes {entity_id!r} was deactivated, so nothing was done: let its method end",
            outcome="not_done",
        )
    if isinstance(live, EntityObject) and (live.current.store.group, live.current.key) == (store.group, key):
        # The entity deletes itself.
        if unchanged_s is not None and not blocking(lambda: is_unused(store, live.current.keys, unchanged_s)):
            return False
        return live.delete_at_end_of_call(if_unchanged=unchanged_s is not None)
    version = blocking(lambda: delete_from_outside(store, key, unchanged_s=unchanged_s))
    # `version` is 0 if no state was deleted. An unconditional deletion tells the hosts even then: a host rejects the
    # calls of an entity that keeps killing it (entities/host/suspects.py), and a deletion lifts that ban.
    if version or unchanged_s is None:
        with contextlib.suppress(RaftActorsError):  # a host that is not told finds out at the entity's next commit
            _notify_of_deletion(route_to(store.group, name), entity_id, version)
    return bool(version)


def _notify_of_deletion(route: CollectionRoute, entity_id: str, version: int) -> None:
    """Tells the entity's present and replaced hosts to drop it. `version`: the store's version at the deletion."""
    plan, _ = blocking(route.read_plan)
    if plan is None or plan.protocol != PROTOCOL:  # Ray may be unable to pass arguments to another release's host
        return
    hosts = plan.hosts_of(entity_id)
    own_host = host_of_this_thread()
    if own_host is not None and own_host.id in hosts:  # that host could not answer a call while this thread waits
        hosts.remove(own_host.id)
        run(own_host.note_deletion(entity_id, version))
    blocking(lambda: route.notify(hosts, "note_deletion", entity_id, version))


_AGE: Final = number("seconds, finite and at least 0", lambda s: 0 <= s < math.inf, InvalidArgument)


@dataclass(frozen=True)
class Entities(CollectionHandle):
    """A collection of entities, as `kv.entities` returns it. `sessions["ann"]` is the handle of one entity.

    The collection and its handles can be pickled, passed to tasks and actors, and saved in a durable state. In a
    state of the collection's own store, they mean the store from which that state is loaded, as after a restore.

    The methods below block, so in a coroutine pass them to `asyncio.to_thread`. So do `in` and iteration.
    A collection has no `len`, and is always true: `len(list(sessions))` counts the entities.
    """

    store: str
    """The name of the store."""
    name: str
    """The name of the collection."""

    def __setstate__(self, state: dict[str, str]) -> None:
        # This pickle has a fixed name of a store. A state that is being loaded has to know that (store_handles.py).
        vars(self).update(state)
        note_old_handle(self)

    def __getitem__(self, entity_id: str) -> Entity:
        """Returns the handle of an entity, without any request. The entity's first call creates it.

        Args:
            entity_id: A str of 1 to 200 bytes of UTF-8.

        Raises:
            InvalidArgument: The id is no such str.
        """
        return Entity(self, checked_id(entity_id))

    def __contains__(self, entity_id: str) -> bool:
        """Returns whether the entity is stored, as in `"ann" in sessions`. Creates and activates nothing.

        Args:
            entity_id: The entity's id.

        Raises:
            InvalidArgument: The id is invalid, as the int 42 is, even if "42" is stored.
        """
        store = self._route.store
        key = MANIFESTS + state_prefix(self.name) + checked_id(entity_id)
        return blocking(lambda: key in store)

    def __iter__(self) -> Iterator[str]:
        """Yields the ids of all stored entities, in ascending order. The ids are read by pages, so an entity that is
        created or deleted meanwhile may be included or not."""
        page = self.ids()
        while page:
            yield from page
            page = self.ids(start_after=page[-1])

    @checked()
    def map(
        self,
        method: str,
        ids: Column,
        *columns: Column,
        timeout_s: float | None = None,
        return_exceptions: bool = False,
        on_progress: Callable[[str], None] | None = None,
    ) -> list[Any]:
        """Calls a method once for each row, and returns the results in the rows' order.

        `accounts.map("credit", ["ann", "bob"], [5, 7])` calls Ann's `credit(5)` and Bob's `credit(7)`. Each entity's
        rows take effect once and in their order, also through a host's crash or a deployment. Different entities are
        not ordered. In a coroutine, await `accounts.aio.map`.

        A row that raises keeps its changes, and later rows still run. Several rows of a sync entity may share a commit.
        If that commit is rejected, they run again in smaller groups until only the row at fault fails. Their side
        effects outside the entity then repeat.

        A timeout or Ctrl-C stops the sending, but rows that were sent may still run.

        The `DurableActorError`, `Timeout` or `KeyboardInterrupt` has two lists. `results` has each row's result or
        exception, or None if it has neither. `statuses` has one of these for each row:

        - "answered": the row has its result.
        - "raised": its method has raised, and any changes are saved.
        - "not_applied": the row has not taken effect, and never will.
        - "unknown": the row may have taken effect, or may still do so.

        After a timeout, the first of an entity's "unknown" rows still run, and the others may not. To keep the order,
        map the missing ones again together with the "not_applied" rows. Your later calls wait for running rows only if
        the class is sync. If an entity cannot be loaded, all rows that were sent to it together are "unknown". So may
        be those that meet an error of the store, even `StoreFull`, before the entity's first commit in its host.

        Only the state at a commit is checked, so a row's unsaveable value goes unnoticed if a later row removes it.
        Each rejected commit runs `__ray_shutdown__` and `__init__` again. Rows that share a commit count as one call in
        the metrics, and other callers are served between commits. Up to 64 entities share a Ray call, so a row that
        hangs holds up their further rows, and your later calls of them.

        In an Arrow batch of Ray Data, a null arrives as None, and an error names the row's position in its batch. The
        rows of different tasks are not ordered. A repeated row of a `once` method returns its first result if that is
        still stored, and otherwise raises `Interrupted`. Passing `return_exceptions=True` for that is safe only for a
        rerun within 24 hours of the id's dropping out of the last `keep_calls`.

        With a UUID as its id and a number as its result, a remembered row takes about 110 bytes of the quota if 25 rows
        share a commit, and 370 bytes in a commit of its own. Each commit takes up to about 500 bytes more, which expire
        after ten minutes.

        Args:
            method: The name of a method that is no generator.
            ids: The entity of each row: a list, an array or a pandas column of str.
            *columns: One such column for each positional argument of the method. Rows are matched by position, and not
                by a pandas index. An array's numbers arrive as Python's own.
            timeout_s: Seconds for the whole map, or None for no limit.
            return_exceptions: Whether to return a row's exception in place of its result, instead of raising.
            on_progress: Called every second, and at the end, with a line that ends like "250 of 1,200 rows". By
                default, a map that takes over 3 s prints such lines to stderr.

        Raises:
            InvalidArgument: The columns differ in length, hold an `ObjectRef` or do not fit the method's arguments, an
                id is invalid, the method is unknown or a generator, or a sync entity maps over itself. Nothing was
                sent.
            DurableActorError: All rows have ended, and one has an error, which is the `__cause__`. Or, even with
                `return_exceptions`, a host is not running, the store is down, or this caller has reached
                `max_pending_calls`.
            Timeout: The map has not ended within `timeout_s`.
            UseAio: The call would block an event loop.
        """
        route = self._route
        waiter = thread_waiter_of(route.store)
        try:
            waiter.require_may_wait()
        except UseAio:
            raise UseAio("map would block an event loop, so nothing was done: await the collection's aio.map") from None
        call = MapCall(route, method, ids, columns)
        return run(call.run(waiter, timeout_s, on_progress, return_exceptions=return_exceptions))

    @property
    def aio(self) -> AsyncEntities:
        """Has `map` for coroutines: `await accounts.aio.map("credit", ids, amounts)`."""
        return AsyncEntities(self)

    def ids(self, *, start_after: str | None = None, limit: int = 1000) -> list[str]:
        """Returns a page of the ids of the stored entities, in memory or not, in ascending order.

        Args:
            start_after: The last id of the previous page. By default, the page begins with the first id.
            limit: The most ids to return. A shorter page is the last one.

        Raises:
            InvalidArgument: `start_after` is no id, or `limit` is not a whole number above 0.
        """
        if type(limit) is not int or limit < 1:
            raise InvalidArgument(f"limit={limit!r:.80} must be a whole number above 0")
        prefix = MANIFESTS + state_prefix(self.name)
        after = None if start_after is None else prefix + checked_id(start_after)
        found = self._route.store.scan_iter(prefix, start_after=after, limit=min(limit, KEYS_AT_ONCE))
        return blocking(lambda: [key.removeprefix(prefix) for key, _ in islice(found, limit)])

    @checked()
    def to_frame(
        self,
        *attributes: str,
        migrate: bool = True,
        allow_pickle: bool | None = None,
        on_progress: Callable[[str], None] | None = None,
    ) -> pd.DataFrame:
        """Returns a pandas `DataFrame` with a row for each stored entity, sorted and indexed by `id`.

        The columns are the attributes, then `size_bytes`, the stored size of all attributes, `last_change`, the
        time from which `prune` counts, and `version`, the class's version that has saved the row. If you ask for an
        attribute with one of these four names, the attribute keeps the name, and the index or the added column gets a
        trailing "_".

        A row of a lower version than the deployed class is migrated in memory, and keeps its stored `version`. For
        that, this process must have passed the class to `kv.entities`. No `__init__` or `__setstate__` of it runs.

        The call reads only the store, so it creates, activates and changes no entity. Each row is one committed state,
        but two rows may show different moments. An entity that is created or deleted meanwhile may have a row or not.

        The values are those of `kv.read_durable`, so one whose class cannot be imported is a `kv.types.Encoded`. An
        attribute that an entity has not saved is a missing value, for which pandas turns a column of ints into floats.

        Args:
            *attributes: The names of saved attributes.
            migrate: False shows each row as it is stored, so that a column may mix versions.
            allow_pickle: Whether stored values may be unpickled, which runs their writer's code. With False, any
                attribute that is not built-in data is an `Encoded`. None: the setting of the class that was passed to
                `kv.entities`, or True for a handle that was made as `Entities(store, name)`.
            on_progress: Called with a line such as "reading the entities 'chat': 250 of 1,200" after each page. By
                default, a call that takes over 3 s prints such lines to stderr.

        Raises:
            DurableActorError: A row cannot be migrated. Or one of its `attributes` would get its value from the
                deployed `__init__`, because the migration resets it, or it is new and `__init__` always sets it.
            ImportError: pandas is not installed.
            InvalidArgument: A name is no str. Or there are rows, none has saved that name, and no class that this
                process has passed to `kv.entities` sets it in a method or in its body. A transient name never counts.
            ValueUnreadable: An entity is damaged.
        """
        from raft_actors.addons.durable_actors.entities.caller.data_frame import read_frame  # noqa: PLC0415 - pandas is optional

        if not all(isinstance(name, str) for name in attributes):
            raise InvalidArgument(f'{attributes!r:.80} must be names of attributes, as in to_frame("tokens", "plan")')
        route = self._route
        unpickles = self._allow_pickle if allow_pickle is None else allow_pickle
        return blocking(lambda: read_frame(route, attributes, on_progress, allow_pickle=unpickles, migrate=migrate))

    @checked(unchanged_s=_AGE)
    def delete(self, entity_id: str, *, unchanged_s: float | None = None) -> bool:
        """Deletes an entity's state, its timers and the messages that wait for it. Its next call creates it anew.

        The deletion waits for no call, and needs no host. A running host is told, within the store's default timeout:
        the entity's object is dropped, and its calls that have begun raise `Interrupted`. A retry of a call that has
        taken effect before the deletion raises `Interrupted` too.

        An entity may delete itself, in a method, in a task, or through `asyncio.to_thread`. The deletion then takes
        effect with the last commit of the running call, together with that call's messages to others, and the call
        returns normally. The messages of other senders stay, and create the entity anew. Until that commit, messages
        wait, and any other call that has changed the entity raises `Interrupted`.

        An interrupted call may leave keys of a large or busy entity. Call it again, even if `ids` does not list the id.

        While an entity is deleting itself, a call that has changed it or sent a message raises `Interrupted`, and so
        does every further call of that method. Their messages to others are still sent. A read is answered from the
        state that is about to go, even if it leaves a change to a background task. The deleting call must not wait for
        a message, and raises `Interrupted` if its host dies between the commit and the answer.

        To delete another entity from a method, send it a message that makes it delete itself. If a method called
        `delete` on it directly, a retry of that method could delete it again, after another call has created it anew.

        Args:
            entity_id: The entity's id.
            unchanged_s: Delete the entity only if `prune` would: no call has changed it for this many seconds, and no
                message of another sender waits for it or has failed. An entity that a copy has created is kept until
                its first call. By default, the entity is deleted in any case.

        Returns:
            Whether a state was deleted.

        Raises:
            InvalidArgument: The id is invalid, or `unchanged_s` is not a finite number of at least 0. Or an entity
                deletes itself in `__init__`.
            Conflict: Activations, copies or other deletions have interrupted every attempt.
        """
        return delete_entity(self._route.store, self.name, checked_id(entity_id), unchanged_s=unchanged_s)

    @checked(unchanged_s=_AGE)
    def prune(self, *, unchanged_s: float, timeout_s: float | None = None) -> int:
        """Deletes each entity that no call has changed for `unchanged_s`, as `delete` does, and returns their number.

        The entities are checked one at a time. An entity that changes between its check and its deletion is kept.
        So is an entity with a waiting or failed message of another sender, but not one with only its own timers.
        A migration is no change, and neither is a stream that only reads, or a timer that changes no attribute. Any
        other commit is.

        Args:
            unchanged_s: Seconds. An entity may be kept for one second longer, except that with 0 no age is checked.
            timeout_s: Seconds after which no further entity is checked, or None for no limit. A deletion that has
                begun is completed.

        Raises:
            InvalidArgument: `unchanged_s` is not a finite number of at least 0.
            Timeout: Some entities were not checked within `timeout_s`. The deletions so far remain in effect.
        """
        limit = TimeLimit(limit_s(timeout_s))
        count = 0
        for entity_id in self:
            if limit.has_passed:
                raise Timeout(f"prune has timed out after deleting {count} entities: pass a larger timeout_s")
            if self.delete(entity_id, unchanged_s=unchanged_s):
                count += 1
        return count

    @checked()
    def wait_until_delivered(self, *, timeout_s: float | None = 60.0) -> None:
        """Waits until the due messages of `kv.send` to these entities have been applied.

        If the method of such a message sends another message to this collection, the wait includes that message.

        It returns after a moment at which no stored message to this collection was due. It does not wait for a message
        whose delay is still running, for a failed message, for a message to another collection, or for a call that has
        yet to commit.

        Args:
            timeout_s: Seconds of real time, above 0, or None for no limit.

        Raises:
            Timeout: No such moment was seen within `timeout_s`, for example because a message's method keeps raising.
        """
        store = self._route.store
        prefix = messages_prefix(state_prefix(self.name))
        limit = TimeLimit(limit_s(timeout_s))
        if not blocking(lambda: wait_until_none_is_due(store, prefix, limit)):
            raise Timeout(
                f"messages to the entities {self.name!r} may still be due after {timeout_s:g} s, and none is lost: "
                f"check with {shell_command(store.group, 'doctor')} that the store and the hosts run and that no "
                "message's method keeps raising, then wait again",
                outcome="not_done",
            )

    def stop(self) -> None:
        """Ends the hosts of all deployments, so that open calls fail. States and messages wait for `kv.entities`.

        Each entity in memory first gets its `__ray_shutdown__`. This call waits for those hooks, and for a host that
        does not answer, for at most the store's default timeout.

        Raises:
            InvalidArgument: The caller is on the event loop of one of these hosts, which could then run no hook.
        """
        own = host_of_this_thread()
        if own is not None and own.name == self.name:
            raise InvalidArgument("stop() would block the event loop of its own host: pass it to asyncio.to_thread")
        blocking(self._route.stop)

    @property
    def _route(self) -> CollectionRoute:
        return route_to(self.store, self.name)


@dataclass(frozen=True)
class AsyncEntities:
    """The awaitable form of a collection's `map`, as `Entities.aio` returns it."""

    _collection: Entities

    @checked()
    async def map(
        self,
        method: str,
        ids: Column,
        *columns: Column,
        timeout_s: float | None = None,
        return_exceptions: bool = False,
        on_progress: Callable[[str], None] | None = None,
    ) -> list[Any]:
        """Like `Entities.map`. A cancellation stops the sending, and its exception has `statuses` and `results`."""
        route = self._collection._route
        call = MapCall(route, method, ids, columns)
        return await call.run(loop_waiter_of(route.store), timeout_s, on_progress, return_exceptions=return_exceptions)


@dataclass(frozen=True)
class Entity:
    """The handle of one entity. Its attributes are the public methods of the entity's class."""

    _collection: Entities
    _id: str

    def __getattr__(self, name: str) -> EntityMethod:
        if name.startswith("_"):
            raise AttributeError(f"the handle of an entity has no {name!r}: call a method whose name has no leading _")
        return EntityMethod(self, name)

    def __repr__(self) -> str:
        return f"Entity({self._collection.name!r}, {self._id!r})"


@dataclass(frozen=True)
class EntityMethod(Addressed):
    """A method of one entity. Call it with `remote`, or pass it to `kv.send`."""

    _entity: Entity
    _name: str

    def remote(self, /, *args: Any, **kwargs: Any) -> _RemoteAnswer | Any:
        """Calls the method, as `.remote()` calls the method of a Ray actor. The call takes effect at most once.

        Args:
            *args: The method's arguments.
            **kwargs: The method's keyword arguments.

        Returns:
            An `ObjectRef`, or for a generator method a generator of them. With a store in memory, an object that can
            be awaited, and has `result()`, takes the place of each `ObjectRef`.

        Raises:
            InvalidArgument: The deployed class has no such method.
            DurableActorError: The hosts are not running.
            IncompatibleVersion: The hosts run a release that cannot work with this one.
            ray.exceptions.PendingCallsLimitExceeded: This caller has `max_pending_calls` unfinished calls of the
                entity. Nothing was sent.
        """
        # Try with the cached plan first. If that plan's hosts are gone, newer hosts may have started, so read the plan
        # again.
        with contextlib.suppress(DurableActorError, IncompatibleVersion):
            return self._submit((args, kwargs), is_fresh=False)
        return self._submit((args, kwargs), is_fresh=True)

    def _submit(self, arguments: Arguments, *, is_fresh: bool) -> Any:
        route = self._entity._collection._route
        plan = route.plan_for_call(self._name, is_fresh=is_fresh)
        return route.submit(plan, self._entity._id, self._name, arguments)

    def _address(self) -> tuple[str, str, str]:
        """Tells `kv.send` the store, the entity's key and the method's name (messages/addresses.py). If the store does
        not answer, the plan is None, and the method is not checked."""
        collection = self._entity._collection
        plan = collection._route.plan_for_message(self._name)
        if plan is not None and self._name not in plan.methods:
            raise no_method(plan, self._name)
        if plan is not None and plan.methods[self._name] != "call":
            raise InvalidArgument(
                f"{self._name} is a generator or has @kv.resumable, and a message must take effect in one commit: send "
                "the message to an ordinary method"
            )
        return collection.store, state_prefix(collection.name) + self._entity._id, self._name

    def __repr__(self) -> str:
        return f"{self._entity!r}.{self._name}"
