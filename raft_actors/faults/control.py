"""The public API of fault injection: `raft_actors.faults.connect(name)` returns a `Faults` handle, in any driver.

For example, `faults.isolate(0)` cuts member 0 off, and `faults.heal()` ends that. The handle forwards each call to the
store's *injector*: an actor (injector.py), or an object in a simulation (simulation/injector.py). A member has two
processes: its *peer* runs Raft, its *server* the state machine.

Network faults and slow disks are *rules* (model/rules.py), which last until they are removed. A *node* is here a
member, a server or a labelled client, not a Ray node.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Literal, Protocol, TypeAlias, Unpack

import ray
from ray.exceptions import RayError

from raft_actors.backends import backend_of
from raft_actors.client.discovery import group_options
from raft_actors.client.timeouts import limit_s
from raft_actors.cluster.caller.lifecycle import member_rows
from raft_actors.cluster.members.actors import packed
from raft_actors.cluster.nodes import pin_here, state_of, supply_nodes
from raft_actors.cluster.shipping.job_environment import environment_advice
from raft_actors.cluster.shipping.packages import with_packages
from raft_actors.common.checks import DURATION, MILLISECONDS, TIME_LIMIT, checked, typed
from raft_actors.common.clock import REAL, ClientRuntime, TimeLimit
from raft_actors.common.closing import Closing
from raft_actors.errors import ConfigError, FaultFailed, RaftActorsError, UnsupportedEnvironment
from raft_actors.faults.fault_lists import read_list
from raft_actors.faults.injector import RayFaultInjector, injector_actor_options
from raft_actors.faults.model.plan import RuleBuilder
from raft_actors.faults.model.rules import ROLES, Node, Rule, Where, check_node, nodes_of, plain, with_members
from raft_actors.faults.model.transit import HeldCall
from raft_actors.faults.model.wire import INJECTOR_POLL_S
from raft_actors.faults.process_faults import AGENT_S, ASK_S
from raft_actors.faults.validation import CLOCK_JUMP, CLOCK_RATE, REAL_CLOCK
from raft_actors.network.actors import create_or_find, find_actor, get, head_timeout, reject_dead_connection
from raft_actors.network.head import note_change
from raft_actors.network.names import check_group, faults_name, shell_command
from raft_actors.network.priority import with_priority_if_needed
from raft_actors.peer.status import PeerState
from raft_actors.recording.schema import SKEW_CLOCK
from raft_actors.storage.wal import FileStorage

Only: TypeAlias = Literal["peer", "server"]
"""One of a member's two processes."""

DISTRIBUTION_S: Final = 15.0
"""Seconds that the injector may take to distribute a rule change to all processes."""
FOR_S: Final = 60.0
"""Default duration of a process fault, in seconds."""
POLL_S: Final = 0.02


class InjectorLink(Protocol):
    """How a `Faults` reaches its injector."""

    def begin(self, method: str, *arguments: Any) -> Callable[[], Any]:
        """Calls a method of `FaultInjector`. Returns a function that waits for the result, or raises the failure."""


class ActorLink:
    """The link to a store's injector actor."""

    def __init__(self, group: str, actor: Any) -> None:
        self._group = group
        self._actor = actor

    def begin(self, method: str, *arguments: Any) -> Callable[[], Any]:
        reject_dead_connection()
        return partial(self._answer, getattr(self._actor, method).remote(*arguments))

    @head_timeout()
    def _answer(self, ref: Any) -> Any:
        note_change()  # the injector has the request
        try:
            return get(ref, DISTRIBUTION_S + AGENT_S)
        except ray.exceptions.RayTaskError as failure:
            if isinstance(failure.cause, RaftActorsError | ValueError):
                raise failure.cause from None
            raise
        except RayError as failure:
            raise FaultFailed(
                f"the fault injector of store {self._group!r} does not answer ({type(failure).__name__}): connect again"
            ) from failure


@typed
class Faults(RuleBuilder[str | None], Closing):
    """A handle to a store's fault injector. A rule change returns once all responsive processes have applied it.

    Name a member by its number, its server as `"s0"`, a client by its label (`kv.connect(..., label="c1")`). These
    faults are inherited from `RuleBuilder`: partition, isolate, cut, drop, delay, reorder, duplicate, network,
    slow_disk, unreliable, long_reordering, long_delays. They return the fault's id, for `remove`. They combine: only a
    fault of the same kind and scope replaces another. A member's faults end when it is removed or replaced.

    A call that begins a fault also takes "leader" and "follower". Each means the one member that `pick` finds at that
    moment. If there is none, the call raises `FaultFailed`. The fault's row has that member's number and its role, and
    the analysis names the fault by the role, as in "kill leader".

    `Simulation.faults` is such a handle too. There, a fault takes effect at once and all times are virtual. The faults
    that need files, actors or machines raise an error: remove_actor, fail_disk, fill_object_store, wipe, damage and
    kill_node. But only there do kill, pause and slow also take the label of a task (`Simulation.task`).

    Each label has its own connections and batches, so give all threads one label to measure throughput. Calls about an
    earlier fault, such as `resume`, `restart` and `held`, raise `FaultFailed` for a role, so get the member's number
    first with `pick`. Leaving the handle's `with` block ends all of the store's faults.

    A fault's *scope* is its `src`, `dst`, `method` and direction, or for a partition its nodes, however they are split.
    "leader" may mean another member next time, so `remove` such a fault before you repeat it, or two may be in force.
    For example:

    - `delay((5, 5))`, and then `delay((9, 9))`: 9 ms.
    - `delay((5, 5))`, and then `delay((9, 9), dst=1)`: 14 ms to member 1, and 5 ms elsewhere.
    - `drop(request=0.3, reply=0.01)`, and then `drop(request=0.6)`: 60 % of requests, 1 % of replies.
    - `drop(request=0.1)`, and then `drop(request=0, dst=1)`: `ConfigError`: 0 cannot exempt a link from another drop.
    - `pause(0, for_s=60)`, and then `pause(0, for_s=1)`: a pause of 1 s.
    - `slow(0)`, and then `pause(0)`: `FaultFailed`, in either order.
    - `slow(0)` or `pause(0)`, and then `kill(0)`: no fault once the member has restarted.

    A slow disk delays writes, but not reads. Syncs well over 0.5 s can depose the leader, and one over 5 s counts as
    stuck. If more than twelve clients make blocking calls, a drop can delay a call by 400 ms, because each client then
    waits that long to retry, unless it has recently lost another call.

    Example:
        store = kv.start("jobs", faults=True)
        injector = faults.connect("jobs")
        injector.isolate("leader")
        store.put("a", 1, timeout_s=30)  # the others elect a new leader
        injector.heal()
    """

    def __init__(self, group: str, injector: InjectorLink, runtime: ClientRuntime = REAL) -> None:
        self.group = group
        self._injector = injector
        self._runtime = runtime

    def __repr__(self) -> str:
        return f"Faults({self.group!r})"

    @checked(timeout_s=TIME_LIMIT)
    def pick(self, role: Literal["leader", "follower"], *, timeout_s: float | None = 10.0) -> int:
        """Waits until a member has this role, and returns the member's number.

        The leader is the member that a majority of the voters follows, over links that are not cut. The follower is
        the next of those voters by number, and 0 comes after the highest. So it is never a learner, nor paused, down
        or isolated. If all members are equally fast, it is a follower whose answer a write waits for.

        Args:
            role: "leader" or "follower".
            timeout_s: Seconds to wait, as during an election; None: no limit.

        Raises:
            FaultFailed: No member has the role after `timeout_s`, or a client has the role as its label.
            ConfigError: The role is unknown.
        """
        if role not in ROLES:
            raise ConfigError(f"{role!r} is not a role: pass 'leader' or 'follower'")
        limit = TimeLimit(limit_s(timeout_s), self._runtime.now_s)
        while role not in (members := self._ask("pick", [role], min(ASK_S, max(POLL_S, limit.left_s)))):
            if limit.has_passed:
                raise FaultFailed(
                    f"store {self.group!r} had no {role} within {timeout_s:g} s: end the faults that separate its "
                    f"members or keep them down; on Ray, {shell_command(self.group, 'status')} shows which members run"
                )
            self._runtime.sleep(min(POLL_S, limit.left_s))
        return int(members[role])

    # -- the network --------------------------------------------------------------------------------------------------

    def add(self, word: str, *rules: Rule) -> str | None:
        """Adds rules as `RuleBuilder.add` does. Returns the fault's id, None for a profile that was switched off.

        Args:
            word: The fault's name, such as "cut".
            *rules: The rules.

        Raises:
            FaultFailed: A "drop" has no rules, or no member has a named number or role.
            ConfigError: A rule has an invalid node, probability or range, or is a zero inside a wider fault. Or there
                are too many rules or faults.
        """
        if not rules and word == "drop":
            raise FaultFailed("drop adds no rule with these arguments: pass the fraction to drop as request= or reply=")
        fault: str | None = self._ask("add", word, self._without_roles(rules))
        return fault

    def set_rules(self, *rules: Rule) -> str | None:
        """Replaces all rules with these (raft_actors.faults.model.rules). The new rules are recorded as one fault,
        whose id is returned.

        Args:
            *rules: The rules.
        """
        fault: str | None = self._ask("set_rules", self._without_roles(rules))
        return fault

    def remove(self, fault: str | None) -> None:
        """Removes this fault's rules, except those that a later fault has replaced.

        Args:
            fault: The id that adding the fault returned. None does nothing.

        Raises:
            FaultFailed: There was no such fault.
        """
        if fault is not None:  # switching a profile off returns None
            self._ask("remove", fault)

    def heal(self) -> None:
        """Removes all network faults, slow disks and skews of clocks, and releases the held messages. Also stops the
        lists of `play`, and ends every fault that they began. Any other pause, or kill with `stay_down`, remains."""
        self._ask("heal")

    def counts(self) -> list[dict[str, Any]]:
        """Returns a row per link, method and direction (request or reply), with the number of messages, their bytes and
        their outcomes."""
        return list(self._ask("counts"))

    # -- single messages ----------------------------------------------------------------------------------------------

    def held(self, *, src: Node | None = None, dst: Node | None = None, method: str | None = None) -> list[HeldCall]:
        """Returns the messages that are waiting at links cut with `held=True`, oldest first.

        Args:
            src: Only messages from this node.
            dst: Only messages to this node.
            method: Only calls of this method.
        """
        _check_existing_targets(*(node for node in (src, dst) if node is not None))
        return [
            each
            for each in self._ask("held")
            if src in (None, each.message.src)
            and dst in (None, each.message.dst)
            and method in (None, each.message.method)
        ]

    @checked(timeout_s=TIME_LIMIT)
    def wait_for_held(
        self, count: int = 1, *, timeout_s: float | None = 10.0, **where: Unpack[Where]
    ) -> list[HeldCall]:
        """Waits until `held` finds at least `count` messages and returns them.

        Args:
            count: The number of messages to wait for.
            timeout_s: Seconds to wait.
            **where: `src`, `dst` and `method` select the messages; by default all.

        Raises:
            FaultFailed: Fewer are held after `timeout_s`.
        """
        limit = TimeLimit(limit_s(timeout_s), self._runtime.now_s)
        while len(found := self.held(**where)) < count:
            if limit.has_passed:
                raise FaultFailed(
                    f"only {len(found)} of the {count} expected messages were held back within {timeout_s:g} s: first "
                    "block the connection with faults.cut(src, dst, held=True), then make src send to dst"
                )
            self._runtime.sleep(min(POLL_S, limit.left_s))
        return found

    def deliver(self, *calls: HeldCall) -> None:
        """Delivers these held messages, though the link stays cut.

        Args:
            *calls: Messages that `held` returned.
        """
        self._ask("end_held", calls, True)

    def lose(self, *calls: HeldCall) -> None:
        """Drops these held messages.

        Args:
            *calls: Messages that `held` returned.
        """
        self._ask("end_held", calls, False)

    # -- processes, disks, nodes --------------------------------------------------------------------------------------

    @checked()
    def kill(self, *nodes: Node, only: Only | None = None, stay_down: bool = False) -> None:
        """Sends SIGKILL to processes, all at once. Ray restarts them.

        Args:
            *nodes: Members (both processes) by number or as "leader" or "follower", or servers as in "s0".
            only: "peer" or "server", to affect only that process of a member.
            stay_down: Keeps the members down until `restart`. Their data directories are locked, so the restarted
                processes wait.
        """
        members = self._pick_now(nodes)
        targets = [members.get(node, node) for node in nodes]
        if members and len(set(targets)) < len(targets):
            raise FaultFailed(
                f"{nodes} names one member twice, as {targets}, so nothing was killed: pass the members' numbers"
            )
        self._do_all("kill", targets, only, stay_down)

    def remove_actor(self, node: Node, *, only: Only | None = None) -> None:
        """Kills a member's actors without a restart, as when Ray gives up on them. The keeper recreates them.

        Args:
            node: A member's number, "leader", "follower", or a server as in "s0".
            only: "peer" or "server", to affect only that process of a member.
        """
        self._do("remove_actor", node, only)

    def restart(self, *nodes: Node) -> None:
        """Lets members that were killed with `stay_down=True` run again.

        Args:
            *nodes: The members' numbers.
        """
        _check_existing_targets(*nodes)
        self._do_all("restart", nodes)

    @checked(for_s=DURATION)
    def pause(self, node: Node, *, only: Only | None = None, for_s: float = FOR_S) -> None:
        """Stops the node's processes with SIGSTOP, until `resume` or for `for_s` seconds.

        Args:
            node: A member's number, "leader", "follower", or a server as in "s0".
            only: "peer" or "server", to affect only that process of a member.
            for_s: Seconds after which the fault ends by itself.

        Raises:
            FaultFailed: One of the processes is slowed. Call `end_slow` first.
        """
        self._do("last", node, "pause", for_s, only)

    def resume(self, node: Node) -> bool:
        """Ends `pause` with SIGCONT. Returns whether the node was still paused.

        Args:
            node: A member's number, or its server as in "s0".
        """
        return self._end(node, "pause")

    @checked(stop_ms=MILLISECONDS, run_ms=MILLISECONDS, for_s=DURATION)
    def slow(
        self, node: Node, *, stop_ms: float = 50, run_ms: float = 50, only: Only | None = None, for_s: float = FOR_S
    ) -> None:
        """Imitates a busy machine: keeps stopping and resuming the processes, until `end_slow` or for `for_s` seconds.

        Args:
            node: A member's number, "leader", "follower", or a server as in "s0".
            stop_ms: Milliseconds of each stop.
            run_ms: Milliseconds between two stops.
            only: "peer" or "server", to affect only that process of a member.
            for_s: Seconds after which the fault ends by itself.

        Raises:
            FaultFailed: One of the processes is paused. Call `resume` first.
        """
        self._do("last", node, "slow", for_s, only, stop_ms, run_ms)

    def end_slow(self, node: Node) -> bool:
        """Ends `slow`. Returns whether the fault was still active.

        Args:
            node: A member's number, or its server as in "s0".
        """
        return self._end(node, "slow")

    @checked(rate=CLOCK_RATE, jump_s=CLOCK_JUMP, for_s=DURATION)
    def skew_clock(self, node: Node, rate: float, jump_s: float = 0, *, for_s: float | None = None) -> None:
        """Lets a simulated machine's clock run fast or slow, until `heal`, its next skew, or for `for_s` seconds.

        The skew outlasts a kill. When it ends, the clock has the true rate again, and stays ahead or behind.

        A member's clock decides its timeouts, its read lease and, while it leads, when TTLs expire. A client judges and
        renews its leases and locks by its clock. A task's also drives the clocks of `time`, `time.sleep` and
        asyncio. A blocking call's `timeout_s`, `sim.now_s` and all times in the run stay true.

        Args:
            node: A member's number, "leader", "follower", or the label of a client or a task.
            rate: The clock's seconds for each true second, from 0.001 to 1000. With 1, an earlier skew ends.
            jump_s: Seconds by which the clock jumps forward now.
            for_s: True seconds after which the fault ends by itself.

        Raises:
            UnsupportedEnvironment: The store runs on Ray.
            FaultFailed: There is no such node.
        """
        if not self._runtime.is_simulated:
            raise UnsupportedEnvironment(REAL_CLOCK)
        self._do(SKEW_CLOCK, node, rate, jump_s, for_s)

    @checked(for_s=DURATION)
    def fail_disk(self, node: Node, *, for_s: float = FOR_S) -> None:
        """Makes the peer's file writes fail, until `repair_disk`, for `for_s` seconds, or until its process ends.

        Args:
            node: A member's number, "leader", "follower", or a server as in "s0".
            for_s: Seconds after which the fault ends by itself.
        """
        self._do("last", node, "fail_disk", for_s, None)

    def repair_disk(self, node: Node) -> bool:
        """Ends `fail_disk`. Returns whether the fault was still active.

        Args:
            node: A member's number, or its server as in "s0".
        """
        return self._end(node, "fail_disk")

    @checked(for_s=DURATION)
    def fill_object_store(self, node: Node, *, for_s: float = FOR_S) -> None:
        """Keeps the object store of the member's node full, until `free_object_store` or for `for_s` seconds.

        Puts by other processes wait and then spill to the file system: Ray rejects none.

        Args:
            node: A member's number, "leader", "follower", or a server as in "s0".
            for_s: Seconds after which the fault ends by itself.
        """
        self._do("last", node, "fill_object_store", for_s, None)

    def free_object_store(self, node: Node) -> bool:
        """Ends `fill_object_store`. Returns whether the fault was still active.

        Args:
            node: A member's number, or its server as in "s0".
        """
        return self._end(node, "fill_object_store")

    def wipe(self, node: Node) -> None:
        """Kills a member and empties its directory. The restarted member is not part of any quorum until it is
        replaced. Of a persister's data, only the files in its `path` are deleted. Without any, the call raises
        `FaultFailed`.

        Args:
            node: A member's number, "leader", "follower", or a server as in "s0".
        """
        self._do("wipe", node)

    def damage(self, node: Node, what: Literal["log", "snapshot"] = "log") -> str:
        """Kills a member and flips a bit in the first half of one of its files. Returns the file's name and offset.

        Args:
            node: A member's number, "leader", "follower", or a server as in "s0".
            what: The kind of file: "log" or "snapshot".
        """
        return str(self._do("damage", node, what))

    def kill_node(self, node: Node) -> None:
        """Sends SIGKILL to the raylet on the member's node. The node's other Ray processes die a little later.

        Args:
            node: A member's number, "leader", "follower", or a server as in "s0".
        """
        self._do("kill_node", node)

    # -- lists of faults ----------------------------------------------------------------------------------------------

    def play(self, faults: Sequence[Sequence[Any]]) -> None:
        """Starts a list of faults, and returns at once. `heal` stops the list.

        The injector plays the list, so the faults begin and end even if this process dies. A role is resolved when its
        fault begins. An entry is skipped, with a warning in the log, if its role is vacant then or the injector rejects
        it. `faults` lists those that began, and `check` raises if none did.

        Each entry lasts for its length. Of the running entries with one scope, the newest is in force, and the one
        before it returns when it ends. Of two with the same start, the shorter is in force. For "pause" and "slow", the
        scope is the process. Nothing returns after `heal`, `remove`, `resume`, `end_slow` or a kill of the process, or
        once your own fault has taken the scope.

        A list means the same faults in a simulation and on Ray. But real timing differs, so it need not cause the same
        failure.

        Example:
            injector.play([(0.5, 7, "isolate", "ann", {"held": True}), (2, 0, "kill", "leader")])

        Args:
            faults: For each fault: its start in seconds from now, its length in seconds, the name of a method of this
                class, and that method's arguments. A dict at the end holds the keyword arguments. The methods are the
                network faults, "slow_disk", "kill", "pause", "slow" and, in a simulation, "skew_clock". The length
                replaces `for_s`, and matters to a kill only with `stay_down`.

        Raises:
            ConfigError: An entry is invalid, or more than 10,000 faults would wait. Nothing is played.
        """
        self._ask("play", read_list(faults, has_tasks=self._runtime.is_simulated))

    def _play_random(self, faults: Sequence[Sequence[Any]]) -> None:
        """Plays a list of random_lists.py. Its entries may miss, so it causes no warning, and `check` ignores it."""
        self._ask("play", read_list(faults, has_tasks=self._runtime.is_simulated), True)

    # -- the run ------------------------------------------------------------------------------------------------------

    def faults(self) -> list[dict[str, Any]]:
        """Returns all faults so far as rows of a run's `faults` frame, each with `params["took_effect"]`."""
        return list(self._ask("faults"))

    def check(self) -> None:
        """Raises `FaultFailed` if a fault definitely had no effect, in which case the run proves nothing.

        A list of `play` is judged as a whole. It fails if it names a member or a label that never existed, if none of
        its faults has begun, or if different entries hide one for its whole length. Otherwise a vacant role, an idle
        client or a drop that hit nothing is no error.

        A `network` fails if a member had no row in its matrix, or if a pair names a member that never existed.

        A drop of 0, a rare drop that hit nothing by chance, and a delay on a cut link all pass.
        """
        ineffective, flaws = self._ask("ineffective"), self._ask("flaws")
        if ineffective:
            listed = "; ".join(f"{row['fault_id']} {row['kind']} {row['target']}" for row in ineffective)
            flaws.append(
                f"{listed}: these faults had no effect, so the run proves nothing: check their targets, and that "
                "messages or writes reach them while they are active"
            )
        if flaws:
            raise FaultFailed("\n".join(flaws), faults=ineffective)

    def subscribers(self) -> list[Node]:
        """Returns the nodes that currently receive the injector's rules: members, whatever their role, and connected
        clients. A paused or dead process is not among them."""
        return list(self._ask("subscribers"))

    def close(self) -> None:
        """Ends every fault. If the store records a run, writes all faults to that run."""
        self._ask("close")

    # -- inside -------------------------------------------------------------------------------------------------------

    def _pick_now(self, nodes: Sequence[Node]) -> dict[Node, int]:
        """Returns the members for the roles among one call's nodes. Awaits no election, as the fault would be late."""
        roles = [role for role in ROLES if role in nodes]
        members: dict[Node, int] = self._ask("pick", nodes, ASK_S) if roles else {}
        for role in roles:
            if role not in members:
                raise FaultFailed(
                    f"store {self.group!r} has no {role} for this fault now, so nothing was injected: wait for one "
                    f"with pick({role!r}), or pass a member's number"
                )
        return members

    def _without_roles(self, rules: Sequence[Rule]) -> tuple[Rule, ...]:
        members = self._pick_now([node for rule in rules for node in nodes_of(rule)])
        return tuple(with_members(rule, members) if members else rule for rule in rules)

    def _end(self, node: Node, kind: str) -> bool:
        _check_existing_targets(node)
        return bool(self._do("end_fault", node, kind))

    def _do_all(self, action: str, nodes: Sequence[Node], *arguments: Any) -> None:
        """Runs the action on all nodes at once. Raises the first failure after all have finished."""
        answers = [self._injector.begin("do", action, plain(node), *map(plain, arguments)) for node in nodes]
        failures = []
        for answer in answers:
            try:
                answer()
            except (RaftActorsError, ValueError) as failure:
                failures.append(failure)
        if failures:
            raise failures[0]

    def _do(self, action: str, node: Node, *arguments: Any) -> Any:
        """Runs the method `action` of `ProcessFaults` in the injector. "last" begins a fault that has a duration."""
        target = self._pick_now([node])[node] if node in ROLES else node
        return self._ask("do", action, plain(target), *map(plain, arguments))

    def _ask(self, method: str, *arguments: Any) -> Any:
        return self._injector.begin(method, *arguments)()


def _check_existing_targets(*nodes: Node) -> None:
    """Checks the nodes of a call that refers to an earlier fault. After `pause("leader")`, another member leads."""
    for node in nodes:
        if node in ROLES:
            raise FaultFailed(
                f"{node!r} may be another member now than when the fault began: get the number with pick({node!r}) "
                "before the fault, and pass that number to both calls"
            )
        try:
            check_node(plain(node))
        except ValueError as invalid:
            raise ConfigError(str(invalid)) from None


@checked(timeout_s=TIME_LIMIT)
def connect(name: str = "default", *, seed: int = 0, timeout_s: float | None = 10.0) -> Faults:
    """Returns the fault injector of a store that was started with `faults=True`. The first call creates it.

    Waits until every running member receives the injector's rules, and its node has an *agent*: the process that kills
    and pauses. If a member has moved to a new node, connect again, or the first such fault there waits for its agent.

    Args:
        name: The store's name.
        seed: Seeds the injector's random generators, if this call creates it.
        timeout_s: Seconds to wait for the members, after the injector's process has started. Ray may need several more
            seconds to start that process and the agents.

    Raises:
        FaultFailed: The store was started without `faults=True`. Or the injector could not be created, or the keeper,
            a member or an agent did not respond in time.
        UnknownStore: Nothing of this name runs on the Ray cluster.
        UnsupportedEnvironment: `ray.init` has not been called.
        HeadUnreachable: Ray's head does not answer in time.
    """
    name = backend_of("faults.connect", name).name_of(name)
    timeout_s = limit_s(timeout_s)
    with head_timeout(timeout_s):
        return _connect(check_group(name), seed, timeout_s)


def _connect(name: str, seed: int, timeout_s: float) -> Faults:
    options = group_options(name, timeout_s)
    if not options:
        raise FaultFailed(f"the supervising actor of store {name!r} did not answer in {timeout_s:g} s: try again")
    if not options["faults"]:
        raise FaultFailed(
            f"store {name!r} was started without faults=True, so faults cannot be injected: shut it down, and "
            "start it again with faults=True"
        )
    here = ray.get_runtime_context().get_node_id()
    if find_actor(faults_name(name)) is None:
        supply_nodes()  # the injector's agents on all nodes inherit its packages
    has_persister = options["storage"] != FileStorage.open.__qualname__
    actor_options = with_packages(with_priority_if_needed(injector_actor_options(name)))
    actor_class = RayFaultInjector.options(**actor_options, **pin_here())
    try:
        injector, was_made = create_or_find(
            faults_name(name),
            lambda: actor_class.remote(packed(name, options.get("data_dir"), seed, here, has_persister)),
        )
    except ValueError as rejection:  # the previous injector has just ended, and Ray has not yet released its name
        raise FaultFailed(
            f"the fault injector of store {name!r} could not be created ({rejection}): connect again"
        ) from rejection
    if was_made:
        time.sleep(2 * INJECTOR_POLL_S)  # clients that are already connected poll for the injector
    faults = Faults(name, ActorLink(name, injector))
    try:
        faults.subscribers()  # waits until the injector's process has started
    except FaultFailed as failure:
        # An injector that never starts would keep its name from later jobs, even after its own job has ended.
        if (state := state_of(injector)) is not None and state.state == "PENDING_CREATION":
            ray.kill(injector, no_restart=True)
        raise FaultFailed(f"{failure}{environment_advice()}") from failure
    limit = TimeLimit(timeout_s)
    while missing := (running := _running(name)) - set(faults.subscribers()):
        if limit.has_passed:
            raise FaultFailed(
                f"members {sorted(missing)} of store {name!r} did not connect to the fault injector within "
                f"{timeout_s:g} s: check them with {shell_command(name, 'status')}, then connect again"
            )
        time.sleep(POLL_S)
    faults._ask("start_agents", running)
    return faults


def _running(group: str) -> set[Node]:
    """Returns the members that take part now. A member that is silent or waits for its directory subscribes later."""
    takes_part = {PeerState.RUNNING.value, PeerState.RECOVERING.value}
    return {int(row.member_id) for row in member_rows(group, 1.0) if row.peer and row.peer["state"] in takes_part}
