"""Draws the figure of the latest `raft-kv bench --members 3,5 --seeds 5` from its runs: python seeds.py

Each key in `names` other than `seed` gets separate curves.
"""

from pathlib import Path

import matplotlib.pyplot as plt

from raft_actors import analysis

latest = max(Path("runs").glob("*bench*"))
runs = {}
for path in sorted(latest.glob("*seed-*")):
    run = analysis.load_run(path)
    runs[run.meta["cluster_size"], int(path.name.split("-")[-1])] = run
analysis.plot_sweep(analysis.concat(runs, names=["members", "seed"]))
plt.savefig("seeds.png")
