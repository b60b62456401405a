"""The safety checks that the simulator and the rig run after every event. `Checks` is the entry point.

The checks keep their own record of all logs, disks and calls, so they do not rely on the product's bookkeeping.
"""

from tests.simulation.group.checks.checks import Checks
from tests.simulation.group.checks.violation import SimMember, Violation

__all__ = ["Checks", "SimMember", "Violation"]
