"""Finds, creates and kills the named Ray actors of a group's members.

Each member is two actors on one node: the *peer* runs Raft, and the *server* holds the state machine. A *pin* is the
actor options that tie an actor to a node. The file has three parts:

- `packed` and `from_fragments` bring the constructor arguments to a new actor (see below).
- Functions such as `ask_members` let any process find the members and query them.
- `Actors` is how the *keeper*, the actor that supervises the group, manages the members. `Crashes` is its helper.

Ray puts a constructor argument above 100 kB into its object store, where the argument is lost when the process that
passed it exits. The actor then cannot restart. A state machine's class can be that large, for example if a script
defines the class next to a large table that it uses. So all constructor arguments are sent as one pickle, split into
*fragments* below that size, which Ray's head stores with the actor.

The head also stores the actor's class, but the state machine cannot be embedded there: every process that looks up the
actor loads that class, and clients may not have the state machine's module.
"""

from __future__ import annotations

import contextlib
import inspect
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import ray
import ray.util
from ray import cloudpickle
from ray.exceptions import ActorDiedError, RayError, RuntimeEnvSetupError

from raft_actors.archive.member.actor import ArchivingRayPeer, ArchivingRow
from raft_actors.cluster.members.descriptions import ALIVE, Descriptions
from raft_actors.cluster.members.memory import memory_kill
from raft_actors.cluster.members.placement import is_unschedulable, node_within
from raft_actors.cluster.nodes import (
    ActorState,
    RayNode,
    group_resource,
    live_nodes,
    own_variables,
    pin_in_words,
    preferring,
    state_of,
)
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.cluster.shipping import release
from raft_actors.common.clock import TimeLimit
from raft_actors.common.failures import REPEATS_MIN, last_line
from raft_actors.config import MIB, ArchiveOptions
from raft_actors.core.events import Question
from raft_actors.core.types import DirectoryId, LogIndex, MemberId
from raft_actors.errors import ConfigError
from raft_actors.network.actors import (
    answer_of,
    answers_of,
    ask,
    begin,
    begin_named,
    create_or_find,
    find_actor,
    in_fragments,
    members_with,
)
from raft_actors.network.head import ask_head
from raft_actors.network.names import faults_name, member_of, peer_name, recorder_name, server_name
from raft_actors.network.priority import with_priority_if_needed
from raft_actors.network.ray_internals import method_options
from raft_actors.peer.actor import CONCURRENCY_GROUPS, peer_actor_options
from raft_actors.peer.environment import PeerOptions
from raft_actors.peer.membership import Membership
from raft_actors.server.actor import ServerRow, server_actor_options
from raft_actors.server.settings import HostLimits

PACKED_BYTES_MAX: Final = 8 * MIB
"""Ray stores at most 10 MiB of small constructor arguments with an actor."""

DESCRIBE_TIMEOUT_S: Final = 3.0
MEMBERSHIP_TIMEOUT_S: Final = 2.0
KILL_TIMEOUT_S: Final = 5.0
STATUS_TIMEOUT_S: Final = 1.0
CHANGE_TIMEOUT_S: Final = 2.0
COLLECT_TIMEOUT_S: Final = 2.0
RETIRE_TIMEOUT_S: Final = 5.0
LEAVE_TIMEOUT_S: Final = 8.0
"""Seconds that a leaving member gets to transfer leadership and close its log."""
CRASHES_WITHIN_S: Final = 20.0
"""An actor is reported as crashing if Ray has restarted it `REPEATS_MIN` times within this many seconds."""


def packed(*arguments: Any) -> bytes:
    """Pickles an actor's constructor arguments. Raises `ConfigError` if they are too large for Ray to keep."""
    data: bytes = cloudpickle.dumps(arguments)
    if len(data) > PACKED_BYTES_MAX:
        raise ConfigError(
            f"the pickled state machine takes {len(data) / MIB:.1f} MiB as code, and at most "
            f"{PACKED_BYTES_MAX // MIB} MiB can be sent to the members: install its module on every node, or have it "
            "load its large data from a file"
        )
    return data


def from_fragments(actor_class: type[Any], name: str | None = None) -> type[Any]:
    """Returns a proxy class for `actor_class`, whose constructor takes `in_fragments(packed(...))`.

    Ray 2.61 unpickles an actor's class, and so imports its module, in every process that looks up the actor. So the
    proxy refers to no module of this package: it holds `actor_class` as bytes, which only the actor's own process
    loads. Before that, the constructor calls `install`, which provides the group's release (release.py).

    `name`: what Ray's dashboard and the process's title call the actor, if not the name of `actor_class`.
    """
    code, title = cloudpickle.dumps(actor_class), name or actor_class.__name__

    def __init__(self: Any, *fragments: bytes, install: Callable[[], None] = lambda: None) -> None:
        install()
        loaded = cloudpickle.loads(code)
        # The proxy becomes an instance of the real class, whose methods now override the proxy's forwarding methods.
        self.__class__ = type(title, (loaded, type(self)), {})
        loaded.__init__(self, *cloudpickle.loads(b"".join(fragments)))

    methods = inspect.getmembers(actor_class, inspect.isfunction)
    public = {name: _forwarding(name, method) for name, method in methods if not name.startswith("_")}
    # Ray prefixes an actor's log lines with its repr only if the proxy defines one. The loaded class overrides it.
    own = {"__init__": __init__, "__repr__": lambda self: type(self).__name__}
    return type(title, (), public | own)


def launch(proxy_class: Any, release_key: str, arguments: bytes) -> Any:
    """Creates an actor of a `from_fragments` class, which runs this release on any node. `arguments` are `packed`."""
    install = release.installer(release_key, owns_process=True)
    return ask_head(lambda: proxy_class.remote(*in_fragments(arguments), install=install), once=True)


def _forwarding(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a proxy method that calls the method `name`, and has the options that `ray.method` gave to `method`."""

    def call(self: Any, *arguments: Any, **keywords: Any) -> Any:
        return getattr(self, name)(*arguments, **keywords)

    async def call_async(self: Any, *arguments: Any, **keywords: Any) -> Any:
        return await getattr(self, name)(*arguments, **keywords)

    forward = call_async if inspect.iscoroutinefunction(method) else call
    forward.__name__ = forward.__qualname__ = name
    vars(forward).update(method_options(method))
    return forward


RAFT_PEER: Final[Any] = ray.remote(concurrency_groups=CONCURRENCY_GROUPS)(from_fragments(ArchivingRayPeer, "RayPeer"))


def members_with_actors(group: str) -> list[MemberId]:
    """Returns the members that have at least one actor, alive or restarting."""
    return sorted(members_with(group, "peer", "server"))


def peers_of(group: str) -> dict[MemberId, Any]:
    """Returns the handles of the existing peers."""
    found = {member_id: find_actor(peer_name(group, member_id)) for member_id in members_with_actors(group)}
    return {member_id: peer for member_id, peer in found.items() if peer is not None}


def servers_of(group: str) -> dict[MemberId, Any]:
    """Returns the handles of the existing servers."""
    found = {member_id: find_actor(server_name(group, member_id)) for member_id in members_with_actors(group)}
    return {member_id: server for member_id, server in found.items() if server is not None}


def peers_were_made_with(group: str, timeout_s: float) -> PeerOptions | None:
    """Asks the peers for the options they were created with. Returns None if no peer answers."""
    refs = {member_id: begin(peer, "made_with") for member_id, peer in peers_of(group).items()}
    return next((answer for answer in answers_of(refs, timeout_s).values() if answer is not None), None)


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberAnswers:
    """The answers of a member's two actors; None for an actor that did not answer."""

    member_id: MemberId
    peer: ArchivingRow | None
    server: ServerRow | None
    last_node: str | None = None
    """If the peer did not answer: the node on which it last ran or is due to run, as `node_of` names it."""


def ask_members(group: str, members: Iterable[MemberId], timeout_s: float) -> list[MemberAnswers]:
    names = [name(group, member_id) for name in (peer_name, server_name) for member_id in members]
    statuses = answers_of({name: begin_named(name, "status") for name in names}, timeout_s)
    return [
        MemberAnswers(
            member_id=member_id,
            peer=statuses[peer_name(group, member_id)],
            server=statuses[server_name(group, member_id)],
            last_node=None if statuses[peer_name(group, member_id)] else _last_node(peer_name(group, member_id)),
        )
        for member_id in members
    ]


def ask_membership(peers: Mapping[MemberId, Any], timeout_s: float = MEMBERSHIP_TIMEOUT_S) -> Membership | None:
    """Returns the membership from the first leader that a majority confirms; None if there is no such leader."""
    refs = [ref for peer in peers.values() if (ref := begin(peer, "membership")) is not None]
    limit = TimeLimit(timeout_s)
    while refs and not limit.has_passed:
        ready, refs = ray.wait(refs, num_returns=1, timeout=limit.left_s)
        for ref in ready:
            answer = answer_of(ref, 0.1)
            if isinstance(answer, Membership):
                return answer
    return None


def node_of(actor: ActorState, addresses: Mapping[str, str]) -> str | None:
    """Returns the address of the node on which the actor last ran.

    `addresses` maps node ids to addresses, and includes dead nodes. If Ray does not know the actor's node, this returns
    the address or the labels that the actor is pinned to.
    """
    return addresses.get(actor.node_id or "") or pin_in_words(actor.pin).removeprefix("node:") or None


def _last_node(name: str) -> str | None:
    with contextlib.suppress(RayError):  # the rest of the status is useful without the node
        if (state := state_of(find_actor(name))) is not None:
            return node_of(state, {row["NodeID"]: row["NodeManagerAddress"] for row in ask_head(ray.nodes)})
    return None


@dataclass(slots=True, kw_only=True)
class _Pair:
    """A member's two actors; None for an actor that neither runs nor can still be started by Ray."""

    peer: Any
    server: Any
    misplaced: dict[Any, ActorState] = field(default_factory=dict)
    """Unusable actors that still hold the member's actor names. Either the actor waits for a node that is gone, or it
    is a server on a different machine from its peer, and so cannot reach the peer's socket."""


class Crashes:
    """Detects failures that an actor cannot report itself: its constructor raises, or its process keeps exiting."""

    def __init__(self) -> None:
        self._first_calls: dict[str, Any] = {}
        """By actor name: the first call to a new actor, until that call completes."""
        self._not_created: dict[str, str] = {}
        """By actor name: why the actor's constructor or runtime environment failed."""
        self._restarts: dict[str, dict[int, float]] = {}
        """By actor name: when each recent value of its restart count was last seen, in monotonic seconds."""

    def created(self, name: str, actor: Any) -> None:
        """Watches a new actor by calling it once. If a constructor raises, Ray frees the actor's name, and only a call
        to the actor reveals the error."""
        self._restarts.pop(name, None)
        if (call := begin(actor, "status")) is not None:
            self._first_calls[name] = call

    def poll(self) -> None:
        """Collects the results of the first calls that have completed. Does not block."""
        for name, call in list(self._first_calls.items()):
            if not ray.wait([call], timeout=0)[0]:
                continue
            del self._first_calls[name]
            self._not_created.pop(name, None)
            try:
                ray.get(call)
            except RayError as failure:
                has_raised = isinstance(failure, ActorDiedError) and failure.actor_init_failed
                if has_raised or isinstance(failure, RuntimeEnvSetupError):
                    self._not_created[name] = f"cannot be created: {last_line(failure)}"

    def count(self, name: str, restarts: int, now_s: float) -> None:
        """Notes how often Ray has restarted this actor so far."""
        seen = {**self._restarts.get(name, {}), restarts: now_s}
        self._restarts[name] = {count: at_s for count, at_s in seen.items() if now_s - at_s <= CRASHES_WITHIN_S}

    @property
    def names(self) -> list[str]:
        """The names of the actors that may have failed."""
        return sorted({*self._restarts, *self._not_created})

    def forget(self, name: str) -> None:
        """Forgets why a killed actor could not be created. The next actor of this name may be on another node."""
        self._first_calls.pop(name, None)
        self._not_created.pop(name, None)

    def of(self, name: str, *, since_creation: bool = False) -> str | None:
        """Returns the actor's failure as a phrase such as "keeps exiting: ...", or None if the actor has not failed.

        Only recent restarts count, unless `since_creation` is set.
        """
        counts = self._restarts.get(name, {0: 0.0})
        # For example, the restart counts 4, 5 and 7 within `CRASHES_WITHIN_S` mean three recent restarts.
        if max(counts) - (0 if since_creation else min(counts)) >= REPEATS_MIN:
            return f"keeps exiting: see the log of the actor {name} in Ray's logs on its node"
        return self._not_created.get(name)


class Actors:
    """The keeper's port (keeper/ports.py) to the members' actors of one group, as they were at the last `refresh`."""

    def __init__(self, options: GroupOptions) -> None:
        self._options = options
        self._pairs: dict[MemberId, _Pair] = {}
        self.nodes: list[RayNode] = []
        """Nodes that were alive at the last `refresh`."""
        self._node_ids: dict[MemberId, str] = {}
        """By member: the node on which its peer was last seen, or which its new peer prefers."""
        self.crashes = Crashes()
        self.archive: ArchiveOptions | None = None
        """The archive options that new peers are created with. Set by the keeper."""
        # Wrap once: Ray treats each wrapper as a new class and exports it to the cluster before its first actor starts.
        self._application: Any = ray.remote(from_fragments(options.application))

    def refresh(self) -> None:
        self.nodes = live_nodes()
        self.crashes.poll()
        self._pairs = {member_id: self._pair(member_id) for member_id in members_with_actors(self._options.group)}

    def _pair(self, member_id: MemberId) -> _Pair:
        misplaced: dict[Any, ActorState] = {}
        addresses = {node.node_id: node.address for node in self.nodes}

        def find(name: str, beside: str | None = None) -> tuple[Any, str | None]:
            """Returns the actor (None if unusable) and its address. `beside` is the address it must have, if any."""
            actor = find_actor(name)
            if (state := state_of(actor)) is None:
                return actor, None
            self.crashes.count(name, state.restarts, time.monotonic())
            machine = addresses.get(state.node_id or "") if state.state == ALIVE else None
            is_on_another_machine = beside is not None and machine is not None and machine != beside
            if is_unschedulable(state, self.nodes) or is_on_another_machine:
                misplaced[actor] = state
                return None, None
            if machine is not None and beside is None:
                self._node_ids[member_id] = state.node_id or ""
            return actor, machine

        group = self._options.group
        peer, machine = find(peer_name(group, member_id))
        server, _ = find(server_name(group, member_id), machine)
        return _Pair(peer=peer, server=server, misplaced=misplaced)

    @property
    def members(self) -> list[MemberId]:
        """Members that have at least one actor."""
        return sorted(self._pairs)

    @property
    def peers(self) -> dict[MemberId, Any]:
        return {member_id: pair.peer for member_id, pair in self._pairs.items() if pair.peer is not None}

    @property
    def misplaced(self) -> dict[MemberId, list[ActorState]]:
        """By member: the states of its unusable actors."""
        return {member_id: list(pair.misplaced.values()) for member_id, pair in self._pairs.items() if pair.misplaced}

    def crashed(self, part: str) -> dict[MemberId, str]:
        """By member: the failure of its `part` ("peer" or "server"), as `Crashes.of` describes it. If Ray's memory
        monitor has killed the actor, the text says that instead."""
        members = {name: member_of(name, self._options.group, part) for name in self.crashes.names}
        return {
            each: memory_kill(name) or why
            for name, each in members.items()
            if each is not None and (why := self.crashes.of(name))
        }

    def server_failures(self, members: Collection[MemberId]) -> dict[MemberId, str | None]:
        """For new members: how each server keeps failing, or None if it does not. Omits a server that is silent.

        All restarts count, because a restore may run for a minute each time before it exhausts the memory.
        """
        names = {each: server_name(self._options.group, each) for each in members}
        rows = answers_of({each: begin_named(name, "status") for each, name in names.items()}, STATUS_TIMEOUT_S)
        failures: dict[MemberId, str | None] = {each: row["failure"] for each, row in rows.items() if row is not None}
        for each, name in names.items():
            if why := self.crashes.of(name, since_creation=True):
                failures[each] = f"its server {memory_kill(name) or why}"
        return failures

    def state(self, member_id: MemberId) -> ActorState | None:
        """Returns Ray's current state of the member's peer actor, or None if the member has no peer."""
        return state_of(self.peers.get(member_id))

    def are_complete(self, member_id: MemberId) -> bool:
        """Whether the member has both a peer and a server."""
        pair = self._pairs.get(member_id)
        return pair is not None and pair.peer is not None and pair.server is not None

    def any_exist(self) -> bool:
        """Whether any member has an actor now."""
        return bool(members_with_actors(self._options.group))

    def describe(self) -> Descriptions:
        """Asks all peers for their descriptions; None for one that does not answer in time."""
        refs = {member_id: begin(peer, "describe") for member_id, peer in self.peers.items()}
        return answers_of(refs, DESCRIBE_TIMEOUT_S)

    def statuses(self, members: Collection[MemberId]) -> dict[MemberId, ArchivingRow]:
        """Returns the status of each of these peers that answers in time."""
        answers = ask_members(self._options.group, members, STATUS_TIMEOUT_S)
        return {each.member_id: each.peer for each in answers if each.peer}

    def archive_of_peers(self) -> ArchiveOptions | None:
        """Returns the archive options that the running peers were created with; None if no peer answers."""
        made_with = peers_were_made_with(self._options.group, CHANGE_TIMEOUT_S)
        return None if made_with is None else made_with.archive

    def membership(self, members: Collection[MemberId]) -> Membership | None:
        """Returns the membership if one of these members leads, and a majority confirms that."""
        return ask_membership({member_id: peer for member_id, peer in self.peers.items() if member_id in members})

    def has_quorum(self) -> bool:
        """Whether any member leads, and a majority confirms that."""
        return self.membership(self.members) is not None

    def ask(self, member_id: MemberId, question: Callable[..., Question]) -> object:
        """Asks a leader for a change or a transfer. Returns None if the peer is missing or does not answer in time."""
        return answer_of(begin(self.peers.get(member_id), "ask", question, CHANGE_TIMEOUT_S), CHANGE_TIMEOUT_S)

    def renew_snapshot(self, member_id: MemberId, after: LogIndex) -> bool:
        """Returns whether the peer has taken a snapshot beyond this index, and read it back. If not, has it do so."""
        return answer_of(begin(self.peers.get(member_id), "renew_snapshot", after), CHANGE_TIMEOUT_S) is True

    def send_genesis(self, member_id: MemberId, record: bytes) -> str | None:
        """Returns why the peer rejects the genesis; None if the peer adopts it or does not answer."""
        answer = answer_of(begin(self.peers[member_id], "bootstrap", record), CHANGE_TIMEOUT_S)
        return answer if isinstance(answer, str) else None

    def create(self, member_id: MemberId, pin: Mapping[str, Any]) -> None:
        """Kills the member's unusable actors, and creates its missing actors on the node that `pin` selects.

        Does nothing if the new actors would wait for the same missing node as the unusable ones.
        """
        group, options = self._options.group, self._options
        pair = self._pairs.setdefault(member_id, _Pair(peer=None, server=None))
        is_same_pin = any(state.pin.items() <= pin.items() for state in pair.misplaced.values())
        if is_same_pin:
            return
        _end_all(pair.misplaced)
        pin = {**pin, **self._preference(member_id, pin)}
        peer, server = peer_name(group, member_id), server_name(group, member_id)
        if pair.peer is None:
            peer_options = PeerOptions(
                group=group,
                member_id=member_id,
                config=options.config,
                faults=options.faults,
                data_dir=options.data_dir,
                allow_unsafe_data_dir=options.allow_unsafe_data_dir,
                open_storage=options.open_storage,
                archive=self.archive,
                has_user_class=options.has_user_class,
            )
            actor_options = {**peer_actor_options(peer), **own_variables(), **pin}
            if options.placement is None:
                actor_options["resources"] = {**pin.get("resources", {}), **group_resource(group)}
            pair.peer = _created(RAFT_PEER, actor_options, options.release_key, peer_options)
            self.crashes.created(peer, pair.peer)
        if pair.server is None:
            actor_options = {**with_priority_if_needed(server_actor_options(server)), **pin}
            limits = HostLimits(proposal_bytes_max=options.config.proposal_bytes_max)
            arguments = group, member_id, options.machine, limits, options.start_id
            pair.server = _created(self._application, actor_options, options.release_key, *arguments)
            self.crashes.created(server, pair.server)

    def _preference(self, member_id: MemberId, pin: Mapping[str, Any]) -> dict[str, Any]:
        """Returns options that spread the members over the Ray nodes of one machine, each server beside its peer."""
        if self._pairs[member_id].peer is not None:
            return preferring(self._node_ids[member_id]) if member_id in self._node_ids else {}
        taken = [self._node_ids.get(each) for each in self._pairs if each != member_id]
        occupied = [node for node_id in taken for node in self.nodes if node.node_id == node_id]
        if (best := node_within(pin, self.nodes, occupied)) is None:
            return {}
        self._node_ids[member_id] = best.node_id
        return preferring(best.node_id)

    def evacuate(self, going: Collection[MemberId], successors: Sequence[DirectoryId]) -> None:
        """Makes these members' processes exit. Ray restarts the actors on a node that matches their pin.

        `successors` are the members to which a leaving leader may transfer its leadership.
        """
        answers_of({each: begin(self.peers[each], "leave", list(successors)) for each in going}, LEAVE_TIMEOUT_S)
        for member_id in going:
            if (server := self._pairs[member_id].server) is not None:
                ray.kill(server, no_restart=False)

    def end(self, member_id: MemberId, *, closes_log: bool = True) -> None:
        """Kills both actors permanently, which frees their names. With `closes_log`, the peer first shuts down cleanly
        if it answers, and the run's recorder fetches its last rows."""
        pair = self._pairs.pop(member_id, None)
        if pair is None:
            return
        if closes_log and self._options.record_dir is not None:
            ask(recorder_name(self._options.group), "collect_now", timeout_s=COLLECT_TIMEOUT_S)
        _end_all(pair.misplaced)
        self.crashes.forget(server_name(self._options.group, member_id))
        if pair.server is not None:
            ray.kill(pair.server, no_restart=True)
        if pair.peer is not None:
            if closes_log:
                with contextlib.suppress(RayError):  # its node may be gone, or the peer repeats an earlier failure
                    ray.get(pair.peer.kill.remote(), timeout=KILL_TIMEOUT_S)
            ray.kill(pair.peer, no_restart=True)

    def end_faults(self, member_id: MemberId) -> None:
        """Has the fault injector, if there is one, end the faults that have hit the last member with this number."""
        ask(faults_name(self._options.group), "retire", member_id, timeout_s=RETIRE_TIMEOUT_S)


def kill_if_node_is_gone(name: str) -> None:
    """Kills the actor with this name if it is waiting for a node that is gone."""
    actor = find_actor(name)
    state = state_of(actor)
    if state is not None and is_unschedulable(state, live_nodes()):  # nodes are listed last, to include a new node
        ray.kill(actor, no_restart=True)


def _end_all(actors: dict[Any, ActorState]) -> None:
    """Kills the actors permanently, which frees their names."""
    for actor in actors:
        ray.kill(actor, no_restart=True)
    actors.clear()


def _created(actor_class: Any, options: dict[str, Any], release_key: str, *arguments: Any) -> Any:
    """Creates the actor, or finds it if a previous keeper has just created it."""
    made = actor_class.options(**options)
    actor, _ = create_or_find(options["name"], lambda: launch(made, release_key, packed(*arguments)))
    return actor
