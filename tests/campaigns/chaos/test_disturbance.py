"""Tests the chaos campaign's fault loop (disturbance.py) with fake faults: each is started, ended and counted."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from raft_actors.errors import FaultFailed
from tests.campaigns.chaos import disturbance
from tests.campaigns.chaos.disturbance import Begun, Deck, Disturbance, Kind, name_of
from tests.campaigns.chaos.members import Members, NotNow


class Log(Members):
    """A fake group that logs the faults."""

    def __init__(self) -> None:
        super().__init__("nobody", 3, Random(1))
        self.events: list[str] = []


def brief(log: Log) -> Begun:
    """An instantaneous fault."""
    log.events.append("brief")
    return Begun()


def lasting(log: Log) -> Begun:
    """A fault that occupies member 1 until it ends."""
    assert 1 not in log.hit
    log.events.append("lasting")
    return Begun(end=lambda: log.events.append("end"), lasts_s=(0.01, 0.02), hits=frozenset({1}))


def ineffective(log: Log) -> Begun:
    """A fault that reports no effect."""
    log.events.append("ineffective")
    return Begun(took_effect=lambda: False)


def rejected(log: Log) -> Begun:
    """A fault that finds no target."""
    log.events.append("rejected")
    raise NotNow("no member is running")


def failing(log: Log) -> Begun:
    """A fault that fails to start."""
    raise FaultFailed("the injector is gone")


def clumsy(log: Log) -> Begun:
    """A fault that fails to end."""

    def end() -> None:
        raise FaultFailed("it does not go on")

    return Begun(end=end, lasts_s=(0.0, 0.0))


def played(monkeypatch: pytest.MonkeyPatch, *kinds: Kind[Log], seconds: float = 0.2) -> tuple[Log, Disturbance[Log]]:
    """Runs the loop briefly, with hardly any pause between faults."""
    monkeypatch.setattr(disturbance, "APART_S", (0.03, 0.03))
    monkeypatch.setattr(disturbance, "POLL_S", 0.001)
    log = Log()
    loop = Disturbance(log, kinds)
    loop.run_for(seconds)
    return log, loop


def test_a_deck_deals_each_as_often_as_any_other() -> None:
    deck: Deck[Log] = Deck([brief, lasting, ineffective], Random(3))
    dealt = Counter(name_of(deck.deal()) for _ in range(30))
    assert dealt == {"brief": 10, "lasting": 10, "ineffective": 10}


def test_a_kind_that_is_put_back_is_dealt_before_the_next_shuffle() -> None:
    deck: Deck[Log] = Deck([brief, lasting, ineffective], Random(3))
    first = deck.deal()
    deck.put_back(first)
    assert {name_of(deck.deal()) for _ in range(3)} == {"brief", "lasting", "ineffective"}


def test_every_kind_is_started_and_only_effective_faults_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    log, loop = played(monkeypatch, brief, ineffective)
    effective = loop.effective()
    assert effective["brief"] == log.events.count("brief") > 0
    assert effective["ineffective"] == 0 < log.events.count("ineffective")
    assert loop.count == len(log.events)


def test_every_lasting_fault_is_ended_and_frees_its_members(monkeypatch: pytest.MonkeyPatch) -> None:
    log, _ = played(monkeypatch, lasting)
    assert log.events.count("end") == log.events.count("lasting") > 0
    assert log.hit == set()


def test_a_fault_without_a_target_does_not_block_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    log, loop = played(monkeypatch, rejected, brief)
    assert loop.postponed["rejected: no member is running"] == log.events.count("rejected") > 0
    assert log.events.count("brief") > 0
    assert set(loop.effective()) == {"brief"}


def test_injector_errors_are_recorded_and_a_failed_start_is_not_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    _, loop = played(monkeypatch, failing, clumsy)
    assert any(failure.startswith("failing: the injector is gone") for failure in loop.failures)
    assert any(failure.startswith("the end of clumsy: it does not go on") for failure in loop.failures)
    assert set(loop.effective()) == {"clumsy"}
