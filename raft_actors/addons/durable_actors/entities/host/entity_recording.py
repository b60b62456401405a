"""Adapts the recording of a durable actor (monitoring/recording.py) to an entity.

In a *recorded run*, processes send rows about their calls and events to an actor, the *recorder*, for a later analysis.
"""

from __future__ import annotations

from raft_actors.addons.durable_actors.monitoring.measuring import RUN, ActorMeter, CallMeasurement
from raft_actors.addons.durable_actors.monitoring.recording import ActorRecording
from raft_actors.recording.schema import ACTIVATION


class EntityRecording(ActorRecording):
    """Writes an entity's rows of a recorded run.

    An ordinary durable actor records its start and its load as two events, and briefly waits for the recorder to get
    them. An entity is loaded (activated) far more often. So each load is only one row in the table `calls`."""

    def _record_start(self) -> None:
        """Records no start event, and begins no *heartbeats*: the regular reports of a process to the recorder."""
        self._waits_left = 0  # how many more times the base class may wait for the recorder

    def call_began(self, call: CallMeasurement) -> None:
        """Does nothing. An ordinary durable actor reports its unfinished calls with its heartbeats to the recorder, and
        an entity sends no heartbeats."""

    def loaded(self, took_s: float, is_first: bool) -> None:
        """Records the load as a call with the name `ACTIVATION`."""
        activation = CallMeasurement(ACTIVATION, ActorMeter())
        activation.outcome = "returned"
        activation.seconds[RUN] = took_s  # the whole load counts as the call's running time
        self.call_ended(activation)
