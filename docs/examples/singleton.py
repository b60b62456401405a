"""One scheduler at a time: another candidate takes over when it dies, and everybody knows who it is.

`python docs/examples/singleton.py` uses the Ray of this machine, or starts one; RAY_ADDRESS names another.
"""

import contextlib
import time

import ray

from raft_actors import kv


@ray.remote(num_cpus=0)
class Candidate:
    def __init__(self, store: kv.Client) -> None:
        self.store = store

    def run(self, name: str) -> None:
        """Wait until this one leads, and do the work of the leader as long as it does. Then stand again."""

        def schedule(term: kv.types.Permit) -> None:
            while term.alive:
                self.store.put("scheduled by", name)  # rejected if another one leads by now
                time.sleep(0.1)

        while True:
            with contextlib.suppress(kv.OperationError):  # a stall or an outage has cost this one its term
                self.store.election("scheduler", ttl_s=5).run(schedule)


if __name__ == "__main__":
    ray.init()
    store = kv.start("singleton")
    leaders = store.election("scheduler").observe()
    next(leaders)  # nobody yet
    candidates = {name: Candidate.remote(store) for name in ("a", "b")}
    for name, candidate in candidates.items():
        candidate.run.remote(name)
        store.wait_for("scheduled by", timeout_s=60)
    first = next(leaders)
    ray.kill(candidates["a"])
    store.wait_for("scheduled by", lambda name: name == "b", timeout_s=60)
    second = next(leaders) or next(leaders)
    print("a, then b:", first.fence < second.fence)
    kv.shutdown("singleton", delete_data=True)
