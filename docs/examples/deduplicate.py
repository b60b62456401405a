"""Copies CSV files without their duplicate texts. After a crash, the next run loses no row.

python deduplicate.py INPUT_FOLDER OUTPUT_FOLDER

It needs `ray[data]`, and files with the columns `id` and `text`. A later run processes only new files. To adapt it:

- Give a repeated question the same answer. A set of seen texts would call every row of a repeated batch a duplicate.
  So the actor remembers which row first had each text, which needs ids that are unique across all files.
- Use Arrow batches. In NumPy batches, one empty cell turns a column of whole numbers into rounded floats.
- Overwrite an unfinished file's output. Appending would write its rows twice.
- Put the output on shared or replicated storage, because a finished file is never written again. To start over, call
  `kv.delete_durable`.
- Count the different texts. Each takes an entry in the actor's memory, and in the store's quota.
"""

import hashlib
import sys
from pathlib import Path

import ray

from raft_actors import kv


@ray.remote
@kv.durable(store="dedup", key=lambda job: job)  # the next run finds the state by this key
class Index:
    def __init__(self, job):
        self.first_row = kv.Table()  # for each text's hash, the id of the first row with it
        self.finished = set()

    def are_first(self, ids, hashes):
        rows = zip(ids, hashes, strict=True)
        return [self.first_row.setdefault(text, row) == row for row, text in rows]

    def finish(self, name):
        self.finished.add(name)

    def finished_files(self):
        return self.finished


def drop_duplicates(batch, index):
    hashes = [hashlib.sha256(text.encode()).hexdigest() for text in batch["text"].to_pylist()]
    keep = ray.get(index.are_first.remote(batch["id"].to_pylist(), hashes))
    return batch.filter(keep)


source, target = Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve()
files = sorted(source.glob("*.csv"))

ray.init()
kv.start("dedup")
index = Index.remote(f"dedup:{target}")

finished = ray.get(index.finished_files.remote())  # the script starts over, so ask the actor
print(f"skipping {len(finished)} of {len(files)} files")
for path in files:
    if path.name not in finished:
        rows = ray.data.read_csv(str(path))
        rows = rows.map_batches(drop_duplicates, fn_args=[index], batch_format="pyarrow")
        rows.write_csv(str(target / path.stem), mode=ray.data.SaveMode.OVERWRITE)
        print("wrote", path.name)
        ray.get(index.finish.remote(path.name))  # only after the rows are written

print(ray.data.read_csv(str(target)).count(), "rows")
kv.shutdown("dedup")  # omit this if other jobs use the store
