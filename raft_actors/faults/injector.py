"""The fault injector: an actor that has messages dropped or delayed, partitions the network, and kills members.

For example, a user calls `drop(request=0.05)` on a `Faults` handle (control.py):

1. `add` puts the rule into the injector's plan, and `_synchronize` raises the *version* of the plan from 7 to 8.
2. Every member and client process *subscribes* by long polling. Each waiting poll now returns the *orders* of version
   8, which hold the rules.
3. Each process applies the rules, and polls again with a *report* that says 8. When all awake processes have done so,
   the user's call returns. So later messages meet the new rule.
4. No message passes through this actor. The calling process draws for each request (`Plan.outcome` in model/plan.py),
   and does not send one in twenty (model/wire.py). To the caller, such a request looks like one that was lost.

Kills, pauses and disk faults go through `do` to process_faults.py. A fault belongs to the machine that it has hit, so
it ends when the keeper retires that member, and never reaches the next member with that number.

A process is *awake* while it keeps polling; otherwise it is dead or paused (subscribers.py). A restarted process gets
its orders before it sends its first message. A resumed process gets them late, so `resume` waits for that.

A *held* message waits in the caller's process at a cut link, until a test delivers or drops it (model/transit.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection, Sequence
from dataclasses import replace
from random import Random
from time import monotonic
from time import monotonic_ns as now_ns
from typing import Any, Final

import ray

from raft_actors.client.timeouts import finite_s, limit_s
from raft_actors.cluster.members.actors import from_fragments
from raft_actors.cluster.recorder import count_injector
from raft_actors.common.process import switch_threads_often
from raft_actors.core.types import MemberId
from raft_actors.errors import ConfigError, FaultFailed
from raft_actors.faults.fault_lists import ListedFault, PlayedList, PlayedLists, ordered_ties, require_capacity
from raft_actors.faults.fault_log import Fault, FaultLog, kept_rules, playing
from raft_actors.faults.fault_rows import FaultRows
from raft_actors.faults.model.plan import Plan
from raft_actors.faults.model.rules import Node, Rule, machines_of, member_of_node
from raft_actors.faults.model.transit import HeldCall, Orders, Report
from raft_actors.faults.process_faults import ASK_S, ProcessFaults
from raft_actors.faults.subscribers import TICK_S, Subscribers
from raft_actors.faults.targets import find_roles
from raft_actors.faults.validation import check_scope, is_known, member_number, roles_among, unknown_node
from raft_actors.network.actors import detached, find_actor
from raft_actors.network.keepalive import probe_idle_connections
from raft_actors.network.logs import set_up_logging
from raft_actors.network.names import faults_name, peer_name

LOG: Final = logging.getLogger("raft_actors.faults")
LONG_POLL_S: Final = 1.0
"""Maximum seconds that a poll for orders waits for a change."""
REPORTS_S: Final = 0.25
"""Seconds that a fault waits for fresh reports before it begins. A process that has just died would delay it by 3 s."""
SUBSCRIBE_S: Final = 1.0
"""Seconds that a client which has just connected may take to subscribe, before its label counts as unknown."""
WRITE_S: Final = 1.0
"""Seconds between two checks for faults that have expired or taken effect, whose rows are then written again."""


class FaultInjector:
    """Runs the fault plan of one store. All methods are coroutines on one loop."""

    def __init__(self, group: str, data_dir: str | None, seed: int, node_id: str, has_persister: bool = False) -> None:
        """`node_id` is the Ray node that the injector runs on; that node is never killed. `has_persister`: the members
        use a user's own storage."""
        switch_threads_often()
        probe_idle_connections()
        set_up_logging()
        self._group = group
        self._seed = seed
        self._plan = Plan()
        self._version = 1
        """The version of the orders. A report with this version shows that its process has applied them."""
        self._changed = asyncio.Condition()
        self._fault_log = FaultLog(count_injector(group), now_ns())
        self._process_faults = ProcessFaults(
            group,
            data_dir,
            self._fault_log,
            Random(seed),
            spared_node_id=node_id,
            gone=self._forget_killed,
            has_persister=has_persister,
        )
        self._subscribers = Subscribers(self._process_faults.is_paused)
        self._tasks: list[asyncio.Task[None]] = []
        """The two background loops, which the first poll starts."""
        self._rows = FaultRows(group, self._fault_log)
        self._distributed_ns = 0
        """When the latest distribution of the rules began."""
        self._listed: dict[asyncio.Task[None], asyncio.Event] = {}
        """A task for each listed fault that has not ended, with the event that stops its list."""
        self._beginning: set[asyncio.Task[None]] = set()
        """A task for each listed fault that is being injected."""
        self._lists = PlayedLists(group)

    # -- drops, delays and partitions ----------------------------------------------------------------------------------

    async def add(self, word: str, rules: tuple[Rule, ...]) -> str | None:
        """Adds rules as `Plan.add` does. Returns the fault's id, or None if the call only removed rules.

        Args:
            word: The fault's name, such as "cut".
            rules: The rules.
        """
        return await self._change(word, rules)

    async def set_rules(self, rules: tuple[Rule, ...]) -> str | None:
        """Replaces all rules with these. Returns the fault's id, or None if `rules` is empty.

        Args:
            rules: The rules.
        """
        return await self._change("rules", rules, instead=True)

    async def _change(self, word: str, rules: tuple[Rule, ...], *, instead: bool = False) -> str | None:
        """Adds the rules as one fault. With `instead` they replace all other rules, whose faults end."""
        kept_rules(self._plan, word, rules, instead=instead)  # rejects invalid rules before their nodes are looked up
        await self._check(rules)
        await self._collect_reports()  # earlier messages must not count for the rest of a fault that this one splits
        fault = self._fault_log.add(self._plan, word, rules, now_ns(), instead=instead)
        await self._distribute_rules()
        return None if fault is None else fault.fault_id

    async def _check(self, rules: Sequence[Rule]) -> None:
        """Raises `FaultFailed` for rules that no message can meet."""
        for rule in rules:
            check_scope(rule)
            await self._check_nodes(*machines_of(rule))
        self._fault_log.roster.require_rows(rules)

    async def _check_nodes(self, *nodes: Node) -> None:
        for node in dict.fromkeys(nodes):
            if not await self._may_exist(node):
                raise unknown_node(node, self._group, self._fault_log.roster.members)

    async def _may_exist(self, node: Node) -> bool:
        """Whether the node is known, or belongs to a member that has not subscribed yet."""
        if is_known(node, self._fault_log.roster.members):
            return True
        return await asyncio.to_thread(find_actor, peer_name(self._group, MemberId(member_number(node)))) is not None

    async def heal(self) -> None:
        """Stops the lists and ends their faults, removes all rules, and releases the held messages."""
        self._plan.heal()
        await asyncio.gather(self._stop_lists(), self._distribute_rules())

    async def remove(self, fault_id: str) -> None:
        """Removes this fault's rules, except those that a later fault has replaced.

        Args:
            fault_id: The id that adding the fault returned.

        Raises:
            FaultFailed: There was no such fault.
        """
        self._fault_log.remove(self._plan, fault_id)
        await self._distribute_rules()

    async def _distribute_rules(self) -> None:
        """Distributes the current rules, and then ends the faults whose rules are gone."""
        self._distributed_ns = now_ns()
        await self._synchronize()
        # The wait for a process that has just died is no part of a fault that was removed.
        ended_ns = min(now_ns(), self._distributed_ns + int(REPORTS_S * 1e9))
        self._fault_log.update(self._plan.rules, ended_ns)
        await self._rows.write_soon()

    # -- kills, pauses and bad disks -----------------------------------------------------------------------------------

    async def do(self, action: str, node: Node, *arguments: Any) -> Any:
        """Runs an action on this node's processes, disk or machine; see `ProcessFaults.do`.

        Args:
            action: The action's name, such as "wipe".
            node: A member's number, or its server as in "s0".
            *arguments: The action's own arguments.
        """
        result = await self._process_faults.do(action, node, *arguments)
        if action in ("end_fault", "end_played"):
            await self._synchronize()  # a resumed process applies the rule changes that it missed
        await self._rows.write_soon()
        return result

    async def start_agents(self, members: Collection[Node]) -> None:
        """Starts the agents that carry out process faults, so that no fault has to wait for a process to start.

        Args:
            members: The members whose Ray nodes get an agent.
        """
        reports = [subscriber.report for subscriber in self._subscribers.alive()]
        await self._process_faults.start_agents({report.node_id for report in reports if report.node in members})

    async def pick(self, nodes: Sequence[Node], timeout_s: float | None) -> dict[Node, int]:
        """Returns the members that "leader" and "follower" mean now. A role that no member has is left out.

        Args:
            nodes: The fault's targets, such as `[1, "follower"]`. Here "follower" never means member 1.
            timeout_s: Seconds to wait for the members' answers; None: as long as a member may take.

        Raises:
            FaultFailed: A client has one of the named roles as its label.
        """
        awake = set(await self.subscribers())
        roles = roles_among(nodes, awake)
        questions = {node: self._process_faults.status_of(node) for node in awake if isinstance(node, int)}
        return await find_roles(
            questions, self._plan.rules, roles, {*map(member_of_node, nodes)}, finite_s(limit_s(timeout_s))
        )

    async def retire(self, member: int) -> None:
        """Ends the faults of a member's machine. The keeper calls this once the member is removed and its actors have
        ended, and again before it creates the next member with that number.

        Args:
            member: The member's number.
        """
        self._subscribers.forget_member(member)
        self._fault_log.forget_member(self._plan, member, now_ns())
        await asyncio.gather(self._distribute_rules(), self.do("retire", member))

    # -- lists of faults -----------------------------------------------------------------------------------------------

    async def play(self, faults: Sequence[Any], is_random: bool = False) -> None:
        """Starts a list of faults.

        Args:
            faults: The list, as `read_list` returns it.
            is_random: Whether the list was drawn at random. Then it causes no warning, and `check` ignores it.
        """
        require_capacity(len(self._listed) + len(faults))
        played = self._lists.add(faults, is_random, now_ns())
        began_s, stopped = monotonic(), asyncio.Event()
        # Beginning a fault takes several steps, so a shorter entry would overtake a longer one if it did not wait.
        ordered, previous = ordered_ties(faults), dict[object, asyncio.Event]()
        for fault in faults:
            after = previous.get(fault.tie) if fault.tie in ordered else None
            is_begun = previous[fault.tie] = asyncio.Event()
            task = asyncio.create_task(self._play_fault(played, fault, began_s, stopped, after, is_begun))
            self._listed[task] = stopped
            task.add_done_callback(self._listed.pop)

    async def _play_fault(
        self,
        played: PlayedList,
        listed: ListedFault,
        began_s: float,
        stopped: asyncio.Event,
        after: asyncio.Event | None,
        is_begun: asyncio.Event,
    ) -> None:
        """Is never cancelled, because that could leave a fault half injected.

        The entry begins once `after` is set. It sets `is_begun` when it has begun, or was skipped.
        """
        await _wait(stopped, began_s + listed.start_s - monotonic())
        if after is not None:
            await after.wait()
        with playing(listed.length_s) as begun:
            beginning = asyncio.create_task(self._begin_listed(played, listed, stopped))
            self._beginning.add(beginning)
            try:
                await beginning
            except Exception:  # what has begun must still end
                LOG.exception("store=%s could not begin a listed %s", self._group, listed.method)
            self._beginning.remove(beginning)
            is_begun.set()
        for fault in begun:
            await _wait(stopped, listed.length_s - (now_ns() - fault.began_ns) / 1e9)
            await self._end_played(fault, stopped)

    async def _begin_listed(self, played: PlayedList, listed: ListedFault, stopped: asyncio.Event) -> None:
        async def hit(node: Node) -> None:
            with played.skipping(listed):  # the other nodes are still hit
                await self._check_nodes(node)
                await self.do(listed.action, node, *listed.arguments)
                self._lists.note_begun(played, fault)

        with played.skipping(listed):
            members = await self.pick(listed.targets, ASK_S) if listed.roles and not stopped.is_set() else {}
            if stopped.is_set():
                return
            fault = listed.resolved(members)
            if fault.rules:
                await self.add(fault.method, fault.rules)
                self._lists.note_begun(played, fault)
            for outcome in await asyncio.gather(*map(hit, fault.nodes), return_exceptions=True):
                if isinstance(outcome, BaseException):
                    raise outcome

    async def _end_played(self, fault: Fault, stopped: asyncio.Event) -> None:
        try:
            if not fault.rules:
                await self.do("end_played", fault.member, fault, stopped.is_set)
            elif stopped.is_set():
                await self.remove(fault.fault_id)
            else:
                self._fault_log.end_played(self._plan, fault, now_ns())
                await self._distribute_rules()
        except (FaultFailed, ConfigError) as failure:
            LOG.warning("store=%s failed at the end of the played fault %s: %s", self._group, fault.fault_id, failure)

    async def _stop_lists(self) -> None:
        """Returns when the faults of all lists have ended, including any that was just beginning."""
        for stopped in self._listed.values():
            stopped.set()
        if self._listed:
            await asyncio.wait(list(self._listed))

    # -- held messages, and counts -------------------------------------------------------------------------------------

    async def held(self) -> list[HeldCall]:
        await self._synchronize()
        found = [
            replace(each, process=subscriber.report.process)
            for subscriber in self._subscribers.alive()
            for each in subscriber.report.held
        ]
        return sorted(found, key=lambda each: (each.since_ms, each.number))

    async def end_held(self, calls: Sequence[HeldCall], arrive: bool) -> None:
        """Delivers these held messages if `arrive`, otherwise drops them.

        Args:
            calls: Messages that `held` returned.
            arrive: Whether the messages are delivered.

        Raises:
            FaultFailed: The process that held a message is gone.
        """
        for call in calls:
            subscriber = self._subscribers.of(call.process)
            if subscriber is None:
                raise FaultFailed(
                    f"{call.message} does not wait any more: the process that held it is gone. Call held() for the "
                    "messages that still wait"
                )
            subscriber.ended[call.number] = arrive
        await self._synchronize()

    async def counts(self) -> list[dict[str, int | str]]:
        """Returns the outcomes of all messages so far, per link, method and part, like `Plan.counts`."""
        await self._synchronize()
        return self._fault_log.totals.rows()

    # -- subscribers --------------------------------------------------------------------------------------------------

    async def subscribe(self, report: Report) -> Orders:
        """Records the report of a process and returns its orders, as soon as they change or at the latest after
        `LONG_POLL_S`.

        Args:
            report: The process's identity, counts and held messages.
        """
        if not self._tasks:
            self._tasks = [asyncio.create_task(each) for each in (self._tick_for_ever(), self._write_for_ever())]
        self._fault_log.take(report)
        if isinstance(report.node, int) and not report.version:  # any later poll may come from a retired member
            self._fault_log.roster.add(report.node, self._plan.rules)
        subscriber = self._subscribers.record(report)
        if report.version == self._version:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LONG_POLL_S), self._changed:
                    await self._changed.wait_for(
                        lambda: self._version != report.version or self._subscribers.of(report.process) is None
                    )
            self._subscribers.answered(subscriber)
        return Orders(
            version=self._version,
            seed=f"{self._seed}/{report.node}/{subscriber.stream}",
            rules=self._plan.rules,
            ended=dict(subscriber.ended),
        )

    async def _tick_for_ever(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            self._subscribers.tick()

    async def leave(self, report: Report) -> None:
        """Unsubscribes a process and keeps its counts.

        Args:
            report: The process's identity and last counts.
        """
        self._fault_log.take(report)
        self._subscribers.forget(report.process)
        async with self._changed:
            self._changed.notify_all()  # the process waits for the end of its poll before it disconnects from Ray

    def _forget_killed(self, node_id: str, pid: int) -> None:
        self._subscribers.forget_pid(node_id, pid)

    async def subscribers(self) -> tuple[Node, ...]:
        """Returns the nodes whose processes are awake, and so receive the rules."""
        return tuple(subscriber.report.node for subscriber in self._subscribers.awake())

    async def _synchronize(self) -> None:
        """Waits until every awake process has applied the current rules and sent a fresh report."""
        async with self._changed:
            self._version += 1
            version = self._version
            self._changed.notify_all()
        while any(subscriber.report.version < version for subscriber in self._subscribers.awake()):
            await asyncio.sleep(0.002)

    async def _collect_reports(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REPORTS_S):
                await self._synchronize()

    # -- the run ------------------------------------------------------------------------------------------------------

    async def faults(self) -> list[dict[str, object]]:
        await self._process_faults.expire()
        await self._distribute_rules()
        return self._fault_log.rows()

    async def ineffective(self) -> list[dict[str, object]]:
        await self._distribute_rules()
        return [fault.row() for fault in self._fault_log.ineffective()]

    async def flaws(self) -> list[str]:
        """Returns the reasons why played lists or networks prove nothing, one sentence each."""
        if self._beginning:
            await asyncio.wait(self._beginning)
        deadline_s = monotonic() + SUBSCRIBE_S
        while (unknown := await self._never_seen(self._lists.nodes())) and monotonic() < deadline_s:
            await asyncio.sleep(TICK_S)
        return self._lists.flaws(unknown) + self._fault_log.roster.flaws()

    async def _never_seen(self, nodes: set[Node]) -> list[Node]:
        unseen = nodes - self._fault_log.totals.nodes()
        return [node for node in unseen if isinstance(member_of_node(node), str) or not await self._may_exist(node)]

    async def close(self) -> list[dict[str, object]]:
        """Ends every fault, writes all faults to the store's run if there is one, and returns their rows."""
        await self._stop_lists()
        self._plan.heal()
        await self._process_faults.expire()
        await asyncio.gather(self._process_faults.end_all(), self._distribute_rules())
        await self._rows.write()
        return self._fault_log.rows()

    async def _write_for_ever(self) -> None:
        while True:
            await asyncio.sleep(WRITE_S)
            await self._process_faults.expire()
            await self._rows.write()


async def _wait(stopped: asyncio.Event, seconds: float) -> None:
    if seconds <= 0:  # without yielding, so that a `check` just after `play` finds the first faults beginning
        return
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await stopped.wait()


RayFaultInjector: Any = ray.remote(from_fragments(FaultInjector))
"""A proxy class, because every peer loads it. Importing this module there would stall the peer's heartbeats."""


def injector_actor_options(group: str) -> dict[str, Any]:
    return {
        **detached(faults_name(group), max_restarts=0),  # a restarted injector would have lost its faults
        "max_concurrency": 1000,  # all processes wait for news here
        "enable_task_events": False,
    }
