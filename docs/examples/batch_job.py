"""Counts the words of each file in a folder. After a crash, the next run skips finished files.

python batch_job.py FOLDER REPORT

To adapt it:

- Give each job its own key, or a job would skip another folder's file of the same name.
- Make the work safe to repeat: a file that was in progress at the crash is processed again.
- Note a finished file in the call that adds its result. A crash between two calls would count the file twice.
- Write the output first, and delete the state last. After the deletion, the next run is a new job.

To continue on a new cluster, set STORAGE_PATH to a bucket or a shared folder on every run. The files must have the same
path there, because the key contains the folder. The files since the last upload are processed again.
"""

import json
import os
import sys
import time
from pathlib import Path

import ray

from raft_actors import kv


@ray.remote
def count_words(path):
    time.sleep(0.5)  # stands for your slow work, which must be safe to repeat
    return path.name, len(path.read_text().split())


@ray.remote
@kv.durable(store="batch", key=lambda job: job)  # the next run finds the state by this key
class Progress:
    def __init__(self, job):
        self.counts = {}

    def finish(self, name, count):
        self.counts[name] = count
        return len(self.counts)

    def read(self):
        return self.counts


folder, report = Path(sys.argv[1]).resolve(), Path(sys.argv[2])
files = sorted(folder.iterdir())

ray.init()
store = kv.start("batch", storage_path=os.environ.get("STORAGE_PATH"))
job = f"count:{folder}"  # another folder is another job
progress = Progress.remote(job)

done = ray.get(progress.read.remote())  # the script starts over, so ask the actor
print(f"skipping {len(done)} of {len(files)} files")
running = [count_words.remote(path) for path in files if path.name not in done]
while running:
    [task], running = ray.wait(running)
    name, count = ray.get(task)
    print(ray.get(progress.finish.remote(name, count)), "done")

counts = ray.get(progress.read.remote())
report.write_text(json.dumps(counts, sort_keys=True))
print(sum(counts.values()), "words")

ray.kill(progress)  # stop the actor before its saved state is deleted
kv.delete_durable(store, job)  # only after the report is written
kv.shutdown("batch")  # omit this if other jobs use the store
