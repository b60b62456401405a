"""A randomised test of the client batcher: several clients, with lost, delayed and duplicated calls and expiring
sessions.

A successful operation must have been applied once, a "not_done" one never, and an "unknown" one at most once. Only an
"unknown" one may be applied after a later write of its key. After the faults stop, the next operation must finish soon.
Each `Rig` is one batcher with a manual clock.
"""

from __future__ import annotations

import random
from collections import Counter

import pytest

from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import OperationKind, ServerCall
from raft_actors.core.types import WriteClass
from raft_actors.protocol.application_messages import LogFull, Overloaded
from raft_actors.server.settings import SessionLimits
from tests.support.client.world import FakeGroup, Rig, applied

EFFECTS = ("deliver", "lose", "mute", "fail", "break", "reject", "hold")
STEPS = 40
SOON_MS = 8_000
"""Longer than any attempt timeout that a client may have learned."""


class Scenario:
    """Several clients of one group, and the operations that they submitted."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.sessions = SessionLimits(
            commands_max=rng.choice((1, 4, 16, 32_768)),
            result_bytes_max=rng.choice((1, 10, 8 << 20)),
            sessions_max=rng.choice((1, 2, 3, 100_000)),
            idle_ms_max=rng.choice((500, 5_000, 3_600_000)),
        )
        self.group = FakeGroup(rng.choice((1, 3, 5)), sessions=self.sessions)
        self.group.caller_count = (1, 4, 64)[seed % 3]
        self.group.election_ms = (600, 20)[seed // 3 % 2]
        self.rigs = [
            Rig(self.group, limits=self._limits(), seed=seed, first_id=1 + number * 1_000_000)
            for number in range(rng.choice((1, 2, 3)))
        ]
        self.asked: list[tuple[bytes, Rig, int]] = []
        """Command, client, number of the operation."""
        self.keys: dict[bytes, list[str]] = {}
        """The keys of each command."""
        self.left: list[ServerCall] = []
        """Sent calls with commands, which the network may duplicate."""

    def _limits(self) -> ClientLimits:
        return ClientLimits(
            window_commands_max=self.rng.choice((self.sessions.commands_max, 32_768)),
            batch_count_max=self.rng.choice((1, 3, 1024)),
            calls_in_flight_max=self.rng.choice((1, 2, 4)),
            session_idle_ms=self.rng.choice((400, 3_000, 1_800_000)),
        )

    def ask(self, rig: Rig, timeout_ms: int, *, blocks: bool = False) -> int:
        command = b"%d" % len(self.asked)
        self.keys[command] = keys = self.rng.sample("abcd", self.rng.choice((0, 1, 1, 2)))
        if blocks:
            number = rig.submit_directly(command, timeout_ms, is_revoked=self.rng.random() < 0.4, keys=keys)
        else:
            number = rig.submit(command, timeout_ms, keys, is_exempt=self.rng.random() < 0.3)
        self.asked.append((command, rig, number))
        return number

    def randomise_faults(self, rig: Rig) -> None:
        """Draws new weights for what the network does to this client's calls."""
        weights = [3, *(self.rng.choice((0, 1, 5)) for _ in EFFECTS[1:])]

        def effect(call: ServerCall) -> str:
            [drawn] = self.rng.choices(EFFECTS, weights)
            if call.kind is OperationKind.COMMAND and drawn != "reject":
                self.left.append(call)
            return drawn

        rig.effect = effect

    def random_step(self) -> None:
        rng, group, rig = self.rng, self.group, self.rng.choice(self.rigs)
        match rng.choice(
            ("ask", "ask", "ask", "block", "block", "elect", "wait", "reject", "deliver", "copy", "randomise_faults")
        ):
            case "ask":
                for _ in range(rng.choice((1, 1, 3, 12))):
                    self.ask(rig, rng.choice((200, 1_000, 5_000, 60_000)))
            case "block":
                for _ in range(3):
                    self.ask(rig, rng.choice((200, 5_000)), blocks=True)
                    rig.pass_time(rng.choice((1, 1_000)))
            case "elect":
                group.elect(rng.choice([None, *group.members]))
            case "wait":
                group.stamp_ms += rng.choice((10, 400, 4_000, 3_600_000))
            case "reject":
                group.rejection = rng.choice((None, Overloaded(), LogFull(is_disk=True, why="")))
                group.rejected_classes = rng.choice(({WriteClass.ORDINARY}, set(WriteClass)))
            case "deliver":
                rng.shuffle(rig.held)
                rig.deliver_held()
            case "copy" if self.left:
                copied = rng.choice(self.left)
                group.submit(copied.member_id, copied.data)
            case _:
                self.randomise_faults(rig)
        for each in self.rigs if rng.random() < 0.6 else ():
            each.pass_time(rng.choice((1, 20, 100, 500, 2_000, 11_000)))

    def late_writes(self) -> list[bytes]:
        """Returns the commands that succeeded, but were applied after a later write of the same client and key."""
        newest: dict[tuple[int, str], int] = {}
        late: list[bytes] = []
        for command in applied(self.rigs[0]):
            _, rig, number = self.asked[int(command)]
            for key in self.keys[command]:
                if newest.setdefault((id(rig), key), number) <= number:
                    newest[id(rig), key] = number
                elif isinstance(rig.result(number), bytes):
                    late.append(command)
        return late

    def heal(self) -> None:
        """Elects a leader and ends all open calls."""
        self.group.rejection = None
        self.group.elect(0)
        for rig in self.rigs:
            rig.effect = lambda _: "deliver"
            for number in rig.batcher._calls.keys() - {call.number for call in rig.held}:
                rig.batcher.answered(number, None, rig.now_ms)
            rig.deliver_held()


@pytest.mark.slow(except_cases=1)
@pytest.mark.long
@pytest.mark.parametrize("first", range(0, 60, 20))
def test_each_operation_ends_and_its_outcome_is_true(first: int) -> None:
    direct_count = 0
    for seed in range(first, first + 20):
        scenario = Scenario(seed)
        for _ in range(STEPS):
            scenario.random_step()
        scenario.heal()
        for rig in scenario.rigs:
            number = scenario.ask(rig, 60_000)
            rig.pass_time(SOON_MS)
            assert number in rig.outcomes, f"seed {seed}: all is well, and a client stands still"
        for rig in scenario.rigs:
            rig.pass_time(70_000)
        for call in scenario.left:
            scenario.group.submit(call.member_id, call.data)
        times = Counter(applied(scenario.rigs[0]))
        for command, rig, number in scenario.asked:
            result = rig.result(number)
            expected = {1} if isinstance(result, bytes) else {0, 1} if result.outcome == "unknown" else {0}
            assert times[command] in expected, f"seed {seed}: {command!r} ended as {result!r}"
        assert not scenario.late_writes(), f"seed {seed}"
        direct_count += sum(rig.direct_count for rig in scenario.rigs)
    assert direct_count > 20
