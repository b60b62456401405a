"""A quota that is given back exactly once, however often and by whomever: the row and the counter change together.

`python docs/examples/quota.py` uses the Ray of this machine, or starts one; RAY_ADDRESS names another.
"""

import ray

from raft_actors import kv


def reserve(store: kv.Client, task: str) -> bool:
    """Admits this task, or returns False if the quota is used up. Asked twice, it has one."""

    def take(t: kv.Transaction) -> bool:
        free = t.get("free")
        if t.get(f"tasks/{task}") is None:
            if free == 0:
                return False
            t.put("free", free - 1)
            t.put(f"tasks/{task}", "reserved")
        return True

    return store.transact(take)


def give_back(store: kv.Client, task: str) -> None:
    """Its place is free again; called once more, it does nothing."""

    def release(t: kv.Transaction) -> None:
        if t.get(f"tasks/{task}") is not None:
            t.put("free", t.get("free") + 1)
            t.delete(f"tasks/{task}")

    store.transact(release)


if __name__ == "__main__":
    ray.init()
    store = kv.start("quota")
    store.put("free", 2)
    print([reserve(store, task) for task in ("a", "b", "b", "c")])
    for _ in range(3):  # the task that ended, its retry, and whoever cleans up
        give_back(store, "a")
    print(store.get("free"), "free")
    kv.shutdown("quota", delete_data=True)
