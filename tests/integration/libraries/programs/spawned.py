"""Uses the store in spawned children of a driver and of a task. Run by tests/integration/cluster/test_processes.py."""

import multiprocessing

import ray
import stores


def spawn(own: str) -> int | None:
    address = ray.get_runtime_context().gcs_address
    child = multiprocessing.get_context("spawn").Process(target=stores.use_in_child, args=(address, own))
    child.start()
    child.join()
    return child.exitcode


if __name__ == "__main__":
    ray.init()
    assert spawn("child-of-driver") == 0
    assert ray.get(ray.remote(spawn).remote("child-of-task")) == 0
