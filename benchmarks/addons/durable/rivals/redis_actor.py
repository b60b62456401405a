"""A Ray actor that writes its count to Redis before it answers, and reads from its own memory.

Redis syncs every write. The actor has no fencing, and would apply a call twice that Ray retries.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import redis

from benchmarks.addons.durable.actors import start_actor
from benchmarks.addons.durable.rivals.counters import ActorCounter
from benchmarks.rivals import redis_server


class RedisCounter:
    def __init__(self, port: int) -> None:
        self.redis = redis.Redis("127.0.0.1", port)
        self.count = int(self.redis.get("count") or 0)

    def call(self) -> int:
        self.count += 1
        self.redis.set("count", self.count)
        return self.count

    def get(self) -> int:
        return self.count


@contextmanager
def started(directory: Path) -> Iterator[tuple[ActorCounter, str]]:
    """Starts Redis with its data in `directory`, and the actor."""
    with redis_server.started(directory) as (server, versions):
        yield ActorCounter(start_actor(RedisCounter, server.port)), versions
