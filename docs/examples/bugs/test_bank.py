"""A state machine whose snapshot forgets which transfers are done: pytest --tb=short test_bank.py

Ordinary tests rarely restore a snapshot, but many runs of `explore` take frequent ones. A restored member applies a
repeated transfer again. Its results then differ from the others', so `explore` raises a `Counterexample` that
reports `PeerFailed`, even if no caller has noticed.
"""

import asyncio
import contextlib
import json

import raft_actors


class Bank:
    def __init__(self):
        self.balance, self.done = 0, []

    def apply(self, index, command):
        if command.decode() not in self.done:
            self.done.append(command.decode())
            self.balance += 1
        return b"%d" % self.balance

    def query(self, request):
        return b"%d" % self.balance

    def snapshot(self):
        yield json.dumps({"balance": self.balance}).encode()

    def restore(self, chunks):
        vars(self).update(json.loads(b"".join(chunks)))


async def pay(group, name):
    for number in range(10):
        while True:  # repeating a transfer is safe, since the bank knows its id
            with contextlib.suppress(raft_actors.OperationError):
                await group.submit(f"{name}-{number}".encode())
                break
        await asyncio.sleep(0.1)


def transfers(sim):
    sim.gather(pay(sim.connect("ann").aio, "ann"), pay(sim.connect("bob").aio, "bob"))
    sim.faults.heal()
    assert sim.connect().query(b"") == b"20"


def test_bank():
    raft_actors.explore(transfers, state_machine=Bank)


class CorrectedBank(Bank):
    def snapshot(self):
        yield json.dumps(vars(self)).encode()


def test_corrected_bank():
    raft_actors.explore(transfers, state_machine=CorrectedBank)
