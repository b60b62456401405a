"""Fault injection for a store's messages, processes and disks: one model for simulated worlds and for Ray.

Names that need Ray are imported on first use, so that `Plan` can be imported without Ray.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports
from raft_actors.errors import ConfigError as ConfigError
from raft_actors.errors import FaultFailed as FaultFailed
from raft_actors.errors import HeadUnreachable as HeadUnreachable
from raft_actors.errors import UnknownStore as UnknownStore
from raft_actors.errors import UnsupportedEnvironment as UnsupportedEnvironment
from raft_actors.faults.model.plan import Plan as Plan
from raft_actors.faults.model.rules import FaultEffect as FaultEffect
from raft_actors.faults.model.rules import Message as Message
from raft_actors.faults.model.rules import Node as Node
from raft_actors.faults.model.rules import Part as Part
from raft_actors.faults.model.rules import Rule as Rule
from raft_actors.faults.model.rules import Where as Where
from raft_actors.faults.model.transit import HeldCall as HeldCall

if TYPE_CHECKING:
    from raft_actors.faults.control import Faults as Faults
    from raft_actors.faults.control import connect as connect
    from raft_actors.faults.injector import FaultInjector as FaultInjector
else:
    __getattr__, __dir__, __all__ = lazy_exports(globals())
