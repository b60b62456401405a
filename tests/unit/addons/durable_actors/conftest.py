"""A store in memory that durable objects find, with faults that the test orders."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.calls import lifecycle
from raft_actors.addons.durable_actors.process import advice
from raft_actors.addons.durable_actors.start import crashes
from raft_actors.addons.durable_actors.wrapping import wrappers
from raft_actors.kv import stand_ins
from raft_actors.kv.calls import Calls
from raft_actors.kv.pickling import type_rules
from raft_actors.kv.recipes import renewal
from tests.support.addons.durable import DurableRig, LeaseClock, PlayedProcess
from tests.support.kv.watched import WatchedServers


@pytest.fixture(autouse=True)
def forget_warnings() -> None:
    """A process logs each warning once, and many tests use the same class names."""
    advice.WARNED.clear()
    advice.FOR_DOCTOR.clear()


@pytest.fixture
def rig(servers: WatchedServers, monkeypatch: pytest.MonkeyPatch) -> Iterator[DurableRig]:
    rig = DurableRig(servers)
    monkeypatch.setattr(renewal, "POLL_S", 0.02)  # each test waits for the renewal thread, which ends at a poll
    monkeypatch.setattr(wrappers, "choose_process", rig.choose_process)
    monkeypatch.setattr(Calls, "wait", rig.intercept(Calls.wait))
    with stand_ins.installed(rig, any_name=False):
        yield rig
    servers.pass_time()


@pytest.fixture
def as_on_ray(rig: DurableRig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each object has its own process and a crash history, and every call after a restart is a retry."""
    histories: dict[str, str] = {}
    monkeypatch.setattr(PlayedProcess, "has_own_process", True)
    monkeypatch.setattr(PlayedProcess, "is_retry", PlayedProcess.is_restarted)
    monkeypatch.setattr(PlayedProcess, "read_history", lambda host: histories.get(host.actor_id))
    monkeypatch.setattr(PlayedProcess, "write_history", lambda host, text: histories.update({host.actor_id: text}))
    monkeypatch.setattr(crashes, "PAUSE_S_MIN", 0.001)
    monkeypatch.setattr(crashes, "PAUSE_S_MAX", 0.005)
    monkeypatch.setattr(lifecycle, "EXIT_AFTER_S", 0)


@pytest.fixture
def leases(monkeypatch: pytest.MonkeyPatch) -> LeaseClock:
    """Objects take leases and wait for them as on Ray, but by a fake clock."""
    monkeypatch.setattr(stand_ins.InMemory, "lease_timing", (clock := LeaseClock()).timing)
    return clock


@pytest.fixture
def store(rig: DurableRig) -> kv.Client:
    return kv.connect()


@pytest.fixture
def own_type_rules(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The rules that the test registers end with the test."""
    monkeypatch.setattr(type_rules, "_USER_RULES", {})
    monkeypatch.setattr(type_rules, "_MOVED", {})
    yield
    type_rules._REDUCERS.clear()
