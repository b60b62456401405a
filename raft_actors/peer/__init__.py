"""The *peer*: the Ray actor that runs Raft for one member, by connecting the pure core to disk, network and timers.

From the outside in: actor.py is the Ray actor, peer.py its lifecycle, runtime.py its daemon threads, and engine.py the
single-threaded logic that calls raft_actors/core. The state machine is in another process (raft_actors/application).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports

# These names are imported on first use, so that a peer without an archive does not load the archive's code.
if TYPE_CHECKING:
    from raft_actors.archive.real_bucket import open_bucket as open_bucket
    from raft_actors.peer.upload_daemon import UploadDaemon as UploadDaemon
else:
    __getattr__, __dir__, __all__ = lazy_exports(globals())
