"""Do faster heartbeats shorten the outage after a leader's death? Simulates five seeds: python heartbeats.py

The ranges overlap, because the followers wait for their election timeout either way. There is one election at the
start and one after the kill. More would mean a split vote or a needless election.
"""

import asyncio

import pandas as pd

import raft_actors
from raft_actors import analysis


async def load(store):
    while True:
        store.submit_put("key", "value")
        await asyncio.sleep(1 / 20)


rows = []
for heartbeat_ms in (30, 150):
    config = raft_actors.RaftConfig(heartbeat_interval_ms=heartbeat_ms)
    for seed in range(5):
        with raft_actors.simulate(seed=seed, config=config) as sim:
            sim.spawn(load(sim.connect()))
            sim.sleep(1)
            sim.faults.kill("leader")
            sim.sleep(3)
        kill = analysis.unavailability(sim.run).query("kind == 'kill'").iloc[0]
        elections = analysis.elections(sim.run)
        rows.append({"heartbeat_ms": heartbeat_ms, "gap_ms": kill["gap_ms"], "elections": len(elections)})

table = pd.DataFrame(rows)
print(table.groupby("heartbeat_ms").agg(["min", "median", "max"]).round())
table.plot.scatter("heartbeat_ms", "gap_ms").figure.savefig("gaps.png")
