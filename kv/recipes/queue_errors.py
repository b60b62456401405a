"""What a queue's calls raise, so that `except ray.util.queue.Empty` and `Full` catch it, as well as ours do.

The classes are not in kv/errors.py, which has to load without Ray.
"""

from __future__ import annotations

import ray.util.queue

from raft_actors.kv.errors import Empty, Full


class QueueEmpty(Empty, ray.util.queue.Empty):  # type: ignore[misc]  # Ray has no types
    """Both our `Empty` and Ray's."""


class QueueFull(Full, ray.util.queue.Full):  # type: ignore[misc]  # Ray has no types
    """Both our `Full` and Ray's."""
