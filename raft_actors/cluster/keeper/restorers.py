"""The Ray calls with which the keeper starts restorers and probes, and waits for their results.

A *restorer* is an actor that reads the archive and writes a member's data directory. A *probe* is a task that tests a
node's access to the bucket. Both run on members' nodes (cluster/restore).

For example, to download the archive, archive_start.py calls `create`, then `begin(restorer, "stage")`, and then `wait`
until it can fetch the `result`. The simulation replaces this class (ports.py).
"""

from __future__ import annotations

from typing import Any

import ray

from raft_actors.cluster.nodes import RayNode, options_for_node
from raft_actors.cluster.restore import probing
from raft_actors.cluster.restore.ports import RestorerPorts
from raft_actors.cluster.restore.restorer import RayRestorer
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.errors import BucketError
from raft_actors.network.actors import ANSWERED_S, answer_of, begin
from raft_actors.network.head import ask_head


class Restorers:
    """A `restorer` is an actor handle, and a `call` is an object reference."""

    def about_this_cluster(self) -> dict[str, str]:
        return RestorerPorts().about_this_cluster()

    def create(self, node: RayNode, options: GroupOptions) -> Any:
        where = options_for_node(node.node_id)
        return ask_head(lambda: RayRestorer.options(**where).remote(options), once=True)

    def kill(self, restorer: Any) -> None:
        ray.kill(restorer)

    def begin(self, restorer: Any, step: str, *arguments: Any) -> Any:
        return getattr(restorer, step).remote(*arguments)

    def wait(self, call: Any, timeout_s: float) -> bool:
        """Returns whether the call has ended."""
        return bool(ray.wait([call], timeout=timeout_s)[0])

    def result(self, call: Any) -> Any:
        """Returns the result of a call that has ended, or raises `RayError`."""
        return ray.get(call)

    def ask(self, restorer: Any, method: str, timeout_s: float) -> Any:
        """Returns the method's result, or None if the call fails or times out."""
        return answer_of(begin(restorer, method), timeout_s)

    def begin_probe(self, node: RayNode, witness: RayNode, options: GroupOptions) -> Any:
        """Begins to check that `node` sees the same archive as `witness`, the node of a running member."""
        assert options.archive is not None, "only a store's own archive is probed"
        return probing.begin_check(node, witness, options.archive, options.group)

    def probe_failure(self, call: Any) -> BucketError | None:
        """Returns None if the probe has passed, or has given no answer."""
        failure: BucketError | None = answer_of(call, ANSWERED_S)
        return failure
