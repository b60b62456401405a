"""Undoes a wrong write: reads the earlier state in a second store, and then rolls the whole store back."""

import tempfile
from datetime import datetime

import ray

from raft_actors import kv

ray.init()
with tempfile.TemporaryDirectory() as path:  # in production: "s3://bucket/stores"
    store = kv.start("orders", members=1, storage_path=path)
    store.put("epoch", 7)
    store.flush()  # only uploaded states can be restored
    before = datetime.now()
    store.delete("epoch")  # the accident

    copy = kv.start("before", members=1, restore=kv.RestoreConfig(source=f"{path}/orders", point=before))
    print(store.get("epoch"), copy.get("epoch"))
    kv.shutdown("before", delete_data=True)

    kv.shutdown("orders")
    store = kv.start("orders", storage_path=path, restore=kv.RestoreConfig(point=before))
    print(store.began, store.get("epoch"))
    kv.shutdown("orders", delete_data=True)  # leaves the archive
    kv.admin.delete_archive("orders", path)
