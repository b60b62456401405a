"""Runs Ray Serve's task consumers on a queue in a store, so that they need no message broker.

Example:
    config = TaskProcessorConfig(queue_name="q", adapter="raft_actors.serve.Adapter", adapter_config={"store": "jobs"})

    @serve.deployment
    @task_consumer(task_processor_config=config)
    class Worker:
        @task_handler(name="embed")
        async def embed(self, text): ...

    task = instantiate_adapter_from_config(config).enqueue_task_sync("embed", args=["a text"])

Only `Adapter` needs `ray[serve]`, and it is imported on first use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports
from raft_actors.addons.serve.config import AdapterConfig as AdapterConfig
from raft_actors.addons.serve.errors import ResultDropped as ResultDropped
from raft_actors.addons.serve.errors import TaskFailed as TaskFailed
from raft_actors.addons.serve.errors import TaskUnprocessable as TaskUnprocessable
from raft_actors.errors import AlreadyExists as AlreadyExists
from raft_actors.errors import ConfigError as ConfigError
from raft_actors.errors import NotFound as NotFound
from raft_actors.errors import OperationError as OperationError
from raft_actors.errors import Timeout as Timeout
from raft_actors.errors import UnknownStore as UnknownStore
from raft_actors.kv.errors import SizeLimitExceeded as SizeLimitExceeded
from raft_actors.kv.errors import StoreFull as StoreFull
from raft_actors.kv.errors import TypeMismatch as TypeMismatch
from raft_actors.kv.errors import ValueUnreadable as ValueUnreadable

if TYPE_CHECKING:
    from raft_actors.addons.serve.adapter import Adapter as Adapter
    from raft_actors.addons.serve.autoscaling import QueueLengthPolicy as QueueLengthPolicy
else:
    __getattr__, __dir__, __all__ = lazy_exports(globals())
