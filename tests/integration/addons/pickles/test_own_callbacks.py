"""Objects of real libraries that keep callbacks to themselves, which the check of holders must accept."""

from __future__ import annotations

from typing import Any

import pytest

from raft_actors import kv

pytestmark = [pytest.mark.libraries, pytest.mark.usefixtures("kv_store")]
expiringdict = pytest.importorskip("expiringdict")
statemachine = pytest.importorskip("statemachine")


class Light(statemachine.StateMachine):  # type: ignore[misc, name-defined]
    green, red = statemachine.State(initial=True), statemachine.State()
    switch = green.to(red) | red.to(green)
    stops = 0

    def on_enter_red(self) -> None:
        self.stops += 1


def test_an_expiring_dict_from_init_survives_restarts() -> None:
    @kv.durable
    class Cache:
        def __init__(self) -> None:
            self.seen = expiringdict.ExpiringDict(max_len=2, max_age_seconds=3600)

        def add(self, key: str) -> Any:
            self.seen[key] = True
            return "".join(dict(self.seen.items()))

    assert [Cache().add(key) for key in "abc"] == ["a", "ab", "bc"]


def test_a_state_machine_from_init_survives_restarts() -> None:
    @kv.durable
    class Crossing:
        def __init__(self) -> None:
            self.light = Light()

        def switch(self) -> Any:
            self.light.send("switch")
            return self.light.current_state_value, self.light.stops

    assert [Crossing().switch() for _ in range(3)] == [("red", 1), ("green", 1), ("red", 2)]
