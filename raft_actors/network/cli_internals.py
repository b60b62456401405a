"""The private names of Ray with which `raft-kv` finds a cluster, probes its head, and handles its token.

ray_internals.py explains a `PrivateAPI`.
"""

from __future__ import annotations

from typing import Final

from raft_actors.network.ray_internals import PrivateAPI, field_names

LOCAL_ADDRESS: Final = PrivateAPI(
    "ray._private.services:canonicalize_bootstrap_address",
    loss="raft-kv is slow to report that the Ray cluster on this machine is down",
)


def local_cluster_address() -> str | None:
    """Returns the address that "auto" stands for, or None if Ray lacks the name. Raises `OSError` or `ValueError` if
    no cluster was started on this machine."""
    return None if (found := LOCAL_ADDRESS.find()) is None else str(found[0]("auto"))


HEAD_PROBE: Final = PrivateAPI(
    "ray._raylet:GcsClient",
    "ray._raylet:InnerGcsClient.get_all_node_info",
    *field_names("GcsNodeInfo", "node_manager_address"),
    loss="raft-kv is slow to report a wrong token, or that this machine is not a node",
)


def node_addresses(head_address: str, timeout_s: float) -> list[str]:
    """Asks a head for its nodes without `ray.init`. Raises `RayError`."""
    client, *_ = HEAD_PROBE.require()
    nodes = client(address=head_address).get_all_node_info(timeout=timeout_s)
    return [node.node_manager_address for node in nodes.values()]


TOKEN_SETUP: Final = PrivateAPI(
    "ray._private.authentication.authentication_token_setup:ensure_token_if_auth_enabled",
    loss="Ray's messages about tokens may appear in the output of raft-kv",
)


def create_token_if_needed() -> None:
    (ensure_token,) = TOKEN_SETUP.require()
    ensure_token(create_token_if_missing=True)
