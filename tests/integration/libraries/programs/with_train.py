"""Uses the store in a worker of Ray Train's base trainer. Run by test_libraries.py."""

import os

import ray
import stores
from ray import train
from ray.train.v2.api.data_parallel_trainer import DataParallelTrainer


def worker() -> None:
    assert stores.use("train") == 5
    train.report({"found": 5})


ray.init()
DataParallelTrainer(
    worker,
    scaling_config=train.ScalingConfig(num_workers=1),
    run_config=train.RunConfig(storage_path=os.path.abspath("results")),
).fit()
