"""Judges the final state of the accounts by what their caller has seen.

Each call debits one account, and sends a message that credits the same amount: at once to another account, or by a
timer to the same one. The call's outcome says how often the debit may be in the final state. The credit must be there
exactly as often as the debit. A gift comes from an entity that is deleted, and so leaves only its credit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

OPENING_BALANCE: Final = 1000
DEBIT: Final = "debit"
CREDIT: Final = "credit"

TRANSFERS, TIMERS, STREAMS, DELETIONS = "transfers", "timers", "streams", "deletions"
GIFTS, LAST_GIFTS = "gifts", "gifts with a self-deletion"

ACKNOWLEDGED: Final = "acknowledged"
UNFLUSHED: Final = "acknowledged after the lost cluster's last flush"
UNKNOWN: Final = "with an unknown outcome"
NOT_DONE: Final = "not done"
DEBITS: Final = {ACKNOWLEDGED: (1,), UNFLUSHED: (0, 1), UNKNOWN: (0, 1), NOT_DONE: (0,)}
"""How often a call with each outcome may have taken effect."""


@dataclass(slots=True)
class Call:
    """One call of the load. Its number is its position among all calls."""

    sender: str
    receiver: str
    amount: int
    outcome: str = UNKNOWN
    kind: str = TRANSFERS
    items: Sequence[str] = ()
    """What a stream has sent."""


def faults(calls: Sequence[Call], accounts: Mapping[str, tuple[int, Sequence[tuple[str, int]]]]) -> Iterator[str]:
    """Yields the violated checks. `accounts`: each one's balance and ledger, once no message waits."""
    total, expected_total = sum(balance for balance, _ in accounts.values()), OPENING_BALANCE * len(accounts)
    if total != expected_total:
        yield f"the sum of the balances is {total:,}, and not {expected_total:,}"
    entries = Counter((name, *entry) for name, (_, ledger) in accounts.items() for entry in ledger)
    balances = dict.fromkeys(accounts, OPENING_BALANCE)
    for number, call in enumerate(calls):
        debits, credits = entries.pop((call.sender, DEBIT, number), 0), entries.pop((call.receiver, CREDIT, number), 0)
        if len(set(call.items)) > 1 or (call.kind == STREAMS and call.outcome == ACKNOWLEDGED and len(call.items) != 2):
            yield f"stream {number} has the wrong items: {call}"
        if call.kind in (GIFTS, LAST_GIFTS) and credits not in DEBITS[call.outcome]:
            yield f"gift {number} has {credits} credits: {call}"
        if call.kind in (GIFTS, LAST_GIFTS, DELETIONS):
            continue
        if debits not in DEBITS[call.outcome] or credits != debits:
            yield f"call {number} has {debits} debits and {credits} credits: {call}"
        balances[call.sender] -= debits * call.amount
        balances[call.receiver] += credits * call.amount
    for name, kind, number in entries:
        yield f"the account {name} has a {kind} of call {number}, which no call has asked for"
    for name, (balance, _) in accounts.items():
        if balance != balances[name]:
            yield f"the account {name} has {balance:,}, and its ledger gives {balances[name]:,}"
