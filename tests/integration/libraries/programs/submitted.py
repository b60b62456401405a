"""Uses the store in the driver and in a task of a submitted Ray job. Run by test_libraries.py."""

import ray
import stores

ray.init()
assert stores.use("job-driver") == 10
assert ray.get(ray.remote(stores.use).remote("job-task")) == 8
