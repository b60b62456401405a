"""Keeps the Optuna study of a Ray Tune search in the store. Run by test_libraries.py."""

import os
from typing import Any

import optuna
import ray
from ray import tune
from ray.tune.search.optuna import OptunaSearch

from raft_actors import kv
from raft_actors.optuna import JournalBackend


def trial(config: dict[str, Any]) -> None:
    tune.report({"loss": config["x"] ** 2})


def storage() -> optuna.storages.JournalStorage:
    return optuna.storages.JournalStorage(JournalBackend(kv.connect("running"), "tune"))


ray.init()
search = OptunaSearch(metric="loss", mode="min", study_name="tuned", storage=storage())
results = tune.Tuner(
    trial,
    param_space={"x": tune.uniform(-1, 1)},
    tune_config=tune.TuneConfig(search_alg=search, num_samples=4, reuse_actors=True, max_concurrent_trials=2),
    run_config=tune.RunConfig(storage_path=os.path.abspath("results")),
).fit()
losses = sorted(result.metrics["loss"] for result in results)
assert sorted(each.value for each in optuna.load_study(study_name="tuned", storage=storage()).trials) == losses
assert len(losses) == 4

search.save("search.pickle")  # as Tune does, to resume
restored = OptunaSearch()
restored.restore("search.pickle")
assert restored.suggest("one more") is not None
assert len(optuna.load_study(study_name="tuned", storage=storage()).trials) == 5
