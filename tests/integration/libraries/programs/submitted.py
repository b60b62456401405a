"""A submitted job: its driver and a task, both with the job's `working_dir`."""

import ray
import stores

ray.init()
assert stores.use("job-driver") == 10
assert ray.get(ray.remote(stores.use).remote("job-task")) == 8
