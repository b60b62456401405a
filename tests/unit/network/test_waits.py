"""`Waits` matches numbered answers to waiting callbacks. Each callback runs once: with its answer, or with None."""

from __future__ import annotations

import threading

from raft_actors.network.pending import Waits


def test_each_callback_gets_its_own_answer_once() -> None:
    waits: Waits[str] = Waits()
    told: list[tuple[int, str | None]] = []
    first = waits.begin(lambda answer: told.append((1, answer)))
    second = waits.begin(lambda answer: told.append((2, answer)))
    for number, answer in ((second, "b"), (first, "a"), (second, "late")):
        waits.end(number, answer)
    waits.end_all()
    assert told == [(2, "b"), (1, "a")]


def test_a_forgotten_callback_is_not_called() -> None:
    waits: Waits[str] = Waits()
    told: list[str | None] = []
    waits.forget(waits.begin(told.append))
    waits.end_all()
    assert told == []


def test_end_all_answers_current_and_later_callbacks_with_none() -> None:
    waits: Waits[str] = Waits()
    told: list[tuple[int, str | None]] = []
    for number in (1, 2):
        waits.begin(lambda answer, number=number: told.append((number, answer)))  # type: ignore[misc]
    waits.end_all()
    waits.begin(lambda answer: told.append((3, answer)))
    assert told == [(1, None), (2, None), (3, None)]


def test_no_callback_is_missed_when_begin_races_with_end_all() -> None:
    for _ in range(50):
        waits: Waits[str] = Waits()
        told: list[str | None] = []
        begun = threading.Event()

        def ask(waits: Waits[str] = waits, told: list[str | None] = told, begun: threading.Event = begun) -> None:
            for _ in range(200):
                waits.begin(told.append)
                begun.set()

        asker = threading.Thread(target=ask)
        asker.start()
        begun.wait()
        waits.end_all()
        asker.join()
        assert told == [None] * 200
