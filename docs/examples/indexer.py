"""Finds the functions of 100 files, and continues on a new cluster after the loss of all disks.

python indexer.py [--crash | --take-over]
"""

import ast
import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil  # comes with raft-actors
import ray

from raft_actors import kv

FOLDER = Path(os.__file__).parent  # Python's standard library
FILES = sorted(path.name for path in FOLDER.glob("*.py"))[:100]


@ray.remote
@kv.durable(store="index", across_jobs=True)
class Index:
    def __init__(self):
        self.functions = {}
        self.submitted = set()

    def submit(self, files):
        for file in files:
            if file not in self.submitted:
                self.submitted.add(file)
                kv.enqueue(self, "files", file)  # in the same commit, so no submitted file misses the queue

    def add(self, file, names):  # safe to repeat, as a job must be
        self.functions[file] = names

    def files(self):
        return list(self.functions)

    def find(self, name):
        return sorted(file for file, names in self.functions.items() if name in names)


@ray.remote(max_retries=-1)
def work(index):
    queue = kv.connect("index").queue("files")
    while job := queue.claim(ttl_s=5, timeout_s=None):  # a dead worker's job comes back after 5 s
        with job:
            tree = ast.parse((FOLDER / job.value).read_bytes())
            names = [node.name for node in tree.body if isinstance(node, ast.FunctionDef)]
            ray.get(index.add.remote(job.value, names))


def crash():
    """Kills this process, and any Ray cluster that it has started, without any clean-up."""
    print("crash!", flush=True)
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            child.kill()
    os.kill(os.getpid(), signal.SIGKILL)


ray.init(include_dashboard=False)
store = kv.start(
    "index",
    data_dir="~/raft-tutorial/data",
    storage_path="~/raft-tutorial/archive",
    archive=kv.ArchiveConfig(take_over="--take-over" in sys.argv),
    record_dir="~/raft-tutorial/runs",
)
print("the store was", store.began)
index = Index.options(name="index").remote()
print(len(ray.get(index.files.remote())), "files are already indexed")

ray.get(index.submit.remote(FILES))
workers = [work.remote(index) for _ in range(2)]
if "--crash" in sys.argv:
    while len(ray.get(index.files.remote())) < 40:
        time.sleep(0.01)
    store.flush()  # or the new cluster would redo the work since the last upload
    crash()
store.queue("files").join()

print(len(ray.get(index.files.remote())), "files are indexed")
print("compress is defined in", ray.get(index.find.remote("compress")))
kv.shutdown("index")
