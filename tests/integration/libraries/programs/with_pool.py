"""Ray's own multiprocessing.Pool."""

import ray
import stores
from ray.util.multiprocessing import Pool

ray.init()
with Pool(1) as pool:
    assert pool.map(stores.use, ["pool"]) == [4]
