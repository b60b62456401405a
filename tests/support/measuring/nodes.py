"""Starts a Ray cluster of several nodes on this machine."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import ray
from ray.cluster_utils import Cluster

from raft_actors.network.local_ray import long_start_timeouts


@contextmanager
def ray_of_nodes(racks: Sequence[str], store_bytes: int) -> Iterator[None]:
    """Starts one node for each `rack` label, with an object store of `store_bytes`."""
    # Do not register this cluster as the machine's current one.
    before = ray._private.utils.write_ray_address, ray._common.utils.reset_ray_address
    ray._private.utils.write_ray_address = ray._common.utils.reset_ray_address = lambda *_, **__: None
    cluster = Cluster()
    try:
        for rack in racks:
            with long_start_timeouts():
                cluster.add_node(
                    num_cpus=1, labels={"rack": rack}, include_dashboard=False, object_store_memory=store_bytes
                )
        ray.init(address=cluster.address, log_to_driver=False, logging_level="ERROR")
        yield
    finally:
        ray.shutdown()
        cluster.shutdown()
        ray._private.utils.write_ray_address, ray._common.utils.reset_ray_address = before
