"""A scenario for each of 15 actor classes of Ray's libraries. Each result depends on the state before the crash."""

from __future__ import annotations

import tarfile
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import ray
import ray.data
from ray import train, tune
from ray.data._internal.util import create_streaming_split_dataset
from ray.train._internal.storage import StorageContext
from ray.train.v2._internal.data_integration.interfaces import DatasetShardMetadata
from ray.train.v2._internal.state.schema import RunStatus, TrainRun
from ray.tune.trainable.function_trainable import FunctionTrainable

from tests.integration.addons.libraries.rays_actors.trial import ANSWER_S, Trial, happens, soon
from tests.support.cluster.world import eventually

# -- Ray Data ---------------------------------------------------------------------------------------------------------


def stats(trial: Trial) -> Any:
    """About a hundred metrics, alone and in dicts."""
    trial.start()
    tag = trial.call("gen_dataset_id")
    trial.call("register_dataset", "job", tag, ["read"], None, None)
    trial.crash()
    trial.call("update_execution_metrics", tag, [], [], {"state": "RUNNING"})
    return trial.call("gen_dataset_id"), list(trial.call("get_datasets")[tag]["operators"])


def requester(trial: Trial) -> Any:
    """A thread, and the actor's own handle."""
    trial.start()
    trial.call("_test_set_timeout", 3600)
    trial.call("request_resources", [{"memory": 1}], "first")
    trial.crash()
    soon(trial.call("__ray_call__", lambda self: self._self_handle.request_resources.remote([{"memory": 2}], "next")))
    return trial.call("_aggregate_requests")


def coordinator(trial: Trial) -> Any:
    """A thread, a lock and functions. The earlier request gets three of the four CPUs."""
    trial.start()
    trial.call("request_resources", "first", [{"CPU": 1}] * 3, 3600)
    trial.crash()
    trial.call("request_resources", "next", [{"CPU": 1}] * 3, 3600)
    return list(trial.call("get_reserved_resources", "next", True).values())


def split(trial: Trial) -> Any:
    """A threaded actor whose method starts an executor, with a thread, tasks and references."""

    def next_rows() -> Any:
        bundle = trial.call("get", epoch, 0)
        return bundle and soon(bundle.block_refs[0])["item"].to_pylist()

    dataset = ray.data.from_items(list(range(6)), override_num_blocks=3)
    dataset.context.execution_options.preserve_order = True
    trial.start(
        create_streaming_split_dataset(dataset, 1, equal=False, locality_hints=None), 1, None, max_concurrency=2
    )
    epoch = trial.call("start_epoch", 0)
    first = next_rows()
    trial.crash()
    return [first, *iter(next_rows, None)]


# -- Ray Train --------------------------------------------------------------------------------------------------------


def barrier(trial: Trial) -> Any:
    """The crash finds rank 0 at a barrier that needs two of three ranks."""
    broadcast = trial.start().broadcast_from_rank_zero
    trial.call("set_required_ranks", [0, 1])
    first = broadcast.remote(0, 3, "weights", "report", 1, True)
    eventually(lambda: trial.call("get_counter"))
    trial.crash()
    return soon([first, broadcast.remote(1, 3, None, "report", 1, True)]), trial.call("get_counter")


def _this_cluster() -> Any:
    """Ray's state API raises if it has no address, and the machine runs several clusters."""
    return {"env_vars": {"RAY_ADDRESS": ray.get_runtime_context().gcs_address}}


def _controller() -> Any:
    controller = ray.remote(num_cpus=0)(type("Controller", (), {})).remote()
    ray.get(controller.__ray_ready__.remote(), timeout=ANSWER_S)
    return controller


def cleaner(trial: Trial) -> Any:
    """A method's thread takes a placement group from a queue, and removes the group when the controller dies."""
    controller, group = _controller(), ray.util.placement_group([{"memory": 1}])
    trial.start(controller._actor_id.hex(), 0.5, 30, 30, runtime_env=_this_cluster())
    trial.call("register_placement_group", group)
    trial.call("start_monitoring")
    eventually(lambda: trial.call("__ray_call__", lambda self: self._pg_queue.empty()))
    trial.crash()
    ray.kill(controller)
    return happens(lambda: ray.util.placement_group_table(group)["state"] == "REMOVED")


def runs(trial: Trial) -> Any:
    """A thread that no attribute holds aborts a run when its controller dies."""
    controller = _controller()
    trial.start(True, 0.5, runtime_env=_this_cluster())
    run = TrainRun.model_construct(id="run", status=RunStatus.RUNNING, controller_actor_id=controller._actor_id.hex())
    trial.call("create_or_update_train_run", run)
    trial.crash()
    ray.kill(controller)
    return happens(lambda: [run.status for run in trial.call("get_train_runs").values()] == [RunStatus.ABORTED])


def shards(trial: Trial) -> Any:
    """The call of rank 0 creates a child, without which rank 1 would wait. Both ranks ask after the crash."""
    datasets = {"train": ray.data.from_items(list(range(4)), override_num_blocks=2)}
    manager = trial.start(datasets, train.DataConfig(), ray.data.DataContext.get_current(), 2, None)
    trial.call("get_dataset_shard", DatasetShardMetadata("train", 0))
    trial.crash()
    both = [soon(manager.get_dataset_shard.remote(DatasetShardMetadata("train", rank))) for rank in (1, 0)]
    with ThreadPoolExecutor() as pool:
        return sorted(row["item"] for rows in pool.map(lambda shard: list(shard.iter_rows()), both) for row in rows)


# -- Ray Serve --------------------------------------------------------------------------------------------------------


def capacity(trial: Trial) -> Any:
    """A background loop, and a call that waits on a future for the only token."""
    queue = trial.start(3600, 3600, False)
    trial.call("register_replica", "replica", 1)
    token = trial.call("acquire")
    waiting = queue.acquire.remote()
    eventually(lambda: trial.call("get_num_waiters") or ray.wait([waiting], timeout=0)[0])
    soon(ray.wait([waiting], timeout=0)[0])  # raises if the call was rejected
    trial.crash()
    trial.call("release", token)
    return soon(waiting), trial.call("get_replica_in_flight"), trial.call("get_stats").total_acquires


def long_poll(trial: Trial) -> Any:
    """Metrics, and a call that waits with a task and an event of its own."""
    host = trial.start((3600, 3600))
    trial.call("notify_changed", {"routes": "old"})
    version = trial.call("listen_for_change", {"routes": -1})["routes"].snapshot_id
    waiting = host.listen_for_change.remote({"routes": version})
    eventually(lambda: trial.call("_get_num_notifier_events"))
    trial.crash()
    listeners = eventually(lambda: trial.call("_get_num_notifier_events"))
    trial.call("notify_changed", {"routes": "new"})
    update = soon(waiting)["routes"]
    return listeners, update.object_snapshot, update.snapshot_id - version


# -- Ray Tune ---------------------------------------------------------------------------------------------------------


class ClassTrial(tune.Trainable):  # type: ignore[misc]
    """Tune's two actor classes are abstract. This class and the next add what a user must."""

    def step(self) -> Any:
        return {"score": self.iteration**2}


class FunctionTrial(FunctionTrainable):  # type: ignore[misc]
    def _trainable_func(self, config: Any) -> None:
        for step in range(10):
            tune.report({"score": step**2})


def training(trial: Trial) -> Any:
    """A thread that monitors the machine. `FunctionTrial` also runs its loop in a thread, behind a global variable."""
    trial.start({"log_sys_usage": True}, StorageContext(trial.folder, "experiment", trial_dir_name="trial"))
    results = [trial.call("train") for _ in range(2)]
    trial.crash()
    results += [trial.call("train") for _ in range(2)]
    return [(result["training_iteration"], result["score"]) for result in results]


def pack(trial: Trial) -> Any:
    """A generator in an attribute cuts a tar file into chunks."""
    (source := trial.folder / "source").mkdir()
    (source / "weights").write_bytes(weights := bytes(range(251)) * 30)
    trial.start(str(source), None, None, 4096)
    first = trial.call("next")
    trial.crash()
    packed = b"".join([first, *iter(lambda: trial.call("next"), None)])
    return len(packed) / tarfile.RECORDSIZE, weights in packed


# -- ray.util ---------------------------------------------------------------------------------------------------------


def full_queue(trial: Trial) -> Any:
    """The crash finds a producer waiting for space."""
    queue = trial.start(2)
    trial.call("put_nowait_batch", ["a", "b"])
    waiting = queue.put.remote("c")
    eventually(lambda: trial.call("__ray_call__", lambda self: len(self.queue._putters)))
    trial.crash()
    return trial.call("get"), soon(waiting), trial.call("get_nowait_batch", 2)


def iterate(trial: Trial) -> Any:
    """A chain of generators, of which `__init__` makes the first and a method the others."""
    trial.start([1, 2, 3], True)
    trial.call("par_iter_init", [lambda items: items.for_each(lambda item: 10 * item)])
    items = [trial.call("par_iter_next") for _ in range(2)]
    trial.crash()
    return items + [trial.call("par_iter_next") for _ in range(2)]
