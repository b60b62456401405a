"""`assert_survives_crashes` raises no false alarm for the classes of the differential test.

CRASHES sets the number of crash points for each class.
"""

from __future__ import annotations

import contextlib
import os
import random
from collections.abc import Iterator
from functools import partial
from typing import Any
from unittest import mock

import pytest
import ray
from ray.exceptions import RayTaskError

from raft_actors import kv
from raft_actors.addons.durable_actors.survival import assertion, runs
from tests.support.addons.differential.subjects import SUBJECTS
from tests.support.cluster.world import FAST, PATIENCE_S

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.long,
    pytest.mark.slow,
    pytest.mark.usefixtures("forked_drivers"),
]

Script = list[tuple[Any, ...]]

CALLS = 10
SCRIPTS: dict[str, Script] = {
    "RayQueue": [("put", 1), ("put", [2]), ("full",), ("get",), ("put_nowait", 3), ("get_nowait_batch", 2)],
    "Rendezvous": [("wait_for_count", 0)],
    "Signals": [("send", "a"), ("wait", "a"), ("send", "b"), ("reset", "a"), ("wait", "b")],
    "Tokens": [("acquire",), ("is_empty",), ("release",), ("release",), ("acquire",), ("is_empty",)],
    "LockService": [("acquire", "a"), ("release",), ("release",), ("acquire", "b")],
    "WorkList": [("put", 2), ("put", 1), ("work",), ("work",), ("acknowledge",), ("acknowledge",), ("join",)],
    "Pipeline": [("submit", 1), ("submit", 2), ("drain",), ("progress",)],
}
"""For the classes in which a random call could wait for ever."""


@pytest.fixture(scope="module", autouse=True)
def one_store_for_all_classes(ray_cluster: None) -> Iterator[None]:
    with (
        runs.scenario_runner(kv.Config(raft=FAST)) as runner,
        mock.patch.object(assertion, "scenario_runner", return_value=contextlib.nullcontext(runner)),
    ):
        yield


def random_script(name: str) -> Script:
    subject, chance = SUBJECTS[name], random.Random(name)
    methods = chance.choices(sorted(subject.methods), k=4 if subject.is_async or subject.is_large else CALLS)
    return [(method, *map(chance.choice, subject.methods[method])) for method in methods]


def play(script: Script, actor: Any) -> list[Any]:
    answers = []
    if hasattr(actor, "arrive"):  # `Rendezvous` needs two calls at once. An interrupted one has arrived, too.
        ray.wait([actor.arrive.remote(), actor.arrive.remote()], num_returns=2)
    for method, *arguments in [*script, ("describe",)]:
        try:
            answers.append(ray.get(getattr(actor, method).remote(*arguments)))
        except RayTaskError as error:
            answers.append(error.cause)
    return answers


@pytest.mark.parametrize("name", SUBJECTS)
def test_no_false_alarm(name: str) -> None:
    kv.testing.assert_survives_crashes(
        SUBJECTS[name].durable(),
        partial(play, SCRIPTS.get(name) or random_script(name)),
        args=SUBJECTS[name].constructor_arguments(is_durable=True),
        allow_interrupted=name == "Rendezvous",
        max_crashes=int(os.environ.get("CRASHES", "3")),
        timeout_s=PATIENCE_S,
    )
