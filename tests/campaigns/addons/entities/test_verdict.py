"""Tests that the check of the entities campaign detects each lost or repeated effect, and accepts what may happen."""

from __future__ import annotations

from typing import Any

import pytest

from tests.campaigns.addons.entities.verdict import (
    ACKNOWLEDGED,
    CREDIT,
    DEBIT,
    GIFTS,
    NOT_DONE,
    OPENING_BALANCE,
    STREAMS,
    UNFLUSHED,
    UNKNOWN,
    Call,
    faults,
)


def accounts_after(debits: int, credits: int, receiver: str) -> dict[str, Any]:
    """Ann's call 0 has moved 5, so many times."""
    ledgers: dict[str, Any] = {"ann": [(DEBIT, 0)] * debits, "bob": []}
    ledgers[receiver] += [(CREDIT, 0)] * credits
    return {
        name: (OPENING_BALANCE + sum(5 if kind == CREDIT else -5 for kind, _ in ledger), ledger)
        for name, ledger in ledgers.items()
    }


@pytest.mark.parametrize("receiver", ["ann", "bob"])
@pytest.mark.parametrize(
    ("outcome", "allowed"),
    [(ACKNOWLEDGED, [(1, 1)]), (NOT_DONE, [(0, 0)]), (UNKNOWN, [(0, 0), (1, 1)]), (UNFLUSHED, [(0, 0), (1, 1)])],
)
def test_an_outcome_allows_only_these_debits_and_credits(outcome: str, allowed: list[Any], receiver: str) -> None:
    calls, counts = [Call("ann", receiver, 5, outcome)], [(x, y) for x in range(3) for y in range(3)]
    assert [each for each in counts if not any(faults(calls, accounts_after(*each, receiver)))] == allowed


@pytest.mark.parametrize("credits", range(3))
def test_an_acknowledged_gift_has_one_credit(credits: int) -> None:
    accounts = {"bob": (OPENING_BALANCE, [(CREDIT, 0)] * credits)}
    assert any(faults([Call("ann", "bob", 5, ACKNOWLEDGED, GIFTS)], accounts)) == (credits != 1)


@pytest.mark.parametrize("items", ["aa", "ab", "a"])
def test_a_spliced_or_short_stream_is_found(items: str) -> None:
    calls = [Call("ann", "bob", 5, ACKNOWLEDGED, STREAMS, items)]
    assert any(faults(calls, accounts_after(1, 1, "bob"))) == (items != "aa")


def test_a_credit_of_another_account_is_found() -> None:
    found = list(faults([Call("ann", "bob", 5)], accounts_after(1, 1, "ann")))
    assert "the account ann has a credit of call 0, which no call has asked for" in found


def test_a_balance_that_differs_from_its_ledger_is_found() -> None:
    assert list(faults([], {"ann": (OPENING_BALANCE + 1, [])})) == [
        "the sum of the balances is 1,001, and not 1,000",
        "the account ann has 1,001, and its ledger gives 1,000",
    ]
