"""What durable actors, entities, Serve tasks and Optuna's journal keep in a store, and what has to be left of it."""

from __future__ import annotations

from collections import deque
from contextlib import closing

import numpy as np
from optuna import create_study, load_study
from optuna.storages import JournalStorage

from raft_actors import kv
from raft_actors.addons.durable_actors.layout import BUNDLED_FORMAT, ActorKeys
from raft_actors.optuna import JournalBackend
from raft_actors.serve import TaskUnprocessable
from tests.support.addons.tasks import App
from tests.support.releases import NAME


@kv.durable(store=NAME, across_jobs=True)
class Ledger:
    def __init__(self) -> None:
        self.balances = kv.Table[str, int]()
        self.transfers = 0

    @kv.once(by="transfer")
    def pay(self, transfer: str, account: str, amount: int) -> int:
        self.balances[account] = self.balances.get(account, 0) + amount
        self.transfers += 1
        return self.balances[account]


@kv.durable(store=NAME, across_jobs=True)
class Learner:
    """Has the stored forms that came with 1.1.0: diffs, buffers, a table's pages, and an alias of an entry."""

    def __init__(self) -> None:
        self.steps = list(range(10_000))
        self.recent = deque(self.steps, maxlen=10_000)
        self.seen = set(self.steps)
        self.scores = dict.fromkeys(self.steps, 0)
        self.replay = deque((np.full(size, size) for size in (10, 1_000, 2_000, 20_000)), maxlen=4)
        self.episodes = kv.Table({number: [number] for number in range(2_000)})
        self.episode = self.episodes[7]

    def step(self) -> None:
        self.steps.append(number := len(self.steps))
        self.recent.append(number)
        self.seen.add(number)
        self.scores[number] = self.scores.pop(next(iter(self.scores))) + 1
        self.replay.append(np.full(1_500, number))
        self.episode.append(number)


def check_learner(store: kv.Client) -> None:
    Learner().step()
    state, steps = kv.read_durable(store, "Learner"), list(range(10_002))
    assert (state["steps"], list(state["recent"]), state["seen"]) == (steps, steps[2:], set(steps))
    assert list(state["scores"].items()) == [(number, int(number >= 10_000)) for number in steps[2:]]
    assert [each.mean() for each in state["replay"]] == [2_000, 20_000, 10_000, 10_001]
    assert state["episodes"] == {number: [number] for number in range(2_000)} | {7: [7, 10_000, 10_001]}


DIARY_LINES = [f"line {number} " * 20 for number in range(300)]
CENTURY_S = 100 * 365 * 86400


@kv.durable(store=NAME)
class Diary:
    """An entity with a timer, and with the stored forms that came with 2.2.0: bundles, and a handle of its store."""

    def __init__(self, _: str) -> None:
        self.lines = kv.List[str]()

    def begin(self) -> None:
        self.lines.extend(DIARY_LINES)
        self.store = kv.connect(NAME)
        kv.send(self.write, "late", delay_s=CENTURY_S, timer="reminder")

    def write(self, line: str) -> tuple[str, list[str]]:
        self.lines.append(line)
        return self.store.group, list(self.lines)


def check_diary(store: kv.Client) -> None:
    assert store.get(ActorKeys(".entities/diaries/ann").manifest)["format"] in (6, BUNDLED_FORMAT)  # 6: up to 3.2
    assert [message.timer for message in kv.admin.list_messages(store, ".entities/diaries/")] == ["reminder"]
    diaries = kv.entities(Diary, "diaries", hosts=1)
    assert diaries.map("write", ["ann"], ["new"]) == [(NAME, [*DIARY_LINES, "new"])]
    diaries.stop()


def leave(store: kv.Client) -> None:
    diaries = kv.entities(Diary, "diaries", hosts=1)
    diaries.map("begin", ["ann"])
    diaries.stop()
    Learner().step()
    ledger = Ledger()
    ledger.pay("first", "a", 5)
    ledger.pay("second", "a", 2)
    study = create_study(study_name="study", storage=JournalStorage(JournalBackend(store)))
    study.optimize(lambda trial: trial.suggest_int("x", 3, 3), n_trials=2)
    with closing(App(store, adapter_options={"store": NAME}, unprocessable_task_queue_name="failed")) as app:
        app.start(halve=lambda number: number // 2)
        app.ended(app.enqueue("halve", 8, task_id="done"))
        app.ended(app.enqueue("unknown", task_id="failed"))
    app.enqueue("halve", 6, task_id="pending", time_limit=60)


def check(store: kv.Client) -> None:
    ledger = Ledger()
    assert (ledger.pay("first", "a", 5), ledger.pay("third", "a", 1)) == (5, 8)
    assert kv.read_durable(store, "Ledger") == {"balances": {"a": 8}, "transfers": 3}
    study = load_study(study_name="study", storage=JournalStorage(JournalBackend(store)))
    assert [trial.value for trial in study.trials] == [3, 3]
    app = App(store, adapter_options={"store": NAME})
    assert (app.status("done"), app.status("pending"), app.arguments_in("q")) == (
        ("SUCCESS", 4),
        ("PENDING", None),
        [[6]],
    )
    assert isinstance(app.status("failed")[1], TaskUnprocessable)
    assert app.arguments_in("failed")[0][:2] == ["unknown", "failed"]
