"""Makes every public call while Ray's head is unreachable, and checks that each fails in time with a clear error.

lost_head.py and tests/campaigns/netns/head.py take the head away, and then use these helpers. A "newcomer" is a process
that has not contacted the store before.
"""

from __future__ import annotations

import asyncio
import pickle
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, TypeAlias

import ray

import raft_actors
from raft_actors import faults, kv
from raft_actors.cluster.caller.disaster_recovery import RecoveryPlan
from raft_actors.cluster.nodes import RayNode
from raft_actors.core.types import MemberId
from raft_actors.kv.server.machine import KVMachine

NAME: Final = "headless"
TIMEOUT_S: Final = 3.0
DEFAULT_S: Final = 5.0
"""How long a call without a timeout waits."""
LATE_S: Final = 3.0
"""The allowance for a busy machine. A call that ignores its timeout takes a minute."""

Calls: TypeAlias = Mapping[str, Callable[[], object]]
Endings: TypeAlias = dict[str, dict[str, Any]]
"""By call: `seconds`, and the error's `kind`, `message` and `outcome`. Other kinds are "returned" and "hangs"."""

WITHOUT_TIMEOUT: Final = (
    "kv.status",
    "kv.shutdown",
    "kv.admin.plan_recovery",
    "Group.status",
    "Group.peers",
    "kv.list_durable",
    "kv.read_durable",
    "kv.delete_durable",
    "kv.admin.copy_durable",
    "kv.admin.list_messages",
    "kv.admin.repeat_message",
    "kv.admin.remove_message",
    "kv.entities",
)


@kv.durable(store=NAME)
class Session:
    def __init__(self, user: str) -> None:
        self.user = user


def calls_of_a_newcomer(store: kv.Client, backup: str) -> Calls:
    """The calls of a process that has never reached the store. `store` is unpickled, and has not been used."""
    members, group, within = kv.membership(NAME), raft_actors.Group(NAME), {"timeout_s": TIMEOUT_S}
    node = RayNode(node_id="", address="", labels={})
    plan = RecoveryPlan(group=NAME, member=MemberId(0), node=node, holdings=())
    return {
        "kv.start": lambda: kv.start("second", members=1, start_timeout_s=TIMEOUT_S),
        "kv.connect": lambda: kv.connect(NAME, connect_timeout_s=TIMEOUT_S),
        "kv.status": lambda: kv.status(NAME),
        "kv.shutdown": lambda: kv.shutdown(NAME, delete_data=True),
        "kv.admin.save_snapshot": lambda: kv.admin.save_snapshot(NAME, f"{backup}.2", **within),
        "kv.admin.restore_snapshot": lambda: kv.admin.restore_snapshot(backup, "restored", start_timeout_s=TIMEOUT_S),
        "kv.admin.plan_recovery": lambda: kv.admin.plan_recovery(NAME, 0),
        "kv.admin.recover": lambda: kv.admin.recover(plan, force_new_cluster=True, start_timeout_s=TIMEOUT_S),
        "kv.admin.recover_from_archive": lambda: kv.admin.recover_from_archive(NAME, start_timeout_s=TIMEOUT_S),
        "kv.list_durable": lambda: kv.list_durable(store),
        "kv.read_durable": lambda: kv.read_durable(store, "tracker"),
        "kv.delete_durable": lambda: kv.delete_durable(store, "tracker"),
        "kv.admin.copy_durable": lambda: kv.admin.copy_durable(store, "tracker", "copy"),
        "kv.admin.list_messages": lambda: kv.admin.list_messages(store),
        "kv.admin.repeat_message": lambda: kv.admin.repeat_message(store, "tracker", "s/t/idle"),
        "kv.admin.remove_message": lambda: kv.admin.remove_message(store, "tracker", "s/t/idle"),
        "kv.entities": lambda: kv.entities(Session, "sessions"),
        "Members.list": lambda: members.list(**within),
        "Members.add": lambda: members.add(node="rack=a", **within),
        "Members.wait_for_all": lambda: members.wait_for_all(**within),
        "Members.rebalance": lambda: members.rebalance(**within),
        "Members.remove": lambda: members.remove(0, **within),
        "Members.promote": lambda: members.promote(0, **within),
        "Members.replace": lambda: members.replace(0, **within),
        "Members.move_leader": lambda: members.move_leader(**within),
        "raft_actors.start": lambda: raft_actors.start("third", KVMachine, start_timeout_s=TIMEOUT_S),
        "raft_actors.connect": lambda: raft_actors.connect(NAME, connect_timeout_s=TIMEOUT_S),
        "Group.query": lambda: group.query(b"", **within),
        "Group.status": group.status,
        "Group.peers": lambda: group.peers,
        "faults.connect": lambda: faults.connect(NAME, **within),
        "Client.servers": lambda: kv.Client(NAME, connect_timeout_s=TIMEOUT_S).servers,
        "flush": lambda: store.flush(**within),
        **operations(store, "newcomer"),
    }


def operations(store: kv.Client, key: str) -> Calls:
    """One operation for each way in which a client waits."""
    within = {"timeout_s": TIMEOUT_S}
    return {
        "get": lambda: store.get(key, **within),
        "put": lambda: store.put(key, 1, **within),
        "submit_put": lambda: store.submit_put(key, 2, **within).result(),
        "aio.put": lambda: asyncio.run(store.aio.put(key, 3, **within)),
        "transact": lambda: store.transact(lambda transaction: transaction.get(key), **within),
        "lock": lambda: store.lock(key).acquire(**within),
        "queue.put": lambda: store.queue(key).put(1, timeout=TIMEOUT_S),
        "queue.claim": lambda: store.queue(key).claim(**within),
        "wait_for": lambda: store.wait_for("before", **within),
    }


def attempt(calls: Calls) -> Endings:
    """Makes all calls at once, each in a thread."""
    endings: Endings = {name: {"kind": "hangs", "seconds": DEFAULT_S + LATE_S} for name in calls}

    def run(name: str) -> None:
        began_s, ending = time.monotonic(), {"kind": "returned"}
        try:
            calls[name]()
        except Exception as failure:
            copy = pickle.loads(pickle.dumps(failure))
            ending = {"kind": type(copy).__name__, "message": str(copy), "outcome": getattr(copy, "outcome", None)}
        endings[name] = {**ending, "seconds": round(time.monotonic() - began_s, 1)}

    threads = [threading.Thread(target=run, args=(name,), daemon=True) for name in calls]
    for thread in threads:
        thread.start()
    until_s = time.monotonic() + DEFAULT_S + LATE_S
    for thread in threads:
        thread.join(max(0.0, until_s - time.monotonic()))
    return dict(endings)


@ray.remote(num_cpus=0)
class Newcomer:
    """An actor that starts before the head is lost, and first calls the store afterwards."""

    def ready(self) -> None:
        calls_of_a_newcomer(kv.Client(NAME), "")  # loads the modules

    def attempt(self, store: kv.Client, backup: str) -> Endings:
        self._store = store
        return attempt(calls_of_a_newcomer(store, backup))

    def read(self) -> Any:
        """Reads, once the head is back, the key that the failed calls tried to write."""
        return self._store.get("newcomer", "nothing", timeout_s=30.0)

    def close(self) -> Endings:
        return attempt({"close": self._store.close})


def prepare(store: kv.Client, directory: Path, **where: Any) -> tuple[Any, str]:
    """Connects the client, and returns a newcomer and the path of a backup."""
    newcomer, backup = Newcomer.options(**where).remote(), str(directory / "backup")  # type: ignore[attr-defined]
    store.put("before", 1, timeout_s=30.0)
    kv.admin.save_snapshot(NAME, backup, force=True)
    ray.get(newcomer.ready.remote(), timeout=60.0)
    return newcomer, backup


def complaints(endings: Endings) -> list[str]:
    """Lists the calls that did not fail as required: in time, with `HeadUnreachable`, and without effect."""
    return [
        f"{name}: {ending}"
        for name, ending in endings.items()
        if ending["kind"] != "HeadUnreachable"
        or "Ray's head" not in ending["message"]
        or ending["outcome"] != ("unknown" if name in UNANSWERED and "or may yet" in ending["message"] else "not_done")
        or ending["seconds"] > (DEFAULT_S if name in (*WITHOUT_TIMEOUT, "lock", "queue.put") else TIMEOUT_S) + LATE_S
    ]


UNANSWERED: Final = ("lock", "queue.claim")
"""These stop waiting a moment before their operation ends, and so may not know its outcome."""
