"""A durable counter that the churn campaign calls while nodes are lost, to check that each call takes effect once."""

from __future__ import annotations

from typing import Any, Final

import ray

from raft_actors import kv

STORE: Final = "churn"


@kv.durable(STORE, key="counter")
class DurableCounter:
    def __init__(self) -> None:
        self.count = 0

    def add(self, amount: int) -> int:
        self.count += amount
        return self.count


def start_counter() -> Any:
    """Returns the actor's handle. The head has no CPU, so the actor runs on a worker node, and can be lost with it."""
    remote: Any = ray.remote(num_cpus=1)
    return remote(DurableCounter).remote()
