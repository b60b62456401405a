"""Uses the store in a trial of Ray Tune. Run by test_libraries.py."""

import os
from typing import Any

import ray
import stores
from ray import tune


def trial(_: dict[str, Any]) -> None:
    tune.report({"found": stores.use("tune")})


ray.init()
(result,) = tune.Tuner(trial, run_config=tune.RunConfig(storage_path=os.path.abspath("results"))).fit()
assert result.metrics is not None
assert result.metrics["found"] == 4
