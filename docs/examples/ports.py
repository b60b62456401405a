"""Engines on one host pick different ports, and the port of a dead one is free again.

An engine that stalls or is cut off for longer than its lease counts as dead, and another may get its port. So a real
engine checks `lease.alive` before it uses the port, and starts afresh once that is False.

`python docs/examples/ports.py` uses the Ray of this machine, or starts one; RAY_ADDRESS names another.
"""

import time

import ray

from raft_actors import kv


@ray.remote(num_cpus=0)
class Engine:
    def __init__(self, store: kv.Client) -> None:
        self.lease = store.lease(ttl_s=5)  # renewed by this process, as long as it lives
        self.port = self.reserve(store, ray.util.get_node_ip_address())

    def reserve(self, store: kv.Client, host: str) -> int:
        for port in range(8000, 9000):
            try:
                store.put(f"ports/{host}/{port}", "engine", if_version=0, lease=self.lease)
            except kv.VersionMismatch:
                continue  # somebody has it
            return port
        raise RuntimeError(f"no port of {host} is free")

    def get_port(self) -> int:
        return self.port


if __name__ == "__main__":
    ray.init()
    store = kv.start("ports")
    engines = [Engine.remote(store) for _ in range(3)]
    ports = ray.get([engine.get_port.remote() for engine in engines])
    print(sorted(ports))
    ray.kill(engines[ports.index(8001)])
    while len(store.scan("ports/")) == 3:
        time.sleep(0.1)
    print(ray.get(Engine.remote(store).get_port.remote()))
    kv.shutdown("ports", delete_data=True)
