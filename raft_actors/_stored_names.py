"""The private classes and functions that stored pickles name. Never rename or remove one, or change its parameters.

stored.py reads this list as text, and nothing imports it. If you move a listed name, correct its import here. A name
that is missing here is stored with its module, so add a value that needs it to tests/unit/kv/test_release_pickles.py.
"""

from raft_actors.addons.durable_actors.calls.generators import AsyncItems, SyncItems
from raft_actors.addons.durable_actors.calls.instance import DurableInstance
from raft_actors.addons.durable_actors.calls.methods import target_of
from raft_actors.addons.durable_actors.calls.nested import run_async, run_sync
from raft_actors.addons.durable_actors.errors import KeyChanged, MapFailed, MigrationFailed, StateRejected
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, Suspending
from raft_actors.addons.durable_actors.settings import DurableSettings, Method
from raft_actors.addons.durable_actors.stored_names import (
    EndedTask,
    cancelled_future,
    ended_thread,
    load_actor,
    load_collection,
    load_group,
    load_in_place,
    load_list,
    load_named_handle,
    load_other_client,
    load_outcome,
    load_own_client,
    load_table,
    load_unnamed_handle,
    new_primitive,
)
from raft_actors.addons.durable_actors.wrapping.wrappers import _adapt_subclass, _is_facade, _no_constructor, _start
from raft_actors.analysis.checker.history import Deleted, Found, Mismatch, Written, WrongType, _Unseen
from raft_actors.cluster.caller.group import _connected
from raft_actors.faults.model.plan import _Link, _LinkCounts, _LinkRules, _Tally
from raft_actors.faults.model.rules import (
    Cut,
    Delay,
    Drop,
    Duplicate,
    Isolate,
    Partition,
    PickedMember,
    Reorder,
    RoundTrips,
    SlowDisk,
    Topology,
    Unavailable,
)
from raft_actors.kv.calls import run
from raft_actors.kv.client import _rebuild
from raft_actors.kv.pickling.bytecode import load_code
from raft_actors.kv.pickling.iterators import load_cycle
from raft_actors.kv.pickling.older_pythons import Cycle, reject_removed
from raft_actors.kv.pickling.pickles import _call, _load_class, _new_exception, _set_attributes
from raft_actors.kv.pickling.stored_names import (
    fill_array,
    fill_container,
    fill_holder,
    fill_object,
    fill_record,
    fill_tensor,
    member_named,
    new_array_view,
    new_buffer_view,
    new_hook_holder,
    new_object,
    new_record,
    new_storage,
    raise_graph_lost,
    set_attributes,
    step_for_scheduler,
    typed_storage,
    untyped_storage,
)
from raft_actors.kv.protocol.conditions import _Mark
from raft_actors.kv.protocol.requests import Requests
from raft_actors.kv.recipes.barrier import BarrierTimeout
