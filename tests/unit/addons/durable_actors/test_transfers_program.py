"""The manual's transfers, on a store in memory. tests/integration/cluster/test_programs.py kills the program on Ray."""

from __future__ import annotations

import contextlib
import itertools
import traceback
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.entities import routes
from raft_actors.kv.calls import Calls
from raft_actors.kv.testing import ManualClock
from tests.support.repository.blocks import DOCS

PROGRAM = DOCS / "examples" / "transfers.py"

pytestmark = pytest.mark.usefixtures("kv_store")


def result_of(calls: Any) -> Any:
    return [each.result() for each in calls] if isinstance(calls, list) else calls.result()


def run(balance: int) -> list[str]:
    """Runs the program without Ray and without its pauses, with this opening balance. Returns its lines."""
    source, lines = PROGRAM.read_text(), list[str]()
    for old, new in [("import ray\n", ""), ("time.sleep(0.05)", ""), ("balance = 1000", f"balance = {balance}")]:
        assert old in source
        source = source.replace(old, new)
    names = {
        "__name__": "__main__",
        "ray": SimpleNamespace(init=lambda: None, get=result_of),
        "print": lambda *values: lines.append(" ".join(map(str, values))),
    }
    exec(source, names)
    return lines


def test_a_refused_transfer_neither_ends_the_run_nor_is_made_by_the_next_run() -> None:
    *first, balances = run(20)
    assert any(line.endswith("refused") for line in first)
    assert balances.endswith("sum 80")
    assert run(20)[-2:] == ["0 made, 60 skipped", balances]


def accounts_of(*, sends_first: bool = True) -> Any:
    """Deploys the program's class, or one whose `transfer` sends last."""
    source, names = PROGRAM.read_text().partition("def orders")[0], {"__name__": "__main__"}
    if not sends_first:
        send = next(line for line in source.splitlines(keepends=True) if "kv.send(" in line)
        source = source.replace(send, "").replace('        return "made"', send + '        return "made"')
    exec(source, names)
    return kv.entities(names["Account"], "accounts", idle_s=0)  # type: ignore[arg-type]


def balances_of(accounts: Any, *names: str) -> list[int]:
    return [accounts[name].read.remote().result() for name in names]


@pytest.mark.parametrize("receiver", [42, ""])
def test_a_transfer_to_an_invalid_id_changes_nothing(receiver: Any) -> None:
    accounts = accounts_of()
    with pytest.raises(kv.InvalidArgument, match="no id"):
        accounts["ann"].transfer.remote("order", receiver, 100).result()
    assert accounts["ann"].transfer.remote("order", "bob", 100).result() == "made"
    accounts.wait_until_delivered()
    assert balances_of(accounts, "ann", "bob") == [900, 1100]


@pytest.mark.slow(except_cases=2)
@pytest.mark.parametrize("sends_first", [True, False])
@pytest.mark.parametrize("loses", ["requests", "answers"])
@pytest.mark.parametrize("stalled_count", [1, 3])
def test_the_sum_stays_through_a_stall_at_every_step_of_a_transfer(
    kv_clock: ManualClock, monkeypatch: pytest.MonkeyPatch, sends_first: bool, loses: str, stalled_count: int
) -> None:
    """From some request on, `stalled_count` requests of the hosts time out. Each transfer is its host's first send."""
    accounts, wait, submit = accounts_of(sends_first=sends_first), Calls.wait, Calls.submit
    stalls: list[bool] = []

    def stalling_wait(calls: Calls, request: Any, *timeout_s: Any) -> Any:
        is_of_the_clock = any(each.name == "_read_versions" for each in traceback.extract_stack(limit=4))
        if is_of_the_clock or not (stalls and stalls.pop(0)):
            return wait(calls, request, *timeout_s)
        if loses == "answers":
            wait(calls, request, *timeout_s)
        raise kv.Timeout("the store stalls")

    def stalling_submit(calls: Calls, *arguments: Any) -> Any:
        if not (stalls and stalls.pop(0)):
            return submit(calls, *arguments)
        (future := Future[None]()).set_exception(kv.Timeout("the store stalls"))
        return future

    monkeypatch.setattr(Calls, "wait", stalling_wait)
    monkeypatch.setattr(Calls, "submit", stalling_submit)
    monkeypatch.setattr(routes, "UNCHECKED_S", 0)
    route = accounts._route
    for step in itertools.count():
        ann, bob, plan = f"ann {step}", f"bob {step}", route.plan(is_fresh=True)
        route._plan, stalls[:] = None, [False] * step + [True] * stalled_count
        with contextlib.suppress(kv.Timeout):
            route.submit(plan, ann, "transfer", (("order", bob, 100), {})).result()
        kv_clock.advance(0)
        has_stalled, stalls[:] = stalls.count(True) < stalled_count, []
        accounts[ann].transfer.remote("order", bob, 100).result()  # as the next run does
        kv_clock.advance(60)
        assert balances_of(accounts, ann, bob) == [900, 1100], step
        if not has_stalled:
            break
    assert step > 10, "a transfer activates two entities"
