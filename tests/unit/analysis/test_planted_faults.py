"""The check finds the faults of a store, and convicts no correct one.

Each call runs in a simulation, between reads of all keys. That true run must be OK. Its rows are then edited into the
answers of a faulty store, and the table says which of those runs must be ILLEGAL. Each other fault either leaves
answers that a correct store could give, or is on the manual's list.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest
from click.testing import CliRunner

from raft_actors import analysis, kv, simulate
from raft_actors.analysis import Judgement, Run
from raft_actors.analysis.__main__ import main
from raft_actors.analysis.answers import was_anything_lost
from raft_actors.analysis.checker.call_table import rows_of
from raft_actors.kv.server import keyspace
from raft_actors.recording.schema import WRITE_OPS, Row

pytestmark = pytest.mark.cpu_only

A, B, N = KEYS = ("k/a", "k/b", "k/n")
OTHER: Final = "unrelated"
DAY_S: Final = 86_400
MISSING: Final = [0, None]


def rows_by_client(run: Run) -> dict[str, list[Row]]:
    return {str(client): list(rows_of(ops)) for client, ops in run.ops.groupby("client")}


def judged(run: Run, rows: dict[str, list[Row]]) -> Judgement:
    ops = analysis.frame_from_rows("ops", [row for each in rows.values() for row in each])
    return analysis.check_run(replace(run, ops=ops)).judgement


@contextmanager
def timing_out(sim: Any, method: str) -> Iterator[None]:
    """The store executes the block's call, but the caller never learns that."""
    sim.faults.drop(reply=1, dst="call", method=None if method == "all" else method)
    with pytest.raises((kv.Timeout, kv.NoQuorum)):
        yield
    sim.faults.heal()


# -- the faults -------------------------------------------------------------------------------------------------------


class Given(NamedTuple):
    """The present version of A, and a lease that outlasts the run."""

    version: int
    lease: Any

    @property
    def holds(self) -> Any:
        return kv.version_of(A) == self.version


def true_run(call: Callable[[Any, Given], object], lost_replies: str | None = None) -> Run:
    """Each step has its own client, whose label finds the step's row."""
    with simulate(members=1) as sim:
        store = sim.connect("call", timeout_s=1)
        versions = sim.connect("first").put_many({A: "old", B: "old", N: 1, OTHER: 1, "decoy": 1})
        sim.connect("before").get_many(KEYS)
        sim.connect("decoy").delete("decoy")
        lease = sim.connect("lease").lease()
        with timing_out(sim, lost_replies) if lost_replies else suppress(kv.VersionMismatch):
            call(store, Given(versions[A], lease))
        # Queues take write numbers too. Without such a gap, the versions alone would rule out every removal.
        sim.connect("gap").queue("gap").put_nowait_batch(range(5))
        sim.connect("after").get_many([*KEYS, OTHER])
        sim.connect("later").put_many(dict.fromkeys(KEYS, "later"))
        sim.connect("last").get_many(KEYS)
    return sim.run


def plant(fault: str, rows: dict[str, list[Row]]) -> None:
    before, after, last = (rows[step][0]["parts"] for step in ("before", "after", "last"))
    changed = [key for key in KEYS if after[key] != before[key]]
    match fault:
        case "lost":
            after |= before
        case "halved" if len(changed) > 1:
            after[changed[-1]] = before[changed[-1]]
        case "repeated":  # once more, after the later write
            last |= {key: [after[key][0] and after[key][0] + 100, after[key][1]] for key in changed}
        case "vanished":  # the call's values are gone at once
            after |= dict.fromkeys(changed, MISSING)
        case "stale":  # the call was answered as if an acknowledged delete had not happened
            key = N if changed == [N] else A
            rows["decoy"][0]["key"] = key
            if key not in changed:
                after[key] = MISSING
        case "unrelated":
            after[OTHER] = MISSING


FAULTS: Final = ("lost", "halved", "repeated", "vanished", "stale", "unrelated")
CORRECT: Final = "a correct store could answer so"
# The others are phrases from the manual's list.
ATOMICITY: Final = "The atomicity of a commit or `delete_prefix` that timed out"
OTHER_KEYS: Final = "its conditions on keys that it does not write"
BRANCH: Final = "whether it was right to take `otherwise`"
CONDITIONS: Final = "Conditions other than `version_of(key) == n`"
LEASE: Final = "The loss of a key that has a lease"
SUMS: Final = "A counter's arithmetic"
COUNTS: Final = "The numbers that `count` and `delete_prefix` return"


class Case(NamedTuple):
    call: Callable[[Any, Given], object]
    passes: dict[str, str] = {}  # noqa: RUF012
    """The faults that are not found, each with its reason."""
    passes_timed_out: dict[str, str] = {}  # noqa: RUF012
    """Those that also pass if the call times out, besides the loss of its whole effect."""


def transfer(transaction: Any) -> None:
    transaction.put(A, transaction.get(A) + "+")
    transaction.put(B, "new", ttl_s=DAY_S)


def add_and_put(store: Any, given: Given) -> None:
    with store.transaction() as transaction:
        transaction.add(store.counter(N), 2)
        transaction.put(A, "new", if_version=given.version)


BLIND: Final = {"stale": CORRECT}
"""For a call whose effect and answer do not depend on what was there."""
BOTH: Final = {A: "new", B: "new"}
FAILS: Final = kv.version_of(A) == 0
CASES: Final = {
    "get": Case(lambda store, _: store.get(A)),
    "get lease": Case(lambda store, _: store.get(A, consistency="lease")),
    "get stale": Case(lambda store, _: store.get(A, consistency="stale"), {"stale": CORRECT}),
    "get_versioned": Case(lambda store, _: store.get_versioned(A)),
    "get_many": Case(lambda store, _: store.get_many(KEYS)),
    "scan": Case(lambda store, _: store.scan("k/")),
    "scan_iter": Case(lambda store, _: list(store.scan_iter("k/", limit=2))),
    "contains": Case(lambda store, _: A in store),
    "wait_for": Case(lambda store, _: store.wait_for(A)),
    "watch": Case(lambda store, _: store.watch("k/", silence_s=2).close()),
    "count": Case(lambda store, _: store.count("k/"), {"stale": COUNTS}),
    "put": Case(lambda store, _: store.put(A, "new"), BLIND),
    "put ttl": Case(lambda store, _: store.put(A, "new", ttl_s=DAY_S), BLIND),
    "put if_version": Case(lambda store, given: store.put(A, "new", if_version=given.version)),
    "put rejected": Case(lambda store, _: store.put(A, "new", if_version=0), {}, BLIND),
    "put lease": Case(lambda store, given: store.put(A, "new", lease=given.lease), BLIND | {"vanished": LEASE}),
    "append": Case(lambda store, _: store.append(A, "+")),
    "delete": Case(lambda store, _: store.delete(A), {}, BLIND),
    "delete if_version": Case(lambda store, given: store.delete(A, if_version=given.version), {}, BLIND),
    "delete_prefix": Case(lambda store, _: store.delete_prefix("k/"), {"stale": COUNTS}, {"halved": ATOMICITY}),
    "counter": Case(lambda store, _: store.counter(N).add(2), {}, {"stale": SUMS}),
    "put_many": Case(lambda store, _: store.put_many(BOTH), BLIND),
    "put_many ttl": Case(lambda store, _: store.put_many(BOTH, ttl_s=DAY_S), BLIND),
    "commit": Case(lambda store, given: store.commit(compare=given.holds, then=BOTH, ttl_s=DAY_S)),
    "commit compares": Case(lambda store, given: store.commit(compare=given.holds)),
    "commit deletes": Case(
        lambda store, given: store.commit(compare=given.holds, then={A: "new", B: kv.MISSING}),
        {},
        {"halved": ATOMICITY},
    ),
    "commit other key": Case(
        lambda store, given: store.commit(compare=given.holds, then={B: "new"}), {}, {"stale": OTHER_KEYS}
    ),
    "commit value": Case(
        lambda store, _: store.commit(compare=kv.value_of(A) == "old", then=BOTH), {"stale": CONDITIONS}
    ),
    "commit fails": Case(lambda store, _: store.commit(compare=FAILS, then=BOTH), {}, BLIND),
    "commit takes then": Case(lambda store, given: store.commit(compare=given.holds, then=BOTH, otherwise={N: 0})),
    "commit takes otherwise": Case(
        lambda store, _: store.commit(compare=FAILS, then={A: "then"}, otherwise=BOTH), {}, {"stale": BRANCH}
    ),
    "transact": Case(lambda store, _: store.transact(transfer)),
    "transaction": Case(add_and_put),
}


@pytest.mark.slow(except_cases=9)
@pytest.mark.parametrize("name", CASES)
def test_a_planted_fault_is_found_unless_the_table_says_why_not(name: str) -> None:
    case = CASES[name]
    answered = true_run(case.call)
    assert passing_faults(answered) == set(case.passes)

    is_write = answered.ops.query("client == 'call'")["op"].isin(WRITE_OPS).any()
    timed_out = true_run(case.call, lost_replies="submit" if is_write else "all")
    expected = {*case.passes, *case.passes_timed_out} if is_write else {"stale"}
    assert passing_faults(timed_out) - {"lost"} == expected


def passing_faults(run: Run) -> set[str]:
    assert analysis.check_run(run).judgement is Judgement.OK
    true_rows, passing = rows_by_client(run), set()
    for fault in FAULTS:
        plant(fault, rows := deepcopy(true_rows))
        if rows != true_rows and judged(run, rows) is not Judgement.ILLEGAL:
            passing.add(fault)
    return passing


def test_the_docstring_lists_each_fault_that_passes() -> None:
    section = " ".join((analysis.check_run.__doc__ or "").partition("The check cannot see:")[2].split())
    reasons = {reason for case in CASES.values() for reason in (case.passes | case.passes_timed_out).values()}
    assert [reason for reason in reasons - {CORRECT} if reason not in section] == []


# -- keys that go without a row ---------------------------------------------------------------------------------------


def puts_after_delete_prefix(sim: Any, store: Any) -> None:
    store.put_many({f"k/{number}": 0 for number in range(9)})
    store.delete_prefix("k/")
    store.put_many({f"k/{number}": 1 for number in range(4, 9)})


def a_write_between_the_steps_of_delete_prefix(sim: Any, store: Any) -> None:
    store.put_many({f"k/{number}": 0 for number in range(9)})
    deleting = sim.spawn(sim.connect().aio.delete_prefix("k/"))
    while "k/0" in store:
        pass
    store.commit(then={"k/7": kv.MISSING})
    store.put("k/8", 1)
    assert not deleting.done()
    assert sim.gather(deleting) == [7]


def a_lease_ends_before_the_ttl(sim: Any, store: Any) -> None:
    with store.lease() as lease, store.transaction() as transaction:
        transaction.put(A, 1, ttl_s=DAY_S, lease=lease)
        transaction.put(B, 1, ttl_s=DAY_S)
    with store.lease() as lease:
        store.put(N, 1, ttl_s=DAY_S, lease=lease)


def several_ttls_in_a_transaction(sim: Any, store: Any) -> None:
    with store.transaction() as transaction:
        transaction.put(A, 1, ttl_s=1)
        transaction.put(B, 1, ttl_s=DAY_S)
        transaction.put("k/stays", 1)
        transaction.add(store.counter(N))


def updates_inherit_an_expiry(sim: Any, store: Any) -> None:
    store.put_many({A: "a", B: 1, N: 1, "k/put": "a", "k/transact": "a"}, ttl_s=1)
    for key in (A, "k/put", "k/transact"):
        store.append(key, "b")
    store.counter(B).add()
    store.put("k/put", "stays")
    store.put("k/deleted", "a", ttl_s=1)
    store.delete("k/deleted")
    store.append("k/deleted", "stays")
    with store.transaction() as transaction:
        transaction.add(store.counter(N))
        transaction.put("k/transact", transaction.get("k/transact"))


def the_answer_comes_after_the_expiry(sim: Any, store: Any) -> None:
    store.put(B, 1, ttl_s=DAY_S)
    with timing_out(sim, "submit"):
        store.put(A, 1, ttl_s=4, timeout_s=5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "kept_count"),
    [
        (puts_after_delete_prefix, 5),
        (a_write_between_the_steps_of_delete_prefix, 1),
        (a_lease_ends_before_the_ttl, 1),
        (several_ttls_in_a_transaction, 3),
        (updates_inherit_an_expiry, 3),
        (the_answer_comes_after_the_expiry, 1),
    ],
)
def test_a_removal_explains_only_the_keys_that_it_removes(
    monkeypatch: pytest.MonkeyPatch, program: Callable[[Any, Any], None], kept_count: int
) -> None:
    monkeypatch.setattr(keyspace, "STEP_WORK_MAX", 1)
    with simulate(members=1) as sim:
        program(sim, sim.connect("call"))
        sim.sleep(2)
        kept = sim.connect("last").scan("k/")
    run = sim.run
    assert (analysis.check_run(run).judgement, len(kept)) == (Judgement.OK, kept_count)
    for key in kept:
        rows = rows_by_client(run)
        del rows["last"][0]["parts"][key]
        assert judged(run, rows) is Judgement.ILLEGAL, key

    for cut_ns in run.ops.query("op == 'put'")["t_return"]:
        trimmed = replace(run, meta=run.meta | {"trimmed": {"ops": {"rows": 1, "until_ns": cut_ns + 1}}})
        assert analysis.check_run(trimmed).judgement is not Judgement.ILLEGAL

    as_in_2_3 = run.ops.assign(lifetimes_ms=None, version=run.ops["version"].mask(run.ops["op"] == "delete_prefix"))
    assert analysis.check_run(replace(run, ops=as_in_2_3)).judgement is Judgement.OK


def test_a_key_that_survives_a_later_step_of_delete_prefix_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace, "STEP_WORK_MAX", 1)
    assert passing_faults(true_run(CASES["delete_prefix"].call)) == {"stale"}


# -- operations that the check does not cover -------------------------------------------------------------------------


class Counter:
    def __init__(self) -> None:
        self.count = 0

    def apply(self, index: int, command: Any) -> Any:
        self.count += 1
        return command

    def query(self, request: Any) -> Any:
        return request

    def snapshot(self) -> bytes:
        return b""

    def restore(self, data: bytes) -> None:
        self.count = 0


def test_a_run_of_a_users_state_machine_is_unknown() -> None:
    with simulate(members=1, state_machine=Counter) as sim:
        sim.connect().submit(b"add")
    verdict = analysis.check_run(sim.run)
    assert (verdict.judgement, verdict.unchecked) == (Judgement.UNKNOWN, {"submit": 1})


@pytest.mark.parametrize(("has_put", "exit_code"), [(False, 3), (True, 0)])
def test_each_verdict_counts_what_it_does_not_cover(tmp_path: Path, has_put: bool, exit_code: int) -> None:
    with simulate(members=1, record_dir=str(tmp_path)) as sim:
        store = sim.connect()
        with store.lock("lock"):
            store.queue("jobs").put(1)
            store.queue("jobs").put(2)
        store.commit(compare=kv.value_of(A) == 1)
        store.commit(compare=kv.value_of(A) == 1, then=BOTH)
        store.get(A, consistency="stale")
        if has_put:
            store.put(A, 1)
    sentence = (
        "The check did not cover 7 operations: 2 queue.put, 1 acquire/wait (request), 1 release/end, 1 compare, "
        "1 commit, 1 stale get."
    )
    result = CliRunner().invoke(main, ["check", str(sim.run.path)])
    assert (result.exit_code, sentence in result.stdout.splitlines()) == (exit_code, True)
    assert sentence in [each.text for each in was_anything_lost(sim.run, analysis.check_run(sim.run))]
