"""The list of the systems that the benchmarks compare the store with. Their libraries are imported only on use."""

from __future__ import annotations

from typing import Final

from benchmarks.rivals.interface import Rival

RIVALS: Final = (
    Rival(
        name="etcd",
        module="etcd",
        program="etcd",
        library="aetcd",
        install="apt-get install etcd-server && pip install aetcd",
    ),
    Rival(
        name="redis",
        module="redis_server",
        program="redis-server",
        library="redis",
        install="apt-get install redis-server && pip install redis",
    ),
    Rival(
        name="ZooKeeper",
        module=None,
        program="/usr/share/zookeeper/bin/zkServer.sh",
        library="kazoo",
        install="apt-get install zookeeper && pip install kazoo",
    ),
    Rival(
        name="PySyncObj",
        module="pysyncobj_members",
        has_blocking_callers=False,
        library="pysyncobj",
        install="pip install pysyncobj",
    ),
)
