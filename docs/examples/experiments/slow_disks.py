"""Draws what a slow leader costs, against a slow follower: python slow_disks.py

Leaving the block of `faults.connect` ends all of the store's faults. A write needs any two of the three disks, so a
slow one delays only a few puts, by about 20 ms, until the leader relies on the other two.
"""

import matplotlib.pyplot as plt
import ray

from raft_actors import analysis, faults, kv

ray.init()
store = kv.start("disks", faults=True, record_dir="runs")
for role, sync_ms in [(role, ms) for role in ("leader", "follower") for ms in (0, 20, 50)]:
    with faults.connect("disks") as inject:
        inject.slow_disk(role, sync_ms)
        for number in range(100):
            store.put("k", number)
kv.shutdown("disks", delete_data=True)
analysis.plot_sweep(analysis.load_run("runs"))
plt.savefig("slow_disks.png")
