"""Uses the store in a worker of Ray's `multiprocessing.Pool`. Run by test_libraries.py."""

import ray
import stores
from ray.util.multiprocessing import Pool

ray.init()
with Pool(1) as pool:
    assert pool.map(stores.use, ["pool"]) == [4]
