"""A store that is hurt: of a partition's two sides the one with a majority continues; healed, both do.

`python docs/examples/faults.py` uses the Ray of this machine, or starts one; RAY_ADDRESS names another.
"""

import ray

from raft_actors import faults, kv


def main() -> None:
    ray.init()
    kv.start("hurt", faults=True)
    inject = faults.connect("hurt")
    alone = inject.pick("leader")
    others = [member for member in range(3) if member != alone]
    with kv.connect("hurt", label="c1") as near, kv.connect("hurt", label="c2") as far:
        near.put("side", "both")
        inject.partition([alone, "c1"], [*others, "c2"])
        far.put("side", "the majority", timeout_s=20)
        try:
            near.get("side", timeout_s=1)
        except kv.OperationError:
            print("c1: no answer")
        inject.heal()
        print("c1:", near.get("side", timeout_s=20))
    inject.check()  # raises if a fault certainly did nothing: then this would have shown nothing
    kv.shutdown("hurt", delete_data=True)


if __name__ == "__main__":
    main()
