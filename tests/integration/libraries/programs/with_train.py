"""Ray Train: a worker. The trainers of PyTorch, JAX, XGBoost and so on are this one with a framework set up."""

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
