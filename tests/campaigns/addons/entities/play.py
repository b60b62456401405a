"""The course of the campaign: a third of the kills, a lost cluster, another third, a deployment, and the last third.

The store's three members and the hosts run on two nodes. Calls are open during every fault.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final
from unittest import mock

import ray

from raft_actors import kv
from raft_actors.addons.durable_actors.collection_keys import PLANS, CollectionPlan
from raft_actors.addons.durable_actors.layout import MESSAGES
from tests.campaigns.addons.entities.accounts import BANK, Account, AsyncAccount
from tests.campaigns.addons.entities.calls import OPEN_CALLS, SHARES, Caller
from tests.campaigns.addons.entities.verdict import ACKNOWLEDGED, faults
from tests.support.campaigns import Finding, UnitResult
from tests.support.cluster.three_nodes import NAME, Nodes
from tests.support.cluster.world import PATIENCE_S, all_running, eventually, kill_process

ADDRESSES: Final = {"a": "127.0.0.2", "b": "127.0.0.3"}
"""Nodes with one address would count as one machine, and Ray could put all members on one disk."""
HOST_KILLS: Final = "kills of a host"
LEADER_KILLS: Final = "kills of the leader"
RESTORED_TIMERS: Final = "timers that waited in the archive"
MUST_BE_SEEN: Final = (HOST_KILLS, LEADER_KILLS, RESTORED_TIMERS, *(f"{kind} {ACKNOWLEDGED}" for kind in SHARES))
CALLS_BETWEEN_KILLS: Final = 2 * OPEN_CALLS, 6 * OPEN_CALLS
"""A dead host soon has all open calls, so this many answers show that the host is back."""
LIVE_SHARE: Final = 0.3
"""The share of the accounts that fits into each host, so that accounts are deactivated and activated all the time."""
FAULTS_SHOWN: Final = 20
ENVIRONMENT: Final = {
    "RAY_task_actor_unavailable_retry_max_delay_ms": "100",  # else each of a call's kills costs 5 s
    "RAY_raylet_start_wait_time_s": "120",  # on a busy machine, a node can take longer than Ray's 30 s
    "RAY_worker_niceness": "0",  # at Ray's default of 15, any other program would starve the hosts
}


class Bank:
    """The cluster with the store and the hosts, and the faults."""

    def __init__(self, root: Path, account_count: int, rng: random.Random) -> None:
        self.counters = Counter[str]()
        self._root, self._rng, self._began_s = root, rng, time.monotonic()
        self._ids = [str(number) for number in range(account_count)]
        self._live_max = max(1, int(LIVE_SHARE * account_count))
        self.caller = Caller(self._ids, rng)
        self._cluster = contextlib.ExitStack()
        self._victims: list[tuple[str, ...]] = []

    def start_cluster(self) -> None:
        nodes = Nodes(self._root / "disks", tuple(ADDRESSES), forks=True, addresses=ADDRESSES)
        self._nodes = self._cluster.enter_context(contextlib.closing(nodes))
        archive = self._root / "archive"
        with kv.start(NAME, data_dir="$NODE_DATA", storage_path=archive, start_timeout_s=PATIENCE_S) as started:
            began = started.began
        self._store = self._cluster.enter_context(kv.connect(NAME, timeout_s=PATIENCE_S))
        self.counters[RESTORED_TIMERS] += sum("/s/t/" in key for key, _ in self._store.scan_iter(MESSAGES))
        self._accounts = kv.entities(Account, BANK, live_max=self._live_max)
        self._say(f"the store was {began}, with {self.counters[RESTORED_TIMERS]:,} timers")

    def close(self) -> None:
        self._cluster.close()

    def kill(self, count: int) -> None:
        """Makes so many kills. Some hit a host and the leader together, so that the host starts in an outage."""
        while count > 0:
            both = [(HOST_KILLS,), (HOST_KILLS,), (LEADER_KILLS,), (HOST_KILLS, LEADER_KILLS)]
            self._victims = self._victims or self._rng.sample(both, len(both))
            kinds = self._victims.pop()[:count]
            self.caller.call_until_acknowledged(self._rng.randint(*CALLS_BETWEEN_KILLS))
            self._kill(*kinds)
            count -= len(kinds)

    def _kill(self, *kinds: str) -> None:
        finders = {HOST_KILLS: self._host, LEADER_KILLS: self._leader}
        kill_process(*self.caller.call_during(lambda: [pid for kind in kinds for pid in finders[kind]()]))
        self.counters.update(kinds)
        self._say(f"{self.counters[HOST_KILLS]} {HOST_KILLS}, {self.counters[LEADER_KILLS]} {LEADER_KILLS}")

    def _host(self) -> list[int]:
        """Returns the pid of one host of the present plan."""
        generation = CollectionPlan.decode(self._store.get(PLANS + BANK)).generation
        return [self._rng.choice(eventually(lambda: _pids_of_hosts(generation)))]

    def _leader(self) -> list[int]:
        """Returns the pid of the leader's peer, or of its server, or both."""
        leader: Any = next(member for member in eventually(lambda: all_running(NAME)) if member.role == "leader")
        return self._rng.sample([leader.pid, leader.server_pid], self._rng.randint(1, 2))

    def lose_cluster(self) -> None:
        """Kills every process soon after a flush, and deletes the disks."""
        self.caller.call_until_acknowledged(OPEN_CALLS)
        self.caller.flush(self._store)
        self.caller.call_until_acknowledged(self._rng.randint(*CALLS_BETWEEN_KILLS))
        self.caller.note_lost_cluster()
        self._nodes.kill_all()
        self._cluster.pop_all()
        self._store.close()
        shutil.rmtree(self._root / "disks")
        self._say("the cluster is lost")

    def deploy(self) -> None:
        """Deploys an async class on three hosts, and kills an old host while that host forwards calls."""
        old = CollectionPlan.decode(self._store.get(PLANS + BANK)).generation
        witness = self._accounts["witness"]  # the load does not call this account, so no kill can bar it
        assert ray.get(witness.class_name.remote(), timeout=PATIENCE_S) == Account.__name__
        self.caller.call_during(self._replace_hosts)
        kill_process(self._rng.choice(eventually(lambda: _pids_of_hosts(old))))
        assert ray.get(witness.class_name.remote(), timeout=PATIENCE_S) == AsyncAccount.__name__
        self._say("the new class is deployed")

    def _replace_hosts(self) -> None:
        kv.entities(AsyncAccount, BANK, hosts=3, live_max=self._live_max, replace=True)

    def final_state(self) -> dict[str, Any]:
        """Returns each account's balance and ledger, once no message waits."""
        self.caller.finish()
        if barred := sum(state is None for state in self._read().values()):
            # An account that was running at three kills in a row is barred for ten minutes, but not on new hosts.
            self.counters["barred accounts"] += barred
            self._replace_hosts()
        with contextlib.suppress(AssertionError):  # the verdict names each call whose message has not arrived
            eventually(lambda: not self._store.count(MESSAGES))
        self._say(f"{self._store.count(MESSAGES)} messages wait")
        return self._read()

    def _read(self) -> dict[str, Any]:
        """Returns None for a barred account."""
        states: dict[str, Any] = {}
        for name, reference in {name: self._accounts[name].read.remote() for name in self._ids}.items():
            try:
                states[name] = ray.get(reference, timeout=PATIENCE_S)
            except kv.errors.DurableActorError as failure:
                if "deaths of its host in a row" not in str(failure):
                    raise
                states[name] = None
        return states

    def _say(self, text: str) -> None:
        print(f"  {time.monotonic() - self._began_s:4.0f} s, {len(self.caller.calls):,} calls: {text}", flush=True)


def _pids_of_hosts(generation: str) -> list[int]:
    actors = ray._private.state.actors(actor_state_name="ALIVE").values()
    return sorted(actor["Pid"] for actor in actors if f"/{BANK}/{generation}/" in actor["Name"])


@contextlib.contextmanager
def _running_bank(account_count: int, seed: int) -> Iterator[Bank]:
    os.environ.update(ENVIRONMENT)
    with (
        tempfile.TemporaryDirectory(prefix="entities-", dir="/var/tmp") as root,
        mock.patch("ray._private.worker.print_to_stdstream"),  # Ray's reports of the kills
        contextlib.closing(Bank(Path(root), account_count, random.Random(seed))) as bank,
    ):
        bank.start_cluster()
        yield bank


def play(_unit: int, *, kills: int, accounts: int, seed: int, replay: str) -> UnitResult:
    """Plays the whole campaign."""
    with _running_bank(accounts, seed) as bank:
        bank.kill(kills // 3)
        bank.lose_cluster()
        bank.start_cluster()
        bank.kill(kills // 3)
        bank.deploy()
        bank.kill(kills - 2 * (kills // 3))
        found = list(itertools.islice(faults(bank.caller.calls, bank.final_state()), FAULTS_SHOWN))
    calls = Counter(f"{x.kind} {x.outcome}" for x in bank.caller.calls)
    findings = (Finding(rule="each effect is there once", text="\n".join(found), replay=replay),) if found else ()
    return UnitResult(done=kills, counters=bank.counters + bank.caller.errors + calls, findings=findings)
