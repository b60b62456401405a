"""All that are measured in turns: the store, and what a user would pick instead.

Here:   `RIVALS`, as data. None of their libraries is imported before its rival runs.
Never:  how one is started (the file that `module` names).
"""

from __future__ import annotations

from typing import Final

from tests.benchmarks.rivals.interface import Rival

POWER_CUT: Final = "a power cut"
NOTHING: Final = "nothing"

RIVALS: Final = (
    Rival(name="raft-actors", module="raft_store", copies=3, survives=POWER_CUT),
    Rival(name="raft-actors, threads", module="raft_store_threads", copies=3, survives=POWER_CUT, blocks=True),
    Rival(name="Ray actor", module="ray_actor", copies=1, survives=NOTHING),
    Rival(name="Ray actor, threads", module="ray_actor_threads", copies=1, survives=NOTHING, blocks=True),
    Rival(
        name="etcd",
        module="etcd",
        copies=3,
        survives=POWER_CUT,
        program="etcd",
        library="aetcd",
        install="apt-get install etcd-server && pip install aetcd",
    ),
    Rival(
        name="redis",
        module="redis_server",
        copies=1,
        survives=POWER_CUT,
        program="redis-server",
        library="redis",
        install="apt-get install redis-server && pip install redis",
    ),
    Rival(
        name="ZooKeeper",
        module="zookeeper_members",
        copies=3,
        survives=POWER_CUT,
        blocks=True,
        program="/usr/share/zookeeper/bin/zkServer.sh",
        library="kazoo",
        install="apt-get install zookeeper && pip install kazoo",
    ),
    Rival(
        name="PySyncObj",
        module="pysyncobj_members",
        copies=3,
        survives="its process's end",
        library="pysyncobj",
        install="pip install pysyncobj",
    ),
)
OURS: Final = RIVALS[0]
"""Every ratio is that of this one to another."""
