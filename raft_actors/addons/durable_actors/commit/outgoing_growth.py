"""Computes by how much a commit's messages and queue items grow the store.

For example, a session sets its timer "idle" again at each call. The new timer replaces the stored timer, so the store
does not grow, and a full store has to accept the call. An object does not know the sizes of its stored timers. So this
module reads those sizes from the store.

committer.py asks only after a full store has rejected a commit. If the commit grows nothing in sum, its second try may
exceed the quota.
"""

from __future__ import annotations

from collections.abc import Sequence

from raft_actors.addons.durable_actors.commit.outgoing import KeyChange, Outgoing
from raft_actors.addons.durable_actors.store import MISSING, Client, stored_value_bytes


def outgoing_growth_bytes(store: Client, outgoing: Sequence[Outgoing]) -> int:
    """Returns the growth of the stored values, which is negative if they shrink. Raises the errors of a read."""
    # `may_replace`: the key may have a stored value, as a named timer's may, which `size_bytes` does not subtract.
    replaced_keys = {write.key for write in outgoing if isinstance(write, KeyChange) and write.may_replace}
    new_bytes_by_key: dict[str, int] = {}
    other_bytes = 0
    for write in outgoing:
        if isinstance(write, KeyChange) and write.key in replaced_keys:
            # Only the last change of a key takes effect.
            new_bytes_by_key[write.key] = 0 if write.value is MISSING else write.size_bytes
        else:
            other_bytes += write.size_bytes
    return other_bytes + sum(new_bytes_by_key.values()) - stored_value_bytes(store, list(replaced_keys))
