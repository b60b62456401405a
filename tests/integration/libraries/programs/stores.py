"""The check that the programs of this folder run inside a library's process: use a running store, and start one."""

import ray

from raft_actors import kv


def use(own: str) -> int:
    """Put a number into the store `running`, start the store `own`, and return the number as it is read."""
    with kv.connect("running", timeout_s=20) as running:
        running.put(own, len(own))
        found = running.get(own)
    with kv.start(own, members=1) as store:
        store.put("started in", own, timeout_s=20)
    return found


def use_in_child(address: str, own: str) -> None:
    """Connects a new process to Ray, and calls `use`."""
    ray.init(address)
    assert use(own) == len(own)
