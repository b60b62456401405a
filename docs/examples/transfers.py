"""Moves money between accounts. Each transfer is applied exactly once, even after a crash.

python transfers.py

With STORAGE_PATH, a new cluster restores the last upload, and the script repeats the later transfers. To adapt it:

- Credit with `kv.send`. With `credit.remote(...)`, the retry of a transfer that died before its commit credits again.
- Send before you change anything, because an exception, as for an invalid receiver, undoes nothing.
- Let `credit` accept every amount. A credit that raises stays in transit, until you remove the message.
- Remove the ids that no run can repeat: `outcomes` grows with each order, and counts towards the store's quota.
"""

import os
import random
import time

import ray

from raft_actors import kv

NAMES = ["ann", "bob", "eve", "joe"]


@kv.durable(store="bank")
class Account:
    def __init__(self, name):
        self.balance = 1000
        self.outcomes = kv.Table()  # by the transfer's id

    def transfer(self, transfer_id, receiver, amount):
        if transfer_id in self.outcomes:
            return "skipped"
        if amount > self.balance:
            self.outcomes[transfer_id] = "refused"  # or the next run could make this transfer
            return "refused"
        kv.send(kv.entities(Account, "accounts")[receiver].credit, amount)  # first, because this line can raise
        self.outcomes[transfer_id] = "made"
        self.balance -= amount  # in the same commit as the message
        return "made"

    def credit(self, amount):
        self.balance += amount

    def read(self):
        return self.balance


def orders():
    """Stands for your file of orders: each run must give a transfer the same id."""
    draw = random.Random(7)
    for number in range(1, 61):
        time.sleep(0.05)
        yield f"order-{number}", *draw.sample(NAMES, 2), draw.randint(1, 50)


ray.init()
kv.start("bank", storage_path=os.environ.get("STORAGE_PATH"))
accounts = kv.entities(Account, "accounts")

outcomes = []
for transfer_id, sender, receiver, amount in orders():
    outcomes.append(ray.get(accounts[sender].transfer.remote(transfer_id, receiver, amount)))
    if outcomes[-1] == "refused":
        print(transfer_id, "refused")
    if len(outcomes) % 10 == 0:
        print(outcomes.count("made"), "made,", outcomes.count("skipped"), "skipped")

accounts.wait_until_delivered()  # a credit arrives a moment after its transfer has returned
balances = ray.get([accounts[name].read.remote() for name in NAMES])
print("balances", balances, "sum", sum(balances))
accounts.stop()
kv.shutdown("bank")
