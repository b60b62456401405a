"""Draws the latency against the size of the value: python value_sizes.py

`mark_step` labels all clients' operations during its block with a value, which `plot_sweep` puts on the x axis. To
sweep networks, call `network` before each block, and give `mark_step` that network's round trip, for example. To
sweep a Raft setting, start a store for each value, and join the runs with `analysis.concat`.
"""

import matplotlib.pyplot as plt
import ray

from raft_actors import analysis, kv

ray.init()
store = kv.start("sizes", record_dir="runs")
for size in (100, 10_000, 1_000_000):
    with store.mark_step(value_bytes=size):
        for _ in range(100):
            store.put("k", bytes(size))
kv.shutdown("sizes", delete_data=True)
analysis.plot_sweep(analysis.load_run("runs"))
plt.savefig("value_sizes.png")
