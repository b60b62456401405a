"""What each program here does in the processes of a library: it uses the store that runs, and starts one of its own."""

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
    """The same in a process that Ray does not know yet."""
    ray.init(address)
    assert use(own) == len(own)
