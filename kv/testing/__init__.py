"""Stores for your own tests. The pytest fixtures `kv_store`, `kv_clock` and `kv_ray_store` are built on these.

- `memory_store`: the real client and the real state machine, in this process. A `ManualClock` controls its time.
- `ray_store`: a real store on Ray, which is started before a `with` block and removed after it.
- `crash`: simulates the death of a process that holds a lease, lock or claim, on either kind of store.
- `assert_survives_crashes`: kills a durable actor around each of its commits, and compares what its callers see.
- `assert_deterministic`: tests a state machine of your own, without Ray.

The fixture `kv_store` is a `memory_store` with the clock `kv_clock`, and takes only `name` and `config` from the
fixture `kv_store_options`. For a second store, write `with memory_store("other", clock=kv_clock) as other:`. To turn
the plugin off, pass `-p no:raft_actors.kv.pytest_plugin` to pytest.

Clients and durable objects end with their test's store. If your code caches a client, clear that cache in a fixture.
With `kv_ray_store`, only those of the test's own process end, so kill the actors that the test has created.

Example:
    from raft_actors.kv import testing

    clock = testing.ManualClock()
    with testing.memory_store("jobs", clock=clock) as store:
        testing.crash(store.lock("weights", ttl_s=15).acquire())
        clock.advance(16)
        assert not store.lock("weights").locked()
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports

# These names are imported on first use, so that our plugin does not slow a pytest run that needs no store.
if TYPE_CHECKING:
    from raft_actors.addons.durable_actors.survival.assertion import assert_survives_crashes as assert_survives_crashes
    from raft_actors.addons.durable_actors.survival.failure import CrashTestFailed as CrashTestFailed
    from raft_actors.errors import ClientClosed as ClientClosed
    from raft_actors.errors import ConfigError as ConfigError
    from raft_actors.errors import StartTimeout as StartTimeout
    from raft_actors.errors import Timeout as Timeout
    from raft_actors.kv.errors import Interrupted as Interrupted
    from raft_actors.kv.errors import InvalidArgument as InvalidArgument
    from raft_actors.kv.testing.clock import ManualClock as ManualClock
    from raft_actors.kv.testing.crashes import crash as crash
    from raft_actors.kv.testing.determinism import assert_deterministic as assert_deterministic
    from raft_actors.kv.testing.memory import memory_store as memory_store
    from raft_actors.kv.testing.on_ray import ray_store as ray_store
else:
    __getattr__, __dir__, __all__ = lazy_exports(globals())
