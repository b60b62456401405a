"""A registry that forgets who died: each worker's entry goes with its lease, and there is nothing to clean up.

A worker that stalls or is cut off for longer than its lease loses its entry too, and does not register again. The
worker's `is_ready` method then returns False, which tells a supervisor to replace that worker.

`python docs/examples/registry.py` uses the Ray of this machine, or starts one; RAY_ADDRESS names another.
"""

import time

import ray

from raft_actors import kv


@ray.remote(num_cpus=0)
class Worker:
    def __init__(self, name: str) -> None:
        self.store = kv.connect("registry")
        self.lease = self.store.lease(ttl_s=5)  # renewed by this process, as long as it lives
        self.store.put(f"workers/{name}", ray.util.get_node_ip_address(), lease=self.lease)

    def is_ready(self) -> bool:
        return self.lease.alive


if __name__ == "__main__":
    ray.init()
    store = kv.start("registry")
    workers = {name: Worker.remote(name) for name in ("a", "b", "c")}
    print(ray.get([worker.is_ready.remote() for worker in workers.values()]), list(store.scan("workers/")))
    ray.kill(workers["b"])  # its process ends without a word
    while len(present := store.scan("workers/")) == 3:
        time.sleep(0.1)
    print(list(present))
    kv.shutdown("registry", delete_data=True)
