"""The reference models of a semaphore or lock, and of a barrier."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

from raft_actors.kv.errors import GRANTS_PAUSED, SETTING_MISSING, SETTINGS_DIFFER
from raft_actors.kv.protocol.leases import ContenderRole, Enter
from raft_actors.kv.protocol.names import Settings
from tests.support.model.base import Lease, Shared, differs, merged, reject_if


class Position(NamedTuple):
    before_count: int
    holds: bool


@dataclass(eq=False)
class Contender:
    lease: Lease
    wants_all: bool = False
    holds: bool = False
    has_confirmed: bool = False


class WaitQueue:
    """Contenders in order of arrival. Unless configured, the settings are dropped when the last contender leaves."""

    def __init__(self, shared: Shared) -> None:
        self.shared = shared
        self.contenders: list[Contender] = []
        self.settings: dict[str, Any] = {}
        self.is_configured = False

    def find(self, lease_id: int) -> Contender | None:
        return next((each for each in self.contenders if each.lease.id == lease_id), None)

    def position(self, contender: Contender) -> Position:
        return Position(self.contenders.index(contender), contender.holds)

    def configure(self, changes: Settings) -> None:
        self.settings, self.is_configured = dict(changes), True

    def forget(self) -> None:
        self.settings, self.is_configured = {}, False

    def settle(self) -> None:
        self.contenders = [each for each in self.contenders if each.lease.id in self.shared.leases]
        if not (self.contenders or self.is_configured):
            self.settings = {}

    def confirm(self, contender: Contender) -> Position:
        return self.position(contender)

    def withdraw(self, contender: Contender) -> Position:
        position = self.confirm(contender)
        self.shared.record("withdrawal found a grant" if position.holds else "withdrawn", contender.lease.holder)
        if not position.holds:
            self.shared.end(contender.lease.id)
        return position


class Semaphore(WaitQueue):
    def enter(self, entry: Enter) -> Position | None:
        settings, wants_all = merged(self.settings, entry.declared), entry.role is ContenderRole.LOCK
        reject_if(
            {
                SETTINGS_DIFFER: differs(self.settings, entry.declared),
                GRANTS_PAUSED: self.shared.is_paused and not entry.waits,
            }
        )
        if not entry.waits and not self._has_space(self.contenders, wants_all, settings):
            self.shared.record("try rejected", entry.holder)
            return None
        self.settings = settings
        self.contenders.append(contender := Contender(self.shared.grant(entry.ttl_ms, entry.holder), wants_all))
        self.settle()
        return self.position(contender)

    def _has_space(self, ahead: list[Contender], wants_all: bool, settings: Settings) -> bool:
        shares = all(each.holds and not each.wants_all for each in ahead)
        return not self.shared.is_paused and shares and len(ahead) < (1 if wants_all else settings.get("permits", 1))

    def configure(self, changes: Settings) -> None:
        super().configure(changes)
        if sum(each.holds for each in self.contenders) > changes["permits"]:
            self.shared.record("permits lowered below the holders")

    def settle(self) -> None:
        super().settle()
        for at, each in enumerate(self.contenders):
            if not each.holds and self._has_space(self.contenders[:at], each.wants_all, self.settings):
                each.holds = True
                self.shared.record("permit granted", each.lease.holder)


class Barrier(WaitQueue):
    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self.passed: dict[Contender, int] = {}
        """The rank of each party that has passed, while its lease lasts."""

    def find(self, lease_id: int) -> Contender | None:
        return next((each for each in (*self.contenders, *self.passed) if each.lease.id == lease_id), None)

    def position(self, contender: Contender) -> Position:
        return Position(self.passed[contender], True) if contender.holds else super().position(contender)

    def enter(self, entry: Enter) -> Position | None:
        settings = merged(self.settings, entry.declared)
        reject_if({SETTINGS_DIFFER: differs(self.settings, entry.declared), SETTING_MISSING: not settings})
        if not entry.waits and len(self.contenders) + 1 < settings["parties"]:
            self.shared.record("try rejected", entry.holder)
            return None
        self.settings = settings
        self._ask_all_again()
        self.contenders.append(party := Contender(self.shared.grant(entry.ttl_ms, entry.holder)))
        return self.confirm(party)

    def configure(self, changes: Settings) -> None:
        if changes != self.settings:
            self._ask_all_again()
        super().configure(changes)

    def _ask_all_again(self) -> None:
        for each in self.contenders:
            each.has_confirmed = False

    def confirm(self, contender: Contender) -> Position:
        if not contender.holds:
            contender.has_confirmed, contender.lease.renewed_ms = True, self.shared.now_ms
            cohort = [each for each in self.contenders if each.has_confirmed]
            if len(cohort) == self.settings.get("parties") and not self._discount_silent(cohort):
                for rank, party in enumerate(cohort):
                    party.holds, self.passed[party] = True, rank
                    self.contenders.remove(party)
                    self.shared.record("barrier passed", party.lease.holder, rank)
        return self.position(contender)

    def _discount_silent(self, cohort: list[Contender]) -> bool:
        silent = [each for each in cohort if self.shared.now_ms - each.lease.renewed_ms > 2_000]
        for each in silent:
            each.has_confirmed = False
            self.shared.record("silent party discounted", each.lease.holder)
        return bool(silent)

    def settle(self) -> None:
        super().settle()
        self.passed = {party: rank for party, rank in self.passed.items() if party.lease.id in self.shared.leases}
