"""The matchers of tests/support/error_cases.py for the errors of durable actors."""

from __future__ import annotations

from raft_actors.kv.errors import DurableActorError
from tests.support.error_cases import Case

ACTOR_UNNAMED = Case(DurableActorError, "key= has returned|no longer knows this actor")
CLASS_OUTDATED = Case(DurableActorError, "from the newer class")
STATE_OF_OTHER_JOB = Case(DurableActorError, "another job has left .*across_jobs=True.*=False.*kv.delete_durable")
