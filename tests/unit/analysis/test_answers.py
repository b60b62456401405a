"""The answers at the top of a report claim no more than the run shows. The rows are written by hand."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from raft_actors import analysis
from raft_actors.analysis.answers import was_anything_lost, was_anything_slow
from raft_actors.analysis.frames import is_of_actors
from raft_actors.analysis.plots.figures import conditions
from raft_actors.recording.schema import ACTIVATION, FRAMES

S = 1_000_000_000
HEAD = ".durable/heads/cart"
X = "str:1:" + 32 * "0"
"""The fingerprint of every value."""
CART = {"key": "cart", "class_name": "Cart", "process": "1"}
NO_LOSS, NO_READS, INCOMPLETE = "No loss was found", "The run cannot tell: nothing", "The run cannot tell: the check"


def op(at_s: float, name: str, took_s: float = 0.01, **columns: Any) -> dict[str, Any]:
    times = {"t_invoke": round(at_s * S), "t_return": round((at_s + took_s) * S)}
    return {"op_id": f"{at_s}", "client": "c", "op": name, "status": "ok"} | times | columns


def put(at_s: float, key: str, version: int) -> dict[str, Any]:
    return op(at_s, "put", key=key, version=version, value=X, value_size=83)


def get(at_s: float, key: str, version: int, **columns: Any) -> dict[str, Any]:
    return op(at_s, "get", key=key, version=version, found=bool(version), value=X if version else None, **columns)


def commit(at_s: float, version: int, before: int) -> dict[str, Any]:
    return op(at_s, "commit", parts={HEAD: [version, X]}, conditions={HEAD: before}, found=True)


def run_of(ops: list[dict[str, Any]], meta: dict[str, Any] | None = None, **frames: Any) -> analysis.Run:
    made = {name: analysis.frame_from_rows(name, (frames | {"ops": ops}).get(name, [])) for name in FRAMES}
    whole = {"closed": True, "complete": True, "rows": {name: len(frame) for name, frame in made.items()}}
    return analysis.Run(path=Path("made"), meta=whole | (meta or {}), **made)


def lost(run: analysis.Run) -> list[str]:
    return [finding.text for finding in was_anything_lost(run, analysis.check_run(run))]


@pytest.mark.parametrize(
    ("ops", "headline"),
    [
        ([put(1, "a", 1), get(2, "a", 1)], NO_LOSS),
        ([], NO_READS),
        ([put(1, "a", 1)], NO_READS),
        ([get(0, "a", 0), put(1, "a", 1)], NO_READS),
        ([put(1, "a", 1), get(2, "b", 0)], NO_READS),
        ([put(1, "a", 1), get(1.005, "a", 1)], NO_READS),
        ([put(1, "a", 1), get(2, "a", 1, consistency="stale")], NO_READS),
        ([put(1, "a", 1), get(2, "a", 1), put(3, "a", 2)], NO_READS),
        ([get(0, HEAD, 0), commit(1, 1, 0)], NO_READS),
        ([commit(1, 1, 0), commit(2, 2, 1)], NO_LOSS),
        ([put(1, "a", 1), get(2, "a", 0)], "Yes."),
    ],
)
def test_only_a_write_that_was_seen_again_is_evidence(ops: list[dict[str, Any]], headline: str) -> None:
    assert lost(run_of(ops))[0].startswith(headline)


@pytest.mark.parametrize(
    ("others", "tone", "end"),
    [
        ([], "good", "every key was read again after its last write."),
        ([put(3, "b", 2)], "open", "the last write of 1 of 2 keys."),
        ([put(3, "b", 2), get(4, "b", 2)], "good", "every key was read again after its last write."),
        ([op(3, "delete", key="b", found=False)], "open", "the last write of 1 of 2 keys."),
        ([op(3, "delete", key="b", found=False), get(4, "b", 0)], "good", "was read again after its last write."),
        ([commit(3, 2, 0), commit(4, 3, 2)], "open", "the last write of 1 of 2 keys."),
        ([commit(3, 2, 0), commit(4, 3, 2), get(5, HEAD, 3)], "good", "every key was read again after its last write."),
    ],
)
def test_the_answer_is_green_only_if_every_key_was_read_again(
    others: list[dict[str, Any]], tone: str, end: str
) -> None:
    run = run_of([put(1, "a", 1), get(2, "a", 1), *others])
    headline = was_anything_lost(run, analysis.check_run(run))[0]
    assert (headline.tone, headline.text[-len(end) :]) == (tone, end)


@pytest.mark.parametrize("others", [[], [put(2, "b", 2), get(3, "b", 2)]], ids=["nothing read", "one key read"])
def test_the_answer_says_how_to_confirm_a_key(others: list[dict[str, Any]]) -> None:
    (advice,) = (text for text in lost(run_of([put(1, "a", 1), *others])) if text.startswith("To confirm"))
    assert "such as 'a'" in advice
    assert not any(text.startswith("To confirm") for text in lost(run_of([put(1, "a", 1), *others, get(4, "a", 1)])))


def test_the_answer_counts_the_keys_that_nobody_read() -> None:
    run = run_of([put(1, "a", 1), put(2, "b", 2), get(3, "a", 1)])
    assert lost(run)[1].startswith("1 of 2 keys of your program were seen after their last write. The run says nothing")


@pytest.mark.parametrize(
    ("meta", "headline"),
    [
        ({"closed": False}, INCOMPLETE),
        ({"other_clocks": ["ops"]}, NO_READS),
        ({"clock_bounds_ns": {"ops": S}}, NO_READS),
    ],
)
def test_missing_rows_or_uncertain_clocks_give_no_good_answer(meta: dict[str, Any], headline: str) -> None:
    assert lost(run_of([put(1, "a", 1), get(2, "a", 1)], meta))[0].startswith(headline)


@pytest.mark.parametrize("is_entity", [False, True])
@pytest.mark.parametrize(("loaded", "headline"), [(2, NO_LOSS), (7, NO_LOSS), (1, "Yes."), (0, INCOMPLETE)])
def test_a_restart_must_find_the_last_recorded_commit(loaded: int, headline: str, is_entity: bool) -> None:
    """The killed process has lost rows, such as that of version 7. The read before the kill is no evidence."""
    starts = [(0, "actor_start"), (5 * S, "actor_restart")]
    if is_entity:
        frames = {"calls": [CART | {"method": ACTIVATION, "t_start": at, "outcome": "returned"} for at, _ in starts]}
    else:
        events = [(at, kind, CART | {"process": kind, "sender": kind}) for at, kind in starts]
        frames = {"events": [{"time": at, "kind": kind, "details": details} for at, kind, details in events]}
    ops = [commit(1, 1, 0), commit(2, 2, 1), get(3, HEAD, 2), get(6, HEAD, loaded), put(7, "a", 8)]
    run = run_of(ops, {"clients_cut_off": 1}, **frames)
    verdict = analysis.check_run(run)
    assert (verdict.judgement is analysis.Judgement.ILLEGAL) == (loaded == 1)
    assert loaded != 1 or [call.op_id for call in verdict.order.calls] == ["2", "6"]
    said = lost(run)
    # The check leaves a killed actor's keys out. For a killed host of entities, it cannot decide.
    assert said[0].startswith(INCOMPLETE if is_entity and loaded == 7 else headline)
    assert ("1 of 1 restarts and activations found the last recorded commit." in said) == (loaded >= 2)
    assert said[1].startswith("At 6.0 s, the durable actor 'cart' had a state from before its last") == (loaded == 1)


def test_a_late_acknowledgement_hides_no_loss_and_an_overlapping_read_shows_none() -> None:
    late = commit(1, 1, 0) | {"t_return": 3 * S}
    for read_at_s, headline in ((4, "Yes."), (2.005, NO_READS)):
        assert lost(run_of([late, commit(2, 2, 1), get(read_at_s, HEAD, 1)], {"closed": False}))[0].startswith(headline)


def test_write_behind_is_doubted_although_the_killed_process_has_no_row_of_a_call() -> None:
    starts = [(0, "actor_start", "0"), (5 * S, "actor_restart", "1")]
    events = [{"time": at, "kind": kind, "details": CART | {"process": x, "sender": x}} for at, kind, x in starts]
    call = CART | {"method": "add", "t_start": 6 * S, "outcome": "returned", "write_behind": True, "checkpoint": 0}
    run = run_of([put(1, "a", 1), get(2, "a", 1)], events=events, calls=[call])
    assert lost(run)[0].startswith("Possibly. Cart (cart) uses write-behind")


@pytest.mark.parametrize(
    ("checkpoint", "has_unsent_rows", "headline"),
    [(1, False, NO_LOSS), (2, False, "Possibly. No commit is recorded for 1"), (1, True, "Possibly. Cart (cart) uses")],
)
def test_write_behind_may_lose_calls_without_a_restart(checkpoint: int, has_unsent_rows: bool, headline: str) -> None:
    """The actor is killed permanently, as at the end of its script."""
    details = CART | {"sender": "s", "has_unsent_rows": has_unsent_rows}
    call = {"method": "add", "t_start": S, "outcome": "returned", "write_behind": True, "checkpoint": checkpoint}
    sizes = {"bytes": 1, "attributes": {}, "result_bytes": 0}
    run = run_of(
        [put(1, "a", 1), get(2, "a", 1)],
        events=[{"time": 0, "kind": kind, "details": details} for kind in ("actor_start", "actor_last_seen")],
        calls=[CART | call],
        commits=[CART | {"t_start": S, "first_checkpoint": 1, "last_checkpoint": 1} | sizes],
    )
    assert lost(run)[0].startswith(headline)


def test_the_longest_wait_is_the_headline_and_a_call_without_an_answer_is_a_doubt() -> None:
    call = CART | {"method": "pay", "t_start": 3 * S, "outcome": "returned", "wait_ms": 0, "pickle_ms": 0}
    quick, slow = (call | {"run_ms": 3 * ms, "commit_ms": ms} for ms in (1, 500))
    for calls, tone, headline in (
        ([quick], "good", "No recorded wait took as long as a second."),
        ([quick, call | {"outcome": "unfinished"}], "open", "No recorded wait took as long as a second."),
        ([quick, slow], "open", "Yes. The slowest call took 2 s, 75 % running: Cart.pay (cart), at 3.0 s."),
    ):
        assert was_anything_slow(run_of([commit(1, 1, 0)], calls=calls))[0] == (tone, headline)


def test_what_an_actor_sends_to_the_store_is_not_the_programs_load() -> None:
    scan = op(2, "scan", parts={}, scanned={"prefix": ".durable/data/cart/", "start_after": None, "more": False})
    nameless = [op(3, "count"), op(3, "get_many"), op(3, "scan", status="not_done")]
    nameless += [op(3, name, conditions={}, parts={}, found=False) for name in ("compare", "commit")]
    of_actor = [get(0, HEAD, 0, value_size=83), commit(1, 1, 0), scan, *nameless]
    of_listing = [scan, op(3, "measure"), op(3, "expiries"), op(3, "scan_many")]
    own = [put(4, "my.durable/key", 2), op(6, "commit", parts={"a": [3, X]}), *nameless]
    # One process has both clients, and the program lists the actors with its own.
    rows = {"actor": of_actor, "own": own + of_listing}
    ops = run_of([row | {"op_id": f"{who}-7-{n}"} for who in rows for n, row in enumerate(rows[who], 1)]).ops
    assert set(ops.loc[~is_of_actors(ops), "op_id"]) == {f"own-7-{n + 1}" for n in range(len(own))}
    assert conditions(run_of(of_actor[:3])) == "made"


@pytest.mark.parametrize(
    ("waits_s", "expected"),
    [
        (
            {"get": 1.8, "put": 0.006},
            ["Reads had the longest gap, of 1.8 s, until 3.8 s. Meanwhile, the longest gap for writes was 6 ms."],
        ),
        (
            {"get": 0.2, "put": 0.5},
            [
                "Writes had an outage of 500 ms at 2.0 s. Meanwhile, the longest gap for reads was 200 ms.",
                "Writes had the longest gap, of 500 ms, until 2.5 s. Meanwhile, the longest gap for reads was 200 ms.",
            ],
        ),
        ({"get": 1.8, "put": 0.9}, ["The store's longest gap in its answers was 1.8 s, until 3.8 s."]),
        ({"get": 1.8}, ["The store's longest gap in its answers was 1.8 s, until 3.8 s."]),
    ],
    ids=["a reader is cut off", "writes wait", "both wait", "nobody writes"],
)
def test_a_gap_is_the_stores_unless_the_other_kind_was_answered(waits_s: dict[str, float], expected: list[str]) -> None:
    ops = [op(at_s, name, 0.001) for at_s in (1, 5) for name in waits_s]
    ops += [op(2, name, took_s) for name, took_s in waits_s.items()]
    said = [each.text.removeprefix("Yes. ") for each in was_anything_slow(run_of(ops))]
    assert [text for text in said if "gap" in text or "outage" in text] == expected


def host_event(at_s: float, kind: str, sender: str, host: int = 0, generation: str = "g") -> dict[str, Any]:
    details = {"key": ".entities/chat", "class_name": "Session", "host": host, "generation": generation}
    if kind == "actor_last_seen":
        details = {"has_unsent_rows": False}
    return {"time": round(at_s * S), "kind": kind, "details": details | {"sender": sender}}


START, STOP, SEEN = "host_start", "host_stop", "actor_last_seen"
DIED = "Host 0 of Session (chat) died"


@pytest.mark.parametrize(
    ("events", "t_end", "expected"),
    [
        (
            [(3, SEEN, "a"), (5, START, "b"), (19, SEEN, "b")],
            20,
            [f"Yes. {DIED} at 3.0 s, and was then down for up to 2 s."],
        ),
        (
            [(2, START, "b"), (3, SEEN, "b")],
            20,
            [f"Yes. {DIED} 2 times, once at 3.0 s, and was then down for up to 17 s, until the run ended."],
        ),
        ([(3, SEEN, "a"), (19, SEEN, "a")], 20, []),  # it was only silent
        ([(3, SEEN, "a")], None, []),  # it may have continued, in a run that is still open
        ([(2, START, "b", 0, "new"), (3, STOP, "a"), (4, SEEN, "a"), (19, SEEN, "b")], 20, []),  # a deployment
    ],
)
def test_the_first_screen_names_the_death_of_a_host(events: list[Any], t_end: int | None, expected: list[str]) -> None:
    run = run_of([], {"t_end": t_end and t_end * S}, events=[host_event(*x) for x in [(1, START, "a"), *events]])
    assert [each.text for each in was_anything_slow(run) if "died" in each.text] == expected


def test_the_first_screen_names_three_dead_hosts_and_counts_the_others() -> None:
    run = run_of([], {"t_end": 20 * S}, events=[host_event(5 - host, START, f"{host}", host) for host in range(5)])
    said = [each.text.partition(" of ")[0] for each in was_anything_slow(run)]
    assert said == ["Yes. Host 4", "Host 3", "Host 2", "2 more hosts"]
