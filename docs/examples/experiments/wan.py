"""Draws the latency of five members on a LAN and on a WAN: python wan.py

A write waits for the leader's second-nearest follower, here 30 to 60 ms. The matrix does not delay clients. It needs
a row for every member, including those that will join. Otherwise `network` raises `FaultFailed`, or `check` does
after the member has joined.
"""

import matplotlib.pyplot as plt
import ray

from raft_actors import analysis, faults, kv

ray.init()
store = kv.start("wan", members=5, faults=True, record_dir="runs")
wan = [[0, 20, 50, 70, 90], [20, 0, 30, 60, 80], [50, 30, 0, 40, 60], [70, 60, 40, 0, 30], [90, 80, 60, 30, 0]]
for name, matrix in (("lan", None), ("wan", wan)):
    faults.connect("wan").network(name, round_trip_ms=matrix)
    for number in range(100):
        store.put("k", number)
kv.shutdown("wan", delete_data=True)
analysis.plot_tail(analysis.load_run("runs"), by="fault")
plt.savefig("wan.png")
