"""Trainers find one another, and form the next group when one of them was replaced.

A round does not survive a fault in its middle. If a trainer dies or is cut off during `join`, some of the calls raise
an `OperationError`. The driver then has to call `join` on all three again.

`python docs/examples/trainers.py` uses the Ray of this machine, or starts one; RAY_ADDRESS names another.
"""

import ray

from raft_actors import kv


@ray.remote(num_cpus=0)
class Trainer:
    def __init__(self, store: kv.Client) -> None:
        self.store = store

    def join(self) -> tuple[int, str]:
        """Its rank in the group that forms now, and where the group meets."""
        rank = self.store.barrier("trainers", parties=3, timeout_s=60).wait()
        key = f"meeting point/{rank.number}"  # a key for each round, so that no trainer reads an old address
        if rank == 0:
            self.store.put(key, f"{ray.util.get_node_ip_address()}:29500")
        return int(rank), self.store.wait_for(key, timeout_s=60)


if __name__ == "__main__":
    ray.init()
    store = kv.start("trainers")
    trainers = [Trainer.remote(store) for _ in range(3)]
    print(sorted(rank for rank, _ in ray.get([trainer.join.remote() for trainer in trainers])))
    ray.kill(trainers[1])
    trainers[1] = Trainer.remote(store)
    groups = ray.get([trainer.join.remote() for trainer in trainers])
    print(sorted(rank for rank, _ in groups), len({place for _, place in groups}), "meeting point")
    kv.shutdown("trainers", delete_data=True)
